"""The calls and queries that have no outcome yet: what to send, and when to give up. It does no I/O."""

import asyncio
import itertools
import struct
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from urllib.parse import quote

from . import _errors as errors
from . import _wire as wire
from ._errors import ServiceError

# With more queries in flight, the server would stop reading the answers to its heartbeats.
MAX_QUERIES = 256
# The acknowledgements of messages queue behind the calls, so more calls could make the session overflow.
MAX_UNANSWERED_BYTES = 4 << 20
QUERY_TIMEOUT_MILLIS = 20_000

# The sequence and the payload of a reply or an answer.
Outcome = tuple[int, bytes]


@dataclass(eq=False, slots=True)
class Request:
    """A call or a query."""

    number: int
    frame: bytes
    is_call: bool
    outcome: asyncio.Future[Outcome]
    # The bytes of all earlier calls.
    offset: int = 0
    # The last sequence that the client had seen when it first sent this call.
    since: int | None = None
    # Since when connections have failed without a success in between.
    failing_since: float | None = None
    # Since when a server has asked to try this query later.
    postponed_since: float | None = None
    is_sent: bool = False

    def to_http(self) -> tuple[str, bytes]:
        """Return the route and the body that mean the same as the frame."""
        if self.is_call:
            return "call", self.frame[13:]
        after, length = struct.unpack_from("<q4xH", self.frame, 13)
        rest = self.frame[27:]
        route = f"query/{quote(rest[:length], safe='')}".rstrip("/")
        return route if after == wire.AFTER["linearizable"] else f"{route}?after={after}", rest[length:]


@dataclass
class Link:
    """What a welcome allows, and what was sent since."""

    credit: int
    max_bytes: int
    unsent: int = 0
    acknowledged: int = 0
    # The queries that were sent, and that no caller waits for.
    cancelled: list[int] = field(default_factory=list)


class Requests:
    """The requests in flight."""

    def __init__(self, retry_for_seconds: float) -> None:
        self.retry_for_seconds = retry_for_seconds
        self.calls: dict[int, Request] = {}
        self.queries: dict[int, Request] = {}
        self._first_call = 0
        self._next_call = 0
        self._next_query = 0
        self._call_bytes = 0
        # The last sequence in a welcome, a reply or a heartbeat.
        self.seen = wire.NEVER

    def is_empty(self) -> bool:
        return not self.calls and not self.queries

    def all(self) -> list[Request]:
        return [*self.calls.values(), *self.queries.values()]

    def oldest(self) -> Request | None:
        # A cancelled caller removes its request only when it runs next.
        awaited = (it for it in self.all() if not it.outcome.done())
        return min(awaited, key=lambda it: (it.offset, it.is_call), default=None)

    def add_call(self, body: bytes) -> Request:
        number = self._next_call
        call = Request(number, wire.call(number, body), True, asyncio.Future(), self._call_bytes)  # noqa: FBT003
        self.calls[number] = call
        self._next_call += 1
        self._call_bytes += len(call.frame)
        return call

    def add_query(self, name: bytes, body: bytes, after: int) -> Request:
        number = self._next_query
        frame = wire.frame(
            wire.QUERY, "QqIH", number, after, QUERY_TIMEOUT_MILLIS, len(name), rest=name + body
        )
        query = Request(number, frame, is_call=False, outcome=asyncio.Future(), offset=self._call_bytes)
        self.queries[number] = query
        self._next_query += 1
        return query

    def add_probe(self) -> Request:
        """Add a query without a frame. It waits for a server like any request, but is never sent."""
        probe = self.add_query(b"", b"", 0)
        probe.frame = b""
        return probe

    def settle_probes(self) -> None:
        for request in self.all():
            if not request.frame:
                self.settle(request, (0, b""))

    def remove(self, request: Request) -> None:
        (self.calls if request.is_call else self.queries).pop(request.number, None)

    def settle(self, request: Request, outcome: Outcome | ServiceError) -> None:
        self.remove(request)
        # Its caller may be cancelled, or its event loop closed.
        if request.outcome.done() or request.outcome.get_loop().is_closed():
            return
        if isinstance(outcome, tuple):
            request.outcome.set_result(outcome)
        else:
            request.outcome.set_exception(outcome)

    def give_up(self, request: Request, error: ServiceError) -> None:
        self.settle(request, error if request.since is None else errors.in_doubt(error))

    def give_up_all(self, error: ServiceError) -> None:
        for request in self.all():
            self.give_up(request, error)

    def give_up_sent_calls(self, error: ServiceError) -> None:
        for request in self.all():
            if request.since is not None:
                self.give_up(request, error)

    def give_up_overdue(self, error: ServiceError) -> None:
        """Note that there is no connection, and fail the requests that have had none for too long."""
        now = time.monotonic()
        for request in self.all():
            if request.failing_since is None:
                request.failing_since = now
            if now - request.failing_since >= self.retry_for_seconds:
                self.give_up(request, error)

    def renew_patience(self) -> None:
        for request in self.all():
            request.failing_since = None

    def may_postpone(self, query: Request) -> bool:
        if query.postponed_since is None:
            query.postponed_since = time.monotonic()
        return time.monotonic() - query.postponed_since < self.retry_for_seconds

    def since(self) -> int:
        """Return the `since` of a hello."""
        return next((call.since for call in self.calls.values() if call.since is not None), wire.NEVER)

    def due_frames(self, link: Link) -> list[bytes]:
        """Return what the link hasn't sent, as far as the limits allow."""
        frames = [wire.frame(wire.CANCEL, "Q", number) for number in link.cancelled]
        link.cancelled.clear()
        while self._first_call < self._next_call and self._first_call not in self.calls:
            self._first_call += 1
        if link.acknowledged < self._first_call:
            link.acknowledged = self._first_call
            frames.append(wire.frame(wire.ACKNOWLEDGEMENT, "Q", link.acknowledged))
        queries = [it for it in itertools.islice(self.queries.values(), MAX_QUERIES) if not it.is_sent]
        for request in [*self._due_calls(link), *queries]:
            # A cancelled caller removes its request only when it runs next.
            if request.outcome.done():
                continue
            if len(request.frame) > link.max_bytes:
                detail = f"the request has {len(request.frame)} bytes, and the limit is {link.max_bytes}"
                self.give_up(request, ServiceError(413, "too_large", detail, "send less data"))
                continue
            if request.is_call and request.since is None:
                request.since = self.seen
            request.is_sent = True
            frames.append(request.frame)
        return frames

    def _due_calls(self, link: Link) -> Iterator[Request]:
        """Yield the unsent calls that the credit and the limit of bytes allow. The oldest always goes."""
        link.unsent = max(link.unsent, self._first_call)
        while link.unsent < min(self._next_call, link.acknowledged + link.credit):
            if call := self.calls.get(link.unsent):
                first = self.calls[self._first_call]
                if call is not first and call.offset + len(call.frame) - first.offset > MAX_UNANSWERED_BYTES:
                    return
                yield call
            link.unsent += 1
