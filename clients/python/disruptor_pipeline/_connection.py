"""Keeps a session's connection up, and sends each request until it has an outcome."""

import asyncio
import contextlib
import inspect
import itertools
import json
import random
import secrets
import ssl
import struct
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Generic, Literal, Self, TypeVar
from urllib.parse import quote, urlsplit

from websockets.asyncio.client import ClientConnection

from . import _wire as wire
from ._wire import ServiceError, frame

T = TypeVar("T")
InputT = TypeVar("InputT")
ReplyT = TypeVar("ReplyT")
MessageT = TypeVar("MessageT")

# With more queries in flight, the server would stop reading the answers to its heartbeats.
MAX_QUERIES = 256
# The acknowledgements of messages queue behind the calls, so more calls could make the session overflow.
MAX_UNANSWERED_BYTES = 4 << 20
QUERY_TIMEOUT_MILLIS = 20_000
MIN_PATIENCE_SECONDS, MAX_PATIENCE_SECONDS = 2.0, 30.0
MIN_DELAY_SECONDS, MAX_DELAY_SECONDS = 0.05, 2.0
# A function may return a ticket that is just expiring, so it gets further chances.
MAX_REFUSED_TOKENS = 3


@dataclass(frozen=True)
class Replied(Generic[T]):
    """The reply to a call or a query, and its place in the log."""

    sequence: int
    reply: T


@dataclass(frozen=True)
class Message(Generic[T]):
    """A private message, and the place in the log of the entry that has sent it."""

    sequence: int
    data: T


@dataclass
class _Request:
    frame: bytes
    outcome: asyncio.Future[Replied[Any]]
    # The bytes of all earlier calls.
    offset: int
    # The last sequence that the client had seen when it first sent this call.
    since: int | None = None
    failing_since: float | None = None
    is_sent: bool = False


@dataclass
class _Link:
    """What a welcome allows, and what was sent since."""

    credit: int
    max_bytes: int
    received: int
    unsent: int = 0
    acknowledged: int = 0
    has_left: bool = False


def _encode(value: object) -> bytes:
    return value if isinstance(value, bytes) else json.dumps(value, allow_nan=False).encode()


class Connection(Generic[InputT, ReplyT, MessageT]):
    """A session with a service. It connects at once, and reconnects until the session is over."""

    def __init__(
        self,
        urls: str | Sequence[str],
        service: str,
        *,
        token: str | Callable[[], str | Awaitable[str]] | None = None,
        retry_for_seconds: float = 30,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        """Connect to any of a cluster's servers. If `token` is a function, it runs for each attempt."""
        path = f"/api/v1/disruptor/{quote(service, safe='')}/connect"
        self._urls = [url.rstrip("/") + path for url in ([urls] if isinstance(urls, str) else urls)]
        if not self._urls or not all(url.startswith(("http://", "https://")) for url in self._urls):
            message = "a connection needs one or more URLs of the form http(s)://host:port"
            raise ValueError(message)
        self._token, self._retry_for_seconds, self._tls = token, retry_for_seconds, tls
        self._client, self._session = secrets.token_bytes(16), wire.NONE
        self._calls: dict[int, _Request] = {}
        self._queries: dict[int, _Request] = {}
        self._first_call = self._next_call = self._next_query = self._call_bytes = self._failures = 0
        self._seen = wire.NEVER
        self._patience_seconds, self._silence_seconds = MIN_PATIENCE_SECONDS, MAX_PATIENCE_SECONDS
        self._silence_factor = 1
        # The host that the last attempt has reached, and whether it sent a reply, a message or a heartbeat.
        self._host: str | None = None
        self._has_heard = False
        # The sequence, time and JSON of each message. The server closes a session before this grows large.
        self._inbox: deque[tuple[int, int, bytes]] = deque()
        self._received = self._received_time = 0
        # True from the first hello until a welcome shows that there is no session.
        self._may_have_session = False
        self._link: _Link | None = None
        self._leaving_since: float | None = None
        self._end: ServiceError | None = None
        self._has_work, self._has_news = asyncio.Event(), asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(self._run())

    @property
    def session(self) -> int | None:
        """The session's id as the service sees it, once the server has named it."""
        return None if self._session == wire.NONE else self._session

    async def call(self, value: InputT) -> Replied[ReplyT]:
        """Apply a call once, in the order in which calls begin. It is sent as JSON, unless it is `bytes`.

        A call may have been applied although it is cancelled, or fails with `outcome_unknown` or status 500.
        """
        number, self._next_call = self._next_call, self._next_call + 1
        return await self._ask(self._calls, number, frame(wire.CALL, "Q", number, rest=_encode(value)))

    async def query(
        self, name: str = "", body: object = b"", *, after: int | Literal["linearizable"] = -1
    ) -> Replied[Any]:
        """Ask a query. `after` is a sequence that the state must include."""
        number, self._next_query = self._next_query, self._next_query + 1
        fields = (number, wire.LINEARIZABLE if after == "linearizable" else after, QUERY_TIMEOUT_MILLIS)
        data = frame(wire.QUERY, "QqIH", *fields, len(name.encode()), rest=name.encode() + _encode(body))
        return await self._ask(self._queries, number, data)

    async def close(self) -> None:
        """Wait for the requests in flight, and leave. If no server can be reached, the session expires."""
        self._leaving_since = self._leaving_since or time.monotonic()
        self._has_work.set()
        await asyncio.shield(self._task)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message[MessageT]:
        """Take and acknowledge a message. After the last one, any end but `close()` raises its error."""
        # Between two sockets the messages wait, because the hello has told the server where to continue.
        while not (self._inbox and (self._link or self._end)):
            if self._end:
                raise StopAsyncIteration if self._end.reason == "left" else self._end
            self._has_news.clear()
            await self._has_news.wait()
        sequence, self._received_time, data = self._inbox.popleft()
        self._received += 1
        self._has_work.set()
        return Message(sequence, json.loads(data))

    async def _ask(self, table: dict[int, _Request], number: int, data: bytes) -> Replied[Any]:
        if self._end or self._leaving_since:
            raise (self._end or wire.closed("left")).with_traceback(None)
        table[number] = request = _Request(data, asyncio.get_running_loop().create_future(), self._call_bytes)
        self._call_bytes += len(data) if table is self._calls else 0
        self._has_work.set()
        try:
            return await request.outcome
        finally:
            table.pop(number, None)
            self._has_work.set()

    def _is_idle(self) -> bool:
        return not self._calls and not self._queries

    def _is_overdue(self, request: _Request) -> bool:
        request.failing_since = request.failing_since or time.monotonic()
        return time.monotonic() - request.failing_since >= self._retry_for_seconds

    def _next_delay_seconds(self) -> float:
        self._failures = min(self._failures + 1, 16)
        return random.SystemRandom().uniform(0, min(MIN_DELAY_SECONDS * 2**self._failures, MAX_DELAY_SECONDS))

    async def _run(self) -> None:
        refusals = 0
        for url in itertools.cycle(self._urls):
            last_host, self._host = self._host, None
            # After a redirect, the next server may be the one that has just ended the connection.
            if urlsplit(url).netloc == last_host:
                continue
            error = await self._attempt(url)
            refusals = refusals + 1 if error.status == HTTPStatus.UNAUTHORIZED else 0
            self._fail_requests(error, may_renew=callable(self._token) and 0 < refusals < MAX_REFUSED_TOKENS)
            had_link, self._link = self._link, None
            # Without a session, only a request needs a connection.
            while (
                had_link
                and self._is_idle()
                and not (self._may_have_session or self._leaving_since or self._end)
            ):
                self._has_work.clear()
                await self._has_work.wait()
            if self._is_idle() and self._leaving_since and not self._end:
                if not self._may_have_session:
                    self._end = wire.closed("left", 0)
                elif time.monotonic() - self._leaving_since >= self._retry_for_seconds:
                    self._end = error
            self._has_news.set()
            if self._is_idle() and self._end:
                return
            await asyncio.sleep(self._next_delay_seconds())

    def _fail_requests(self, error: ServiceError, *, may_renew: bool) -> None:
        is_final = not (may_renew or error.status in {0, 408, 429, *range(500, 600)})
        if is_final:
            self._end = self._end or error
        for table in self._calls, self._queries:
            for number, request in list(table.items()):
                is_forgotten = (
                    not self._link and error.code == "outcome_unknown" and request.since is not None
                )
                if self._is_overdue(request) or is_final or is_forgotten or error.code == "service_failed":
                    self._give_up(table.pop(number), error)

    @staticmethod
    def _give_up(request: _Request, error: ServiceError) -> None:
        if request.since is not None:
            hint = "query the service to learn whether it has applied the call"
            error = ServiceError(
                504, "outcome_unknown", f"the call may have been applied: {error.detail}", hint
            )
        if not request.outcome.done():
            request.outcome.set_exception(error)

    async def _attempt(self, url: str) -> ServiceError:
        """Use one socket until it fails, or is no longer needed."""
        loop, socket, writer = asyncio.get_running_loop(), None, None
        self._has_heard = False
        try:
            async with asyncio.timeout(self._patience_seconds) as silence:
                token = self._token() if callable(self._token) else self._token
                token = await token if inspect.isawaitable(token) else token
                socket = await wire.open_socket(url, token, self._tls)
                self._host = socket.request.headers["Host"] if socket.request else None
                self._patience_seconds, self._may_have_session = MIN_PATIENCE_SECONDS, True
                since = next((it.since for it in self._calls.values() if it.since is not None), wire.NEVER)
                resume = frame(wire.RESUME, "QQQ", self._session, self._received, self._received_time)
                await socket.send(frame(wire.HELLO, "H16sq", wire.VERSION, self._client, since) + resume)
                writer = loop.create_task(self._write(socket))
                while True:
                    silence.reschedule(loop.time() + self._silence_seconds * self._silence_factor)
                    self._read(await socket.recv(decode=False))
        except ServiceError as error:
            return error
        except Exception as error:  # noqa: BLE001 - the token's function can raise anything
            if isinstance(error, TimeoutError) and not socket:
                # A slow network looks like a dead machine, so the next attempt gets more time.
                self._patience_seconds = min(2 * self._patience_seconds, MAX_PATIENCE_SECONDS)
            elif isinstance(error, TimeoutError) and not self._has_heard:
                self._silence_factor *= 2  # A large message on a slow link looks like silence.
            detail = f"no connection to {url}: {str(error) or type(error).__name__}"
            return ServiceError(0, "unreachable", detail, "check the URL, and that the server runs")
        finally:
            if writer:
                writer.cancel()
            if socket:
                socket.transport.abort()  # A closing handshake would wait for a silent server.

    def _read(self, message: bytes) -> None:
        for kind, fields in wire.split(message):
            if kind == wire.ERROR:
                raise wire.problem(fields)
            if kind in {wire.REPLY, wire.MESSAGE, wire.HEARTBEAT}:
                self._has_heard, self._silence_factor = True, 1
            if kind == wire.WELCOME:
                _, credit, max_bytes, self._seen = struct.unpack_from("<HIIq", fields)
                self._link, self._may_have_session = _Link(credit, max_bytes, self._received), False
                for query in self._queries.values():
                    query.is_sent = False
            elif kind in {wire.REPLY, wire.ANSWER}:
                self._settle(self._calls if kind == wire.REPLY else self._queries, fields)
            elif self._link:
                self._read_of_session(self._link, kind, fields)
        if self.session is not None and not self._may_have_session:
            raise wire.not_resumed()
        self._has_work.set()
        self._has_news.set()

    def _read_of_session(self, link: _Link, kind: int, fields: bytes) -> None:
        if kind == wire.SESSION:
            self._session, silence_millis = struct.unpack_from("<QI", fields)
            self._silence_seconds, self._may_have_session = silence_millis / 1000, True
            self._inbox.clear()  # The server repeats the messages that weren't taken.
        elif kind == wire.MESSAGE:
            _, sequence, sent_at = struct.unpack_from("<QqQ", fields)
            self._inbox.append((sequence, sent_at, fields[24:]))
        elif kind == wire.HEARTBEAT:
            link.received, self._failures = -1, 0
            self._seen = max(self._seen, *struct.unpack_from("<q", fields))
        elif kind == wire.CLOSED:
            (missed,), self._may_have_session = struct.unpack_from("<Q", fields), True
            missed = None if missed == wire.NONE else max(0, missed - len(self._inbox))
            self._end = self._end or wire.closed(fields[8:].decode(), missed)

    def _settle(self, table: dict[int, _Request], fields: bytes) -> None:
        (number, status, sequence), payload = struct.unpack_from("<QHq", fields), fields[18:]
        if not (request := table.get(number)) or request.outcome.done():
            return
        if table is self._queries and status in {429, 502, 503} and not self._is_overdue(request):
            asyncio.get_running_loop().call_later(self._next_delay_seconds(), self._send_again, request)
            return
        if status == HTTPStatus.OK:
            request.outcome.set_result(Replied(sequence, json.loads(payload)))
            self._seen = max(self._seen, sequence) if table is self._calls else self._seen
        else:
            request.outcome.set_exception(wire.problem(payload, status))
        del table[number]
        self._failures = 0

    def _send_again(self, query: _Request) -> None:
        query.is_sent = False
        self._has_work.set()

    async def _write(self, socket: ClientConnection) -> None:
        """Send what has accumulated. The reader learns of a failure from the socket."""
        sent_at = time.monotonic()
        with contextlib.suppress(Exception):
            while not (
                self._is_idle() and (self._end or (self._leaving_since and not self._may_have_session))
            ):
                self._has_work.clear()
                for batch in wire.batches(self._due_frames(self._link) if self._link else []):
                    await socket.send(batch)
                    sent_at = time.monotonic()
                pause_seconds = sent_at + self._silence_seconds / 3 - time.monotonic()
                try:
                    async with asyncio.timeout(None if self.session is None or self._end else pause_seconds):
                        await self._has_work.wait()
                except TimeoutError:
                    # The heartbeats, and even the welcome, can be stuck behind a large message.
                    await socket.send(frame(wire.RECEIVED, "Q", self._received))
                    sent_at = time.monotonic()
        socket.transport.close()

    def _due_frames(self, link: _Link) -> list[bytes]:
        frames = []
        while self._first_call < self._next_call and self._first_call not in self._calls:
            self._first_call += 1
        if link.acknowledged < self._first_call:
            link.acknowledged = self._first_call
            frames.append(frame(wire.ACKNOWLEDGEMENT, "Q", link.acknowledged))
        if link.received < self._received:
            link.received = self._received
            frames.append(frame(wire.RECEIVED, "Q", link.received))
        due = [(self._calls, it) for it in self._due_calls(link)]
        due += [(self._queries, it) for it in itertools.islice(self._queries, MAX_QUERIES)]
        for table, number in due:
            request = table[number]
            if len(request.frame) > link.max_bytes:
                detail = f"the request has {len(request.frame)} bytes, and the limit is {link.max_bytes}"
                self._give_up(table.pop(number), ServiceError(413, "too_large", detail, "send less data"))
            elif table is self._calls:
                request.since = self._seen if request.since is None else request.since
                frames.append(request.frame)
            elif not request.is_sent:
                request.is_sent = True
                frames.append(request.frame)
        if self._leaving_since and self._is_idle() and not link.has_left:
            link.has_left = True
            frames.append(frame(wire.LEAVE))
        return frames

    def _due_calls(self, link: _Link) -> Iterator[int]:
        """Yield the unsent calls that the credit and the limit of bytes allow. The oldest always goes."""
        link.unsent = max(link.unsent, self._first_call)
        while link.unsent < min(self._next_call, link.acknowledged + link.credit):
            if call := self._calls.get(link.unsent):
                first = self._calls[self._first_call]
                if call is not first and call.offset + len(call.frame) - first.offset > MAX_UNANSWERED_BYTES:
                    return
                yield link.unsent
            link.unsent += 1
