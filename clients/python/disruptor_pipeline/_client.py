"""Decides what a client does with each frame, failure and tick. `_driver` does the I/O."""

import asyncio
import logging
import random
import re
import secrets
import ssl
import struct
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from typing import Literal

from . import _errors as errors
from . import _wire as wire
from ._errors import ForeignResponseError, ServiceError
from ._requests import Link, Request, Requests
from ._session import Arrival, Session

MIN_DELAY_SECONDS = 0.05
MAX_DELAY_SECONDS = 1.0
# A function may return a ticket that is just expiring, so it gets further chances.
MAX_REFUSED_TOKENS = 3
POSTPONING_STATUSES = {HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE}
DOUBTFUL_STATUSES = {HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT}
# After these, the next attempt may succeed: with another token, at another server, or later.
RETRIED_STATUSES = {401, 408, 429, 502, 503, 504}
# A service may forget an idempotency key after an hour.
MAX_HTTP_RETRY_SECONDS = 1800
HTTP_REPLY = re.compile(rb'{"sequence":(-?\d+),"reply":(.*)}\s*', re.DOTALL)

Token = str | Callable[[], str | Awaitable[str]] | None
Phase = Literal["idle", "connecting", "connected", "closed"]


@dataclass(frozen=True)
class State:
    """The state of a connection."""

    phase: Phase
    """`idle` means that there is no session or no event loop, and that the next request connects."""
    server: str | None = None
    """The URL of the server, while the client is connected."""
    session: int | None = None
    error: ServiceError | None = None
    """Why the last attempt, connection or session has ended."""


@dataclass(frozen=True, repr=False)
class Settings:
    """What a program has chosen. It has the token, so it isn't printed."""

    urls: list[str]
    token: Token
    tls: ssl.SSLContext | None
    retry_for_seconds: float
    silence_seconds: float
    renews_session: bool
    on_state: Callable[[State], object] | None
    is_direct: bool = False


class Client:
    """What stays the same across sockets and event loops, but not across a fork."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.requests = Requests(settings.retry_for_seconds)
        self.session = Session(renews=settings.renews_session)
        self.state = State("idle")
        # Present from a welcome until its socket ends.
        self.link: Link | None = None
        # Set by each frame that proves that nothing large is stuck on the way.
        self.has_progressed = False
        # With partitions, the service has no socket of its own, so each attempt is one request over HTTP.
        self.partitions: Sequence[str] = ()
        self.was_welcomed = False
        self._has_outcomes = False
        self._failures = 0
        self._refused_tokens = 0
        self._leaving_since: float | None = None
        self._take_identity()
        self.bind_events()

    def _take_identity(self) -> None:
        self.id = secrets.token_bytes(16)
        self._last_reply_number = 0
        self._last_reply_sequence = wire.NEVER

    def bind_events(self) -> None:
        """Prepare for another event loop."""
        self.has_work = asyncio.Event()
        self.has_news = asyncio.Event()

    def notify(self) -> None:
        self.has_work.set()
        self.has_news.set()

    def report(self, phase: Phase, server: str | None = None, error: ServiceError | None = None) -> None:
        self.state = State(phase, server, self.session.id, error)
        if not self.settings.on_state:
            return
        try:
            self.settings.on_state(self.state)
        except Exception:
            logging.getLogger("disruptor_pipeline").exception("`on_state` has failed")

    def is_over(self) -> bool:
        """Return whether nothing is left to do. It first ends a leave that needs no server."""
        if not self.requests.is_empty():
            return False
        if self.session.is_leaving and self._leaving_since is None:
            self._leaving_since = time.monotonic()
        if self.session.is_leaving and not self.session.may_exist:
            self.session.finish(errors.closed("left", 0))
        return self.session.end is not None

    def needs_link(self) -> bool:
        """Return whether there is a request, or may be a session."""
        is_wanted = self.session.may_exist or not self.was_welcomed or not self.requests.is_empty()
        return is_wanted and not self.is_over()

    def next_delay_seconds(self) -> float:
        self._failures = min(self._failures + 1, 16)
        longest = min(MIN_DELAY_SECONDS * 2**self._failures, MAX_DELAY_SECONDS)
        return random.SystemRandom().uniform(0, longest)

    def hello(self) -> bytes:
        """Return the first message of a socket."""
        silence_millis = int(min(self.settings.silence_seconds * 1000, 2**32 - 1))
        common = (wire.VERSION, self.id, self.requests.since())
        added = (silence_millis, self._last_reply_number, self._last_reply_sequence)
        return wire.frame(wire.HELLO, "H16sqIQq", *common, *added) + self.session.resume()

    def withdraw(self, request: Request) -> None:
        """Note that nobody waits for a request any more."""
        is_running = request.is_sent and self.requests.queries.get(request.number) is request
        if is_running and self.link:
            self.link.cancelled.append(request.number)
        self.requests.remove(request)
        self.has_work.set()

    def due_frames(self) -> list[bytes]:
        frames = self.session.due_frames(may_leave=self.requests.is_empty())
        if not self.link:
            return frames
        count = len(self.requests.calls) + len(self.requests.queries)
        frames += self.requests.due_frames(self.link)
        if len(self.requests.calls) + len(self.requests.queries) < count:
            self.has_work.set()  # A request that was too large has made room for others.
        return frames

    def read(self, message: bytes, server: str) -> None:
        """Handle a message. Raise the error with which it ends the connection."""
        is_first = self.link is None
        if is_first:
            self._read_welcome(list(wire.split(message)))
        for kind, fields in wire.split(message):
            if kind == wire.REPLY:
                self._read_reply(fields)
            else:
                self._read_frame(kind, fields)
        if is_first and not (self.session.renewal or self.session.end):
            self.report("connected", server)

    def _read_welcome(self, frames: list[tuple[int, bytes]]) -> None:
        kind, fields = frames[0]
        if kind == wire.ERROR:
            raise errors.problem(fields)
        _version, credit, max_bytes, self.requests.seen = struct.unpack_from("<HIIq", fields)
        self.link = Link(credit, max_bytes)
        self.was_welcomed = True
        self.requests.settle_probes()
        self._refused_tokens = 0
        for query in self.requests.queries.values():
            query.is_sent = False
        if not any(kind in {wire.SESSION, wire.CLOSED} for kind, _ in frames[1:2]):
            self.session.go_without()

    def learn_partitions(self, refusal: ServiceError) -> ServiceError | None:
        """Return the error of an attempt, unless it only says that the service has partitions."""
        if refusal.code != "partitioned" or self.was_welcomed or not refusal.known:
            return refusal
        self.partitions = refusal.known
        self.was_welcomed = True
        self.requests.settle_probes()
        self.requests.retry_for_seconds = min(self.settings.retry_for_seconds, MAX_HTTP_RETRY_SECONDS)
        return None

    def read_response(self, request: Request, since: int | None, status: int, body: bytes) -> None:
        """Settle a request over HTTP, or raise the error for a retry. It had `since` before this attempt."""
        if replied := HTTP_REPLY.fullmatch(body):
            self.requests.settle(request, (int(replied[1]), replied[2]))
        else:
            error = errors.problem(body, status)
            if status in DOUBTFUL_STATUSES or isinstance(error, ForeignResponseError):
                raise error
            request.since = since
            if status in RETRIED_STATUSES and error.code != "service_failed":
                raise error
            self.requests.give_up(request, error)
        self._failures = self._refused_tokens = 0
        self._has_outcomes = True

    def _read_frame(self, kind: int, fields: bytes) -> None:
        if kind == wire.ANSWER:
            self._read_answer(fields)
        elif kind == wire.MESSAGE:
            _, sequence, sent_at = struct.unpack_from("<QqQ", fields)
            self.session.push(Arrival(sequence, sent_at, fields[24:]))
            self.has_progressed = True
        elif kind == wire.HEARTBEAT:
            self.requests.seen = max(self.requests.seen, *struct.unpack_from("<q", fields))
            if self.requests.is_empty():
                self._failures = 0
                self.has_progressed = True
        elif kind == wire.SESSION:
            session, silence_millis = struct.unpack_from("<QI", fields)
            self.session.attach(session, silence_millis / 1000)
        elif kind == wire.CLOSED:
            (missed,) = struct.unpack_from("<Q", fields)
            missed = None if missed == wire.NONE else self.session.count_missed(missed)
            self.session.close(errors.closed(fields[8:].decode(), missed))
        elif kind == wire.ERROR:
            raise errors.problem(fields)

    def _read_reply(self, fields: bytes) -> None:
        number, status, sequence = wire.OUTCOME.unpack_from(fields)
        # Replies to later calls have later sequences.
        if status == wire.OK and number >= self._last_reply_number:
            self._last_reply_number = number
            self._last_reply_sequence = sequence
            self.requests.seen = max(self.requests.seen, sequence)
        if call := self.requests.calls.get(number):
            self._settle(call, status, sequence, fields[18:])

    def _read_answer(self, fields: bytes) -> None:
        number, status, sequence = wire.OUTCOME.unpack_from(fields)
        query = self.requests.queries.get(number)
        if query and status in POSTPONING_STATUSES and self.requests.may_postpone(query):
            asyncio.get_running_loop().call_later(self.next_delay_seconds(), self._send_again, query)
        elif query:
            self._settle(query, status, sequence, fields[18:])

    def _settle(self, request: Request, status: int, sequence: int, payload: bytes) -> None:
        outcome = (sequence, payload) if status == wire.OK else errors.problem(payload, status)
        self.requests.settle(request, outcome)
        self._failures = 0
        self._has_outcomes = True
        self.has_progressed = True

    def _send_again(self, query: Request) -> None:
        query.is_sent = False
        self.has_work.set()

    def end_link(self, error: ServiceError | None) -> None:
        """Note that an attempt or a socket has ended, and fail what no later one can help."""
        was_welcomed = self.link is not None
        self.link = None
        if self._has_outcomes:
            self._has_outcomes = False
            self.requests.renew_patience()
        if not error:
            return
        if error.code == "history_lost":
            self.requests.give_up_all(error)
            self._take_identity()
            if self.session.id is not None:
                self.session.close(errors.closed("lost"))
        elif self._is_final(error):
            self.session.finish(error)
            self.requests.give_up_all(error)
        elif error.code == "service_failed":
            self.requests.give_up_all(error)
        elif error.code == "outcome_unknown" and not (was_welcomed or self.partitions):
            # The service has forgotten this client, so no later attempt can learn more.
            self.requests.give_up_sent_calls(error)
        self.give_up_overdue(error)

    def _is_final(self, error: ServiceError) -> bool:
        if error.status != HTTPStatus.UNAUTHORIZED:
            self._refused_tokens = 0
        if isinstance(error, ForeignResponseError) and self.was_welcomed:
            # The way to the service has worked before, so the page of a proxy is no verdict.
            return False
        if error.status == HTTPStatus.UNAUTHORIZED and callable(self.settings.token):
            self._refused_tokens += 1
            return self._refused_tokens >= MAX_REFUSED_TOKENS
        return errors.is_refusal(error)

    def give_up_overdue(self, error: ServiceError) -> None:
        """Fail the requests and the leave that have waited too long for a connection."""
        self.requests.give_up_overdue(error)
        # A leave gets one silence to notice a dead server, and one to reach another.
        limit_seconds = min(2 * self.settings.silence_seconds, self.settings.retry_for_seconds)
        if self._leaving_since is not None and time.monotonic() - self._leaving_since >= limit_seconds:
            self.session.finish(error)
