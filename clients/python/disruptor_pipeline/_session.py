"""Where a client stands in its session: its messages, its leave and its end. It does no I/O."""

import time
from collections import deque
from dataclasses import dataclass

from . import _errors as errors
from . import _wire as wire
from ._errors import ServiceError


@dataclass
class Arrival:
    """A private message that the program hasn't taken."""

    sequence: int
    time: int
    payload: bytes


class Session:
    """One session after the other, if they are renewed."""

    def __init__(self, *, renews: bool) -> None:
        self._renews = renews
        # The messages of sessions that are over. They come first, and need no acknowledgement.
        self._leftovers: deque[Arrival] = deque()
        self.is_leaving = False
        # Why the last session has ended, until the program is told that another one follows.
        self.renewal: ServiceError | None = None
        self.end: ServiceError | None = None
        # True from the first hello until a welcome shows that there is no session.
        self.may_exist = False
        self._begin()

    def _begin(self) -> None:
        self.id: int | None = None
        # For how long the server lets this client be silent.
        self.silence_seconds: float | None = None
        # The server closes a session before this grows large.
        self._inbox: deque[Arrival] = deque()
        self._received = 0
        self._received_time = 0
        # Between a hello and its answer the messages wait, because the hello has said where to continue.
        self._is_attached = False
        self._received_at_hello = 0
        self._acknowledged = 0
        self._acknowledged_at = 0.0
        self._has_sent_leave = False

    def resume(self) -> bytes:
        """Return the frame that follows a hello."""
        self.may_exist = True
        self._is_attached = False
        self._received_at_hello = self._received
        self._acknowledged = self._received
        self._acknowledged_at = time.monotonic()
        self._has_sent_leave = False
        session = wire.NONE if self.id is None else self.id
        return wire.frame(wire.RESUME, "QQQ", session, self._received, self._received_time)

    def attach(self, session: int, silence_seconds: float) -> None:
        self.id = session
        self.silence_seconds = silence_seconds
        self._is_attached = True
        self._inbox.clear()  # The server repeats the messages that weren't taken.

    def go_without(self) -> None:
        """Note a welcome that comes without a session."""
        self.may_exist = False
        if self.id is not None:
            self.close(errors.not_resumed())

    def push(self, message: Arrival) -> None:
        self._inbox.append(message)

    def take(self) -> Arrival | None:
        if self._leftovers:
            return self._leftovers.popleft()
        if not (self._inbox and self._is_attached):
            return None
        message = self._inbox.popleft()
        self._received += 1
        self._received_time = message.time
        return message

    def count_missed(self, missed_since_hello: int) -> int:
        return max(0, missed_since_hello - (self._received + len(self._inbox) - self._received_at_hello))

    def close(self, error: ServiceError) -> None:
        """Note that the service has closed the session."""
        if not self._renews or self.is_leaving or self.end:
            self.finish(error)
            return
        # Each session may leave its limit of messages behind, so those of the one before are dropped.
        if error.missed is not None:
            error.missed += len(self._leftovers)
        self._leftovers = self._inbox
        self.renewal = error
        self._begin()

    def finish(self, error: ServiceError) -> None:
        """End the session for good. The first reason stays."""
        self.end = self.end or error
        self._leftovers += self._inbox
        self._inbox.clear()

    def due_frames(self, *, may_leave: bool) -> list[bytes]:
        """Return what the server must hear. It needs a sign of life even before its welcome has arrived."""
        if self.silence_seconds is None or self.end:
            return []
        frames = []
        now = time.monotonic()
        if self._acknowledged < self._received or now - self._acknowledged_at >= self.silence_seconds / 4:
            self._acknowledged = self._received
            self._acknowledged_at = now
            frames.append(wire.frame(wire.RECEIVED, "Q", self._received))
        if may_leave and self.is_leaving and self._is_attached and not self._has_sent_leave:
            self._has_sent_leave = True
            frames.append(wire.frame(wire.LEAVE))
        return frames
