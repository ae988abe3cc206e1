"""The client for asyncio."""

import asyncio
import os
import ssl
import weakref
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from types import UnionType
from typing import Any, Generic, Literal, NoReturn, Self, TypeVar, overload
from urllib.parse import quote, urljoin, urlsplit

from . import _errors as errors
from . import _values as values
from . import _wire as wire
from ._client import Client, Settings, State, Token
from ._driver import Driver
from ._errors import ServiceError

T = TypeVar("T")
InputT = TypeVar("InputT")
ReplyT = TypeVar("ReplyT")
MessageT = TypeVar("MessageT")

After = int | Literal["linearizable", "stale"]

# Servers send no more heartbeats than this silence needs.
MIN_SILENCE_SECONDS = 0.5
MAX_NAME_BYTES = 2**16 - 1


@dataclass(frozen=True, init=False)
class Replied(Generic[T]):
    """The reply to a call or a query, and its place in the log."""

    sequence: int
    reply: T

    def __init__(self, sequence: int, reply: T) -> None:
        """Do what the generated method does, in a third of its time."""
        fields = self.__dict__
        fields["sequence"] = sequence
        fields["reply"] = reply


@dataclass(frozen=True)
class Message(Generic[T]):
    """A private message, and the place in the log of the entry that has sent it."""

    sequence: int
    data: T


def _urls_of(urls: str | Sequence[str], service: str) -> list[str]:
    servers = [url.strip().rstrip("/") for url in ([urls] if isinstance(urls, str) else urls)]
    if not servers or not all(
        it.startswith(("http://", "https://")) and urlsplit(it).hostname for it in servers
    ):
        message = "a connection needs one or more URLs of the form http(s)://host:port"
        raise ValueError(message)
    return [f"{server}/api/v1/disruptor/{quote(service, safe='')}/connect" for server in servers]


def _wrong_type(what: str, error: ValueError) -> ServiceError:
    hint = "generate the types again from the service's contract"
    return ServiceError(500, "wrong_type", f"{what} can't be read: {error}", hint)


class Connection(Generic[InputT, ReplyT, MessageT]):
    """A session with a service. It connects at once, and reconnects until the session is over."""

    def __init__(  # noqa: PLR0913 - they are options
        self,
        urls: str | Sequence[str],
        service: str,
        *,
        token: Token = None,
        retry_for_seconds: float = 30,
        tls: ssl.SSLContext | None = None,
        silence_seconds: float = 2,
        renew_session: bool = False,
        on_state: Callable[[State], object] | None = None,
        reply_type: type[ReplyT] | UnionType | None = None,
        message_type: type[MessageT] | UnionType | None = None,
    ) -> None:
        """Connect to any of a cluster's servers. Outside of an event loop, that waits for the first use."""
        settings = Settings(
            urls=_urls_of(urls, service),
            token=token,
            tls=tls,
            retry_for_seconds=retry_for_seconds,
            silence_seconds=max(silence_seconds, MIN_SILENCE_SECONDS),
            renews_session=renew_session,
            on_state=on_state,
        )
        self._start(settings, reply_type, message_type)

    def _start(self, settings: Settings, reply_type: object, message_type: object) -> None:
        self._settings = settings
        self._reply_type = reply_type
        self._message_type = message_type
        self._partitions: dict[str, Self] = {}
        self._process = os.getpid()
        self._client = Client(self._settings)
        self._driver: Driver | None = None
        _CONNECTIONS.add(self)
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return
        self._enter()

    @property
    def session(self) -> int | None:
        """The session's id as the service sees it, once the server has named it."""
        return self._client.session.id

    @property
    def state(self) -> State:
        """What the connection is doing."""
        return self._client.state

    async def partition(self, key: str | int) -> Self:
        """Return the connection to the partition that has this key, or this one if the service has none.

        The keys of a partition share a connection, which goes to its leader, and is closed with this one.
        """
        if isinstance(key, bool) or not isinstance(key, str | int):
            message = f"a key is a string or an integer, not a {type(key).__name__}"
            raise TypeError(message)
        checksum = zlib.crc32(key.encode() if isinstance(key, str) else b"%d" % key)
        while not (client := self._enter_for_request()).was_welcomed:
            probe = client.requests.add_probe()
            try:
                await probe.outcome
            finally:
                client.withdraw(probe)
        if not client.partitions:
            return self
        name = client.partitions[checksum * len(client.partitions) >> 32]
        child = self._partitions.get(name)
        if not child or child._client.session.end or child._client.session.is_leaving:  # noqa: SLF001
            urls = [urljoin(url, f"../{name}/connect") for url in self._settings.urls]
            settings = replace(self._settings, urls=urls, is_direct=True)
            child = self._partitions[name] = object.__new__(type(self))
            child._start(settings, self._reply_type, self._message_type)
        return child

    async def call(self, value: InputT) -> Replied[ReplyT]:
        """Apply a call once, in the order in which calls begin. It is sent as JSON, unless it is `bytes`.

        A call may have been applied although it is cancelled, or fails with `outcome_unknown` or status 500.
        """
        client = self._enter_for_request()
        call = client.requests.add_call(values.encode(value))
        client.has_work.set()
        try:
            sequence, payload = await call.outcome
        except BaseException:
            client.withdraw(call)
            raise
        try:
            return Replied(sequence, values.decode(payload, self._reply_type))
        except ValueError as error:
            what = f"the call was applied at sequence {sequence}, but its reply"
            raise _wrong_type(what, error) from error

    @overload
    async def query(
        self, name: str = "", body: object = b"", *, after: After = "linearizable", answer_type: type[T]
    ) -> Replied[T]: ...

    @overload
    async def query(
        self, name: str = "", body: object = b"", *, after: After = "linearizable", answer_type: object = None
    ) -> Replied[Any]: ...

    async def query(
        self, name: str = "", body: object = b"", *, after: After = "linearizable", answer_type: object = None
    ) -> Replied[Any]:
        """Ask a query. `after` is a sequence that the state must include, or "stale" for any state."""
        if len(name.encode()) > MAX_NAME_BYTES:
            message = f"the name of a query has at most {MAX_NAME_BYTES} bytes"
            raise ValueError(message)
        client = self._enter_for_request()
        sequence = wire.AFTER[after] if isinstance(after, str) else after
        query = client.requests.add_query(name.encode(), values.encode(body), sequence)
        client.has_work.set()
        try:
            sequence, payload = await query.outcome
        finally:
            client.withdraw(query)
        try:
            return Replied(sequence, values.decode(payload, answer_type))
        except ValueError as error:
            what = "the answer"
            raise _wrong_type(what, error) from error

    async def close(self) -> None:
        """Wait for the requests in flight, and leave. If no server can be reached, the session expires.

        Cancelling this gives up those requests.
        """
        client = self._enter()
        client.session.is_leaving = True
        client.has_work.set()
        try:
            await asyncio.gather(*(child.close() for child in self._partitions.values()))
            if self._driver:
                await asyncio.wait([self._driver.task])
        except asyncio.CancelledError:
            self._abort()
            raise

    async def __aenter__(self) -> Self:
        self._enter()
        return self

    async def __aexit__(self, kind: object = None, *_: object) -> None:
        if kind in {asyncio.CancelledError, KeyboardInterrupt}:
            self._abort()
        else:
            await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message[MessageT]:
        """Take and acknowledge a message. After the last one, any end but `close()` raises its error."""
        client = self._enter()
        while not (message := client.session.take()):
            if end := client.session.end:
                raise StopAsyncIteration if end.reason == "left" else end.with_traceback(None)
            if client.partitions:
                detail = "a service with partitions has no session of its own"
                raise ServiceError(400, "partitioned", detail, "take the messages from `partition(key)`")
            client.has_news.clear()
            await client.has_news.wait()
        client.has_work.set()
        try:
            return Message(message.sequence, values.decode(message.payload, self._message_type))
        except ValueError as error:
            what = f"the message of sequence {message.sequence}"
            raise _wrong_type(what, error) from error

    def __reduce__(self) -> NoReturn:
        message = "a connection can't be copied or pickled: create one in each process"
        raise TypeError(message)

    def _enter_for_request(self) -> Client:
        client = self._enter()
        if client.session.end or client.session.is_leaving:
            raise (client.session.end or errors.closed("left")).with_traceback(None)
        return client

    def _enter(self) -> Client:
        """Return the client, with a task in the running event loop."""
        self._notice_fork()
        client, driver = self._client, self._driver
        if driver and not driver.task.done() and not driver.loop.is_closed():
            if driver.loop is not asyncio.get_running_loop():
                message = (
                    "this connection is running in another event loop: give each loop its own, or share a "
                    "BlockingConnection between threads"
                )
                raise RuntimeError(message)
            return client
        # The last event loop has ended, as after `asyncio.run`. Nobody waits for its requests any more.
        client.requests.give_up_all(errors.unreachable("the service", "the event loop has ended"))
        self._driver = None if client.session.end else Driver(client)
        return client

    def _notice_fork(self) -> None:
        """Become a new client in a new process. The session and the requests in flight stay the parent's."""
        if self._process == os.getpid():
            return
        self._process = os.getpid()
        if self._driver:
            self._driver.leave_to_parent()
            _INHERITED.append(self._driver)
        was_closed = self._client.session.is_leaving
        self._client = Client(self._settings)
        self._client.session.is_leaving = was_closed
        self._driver = None

    def _abort(self) -> None:
        for child in self._partitions.values():
            child._abort()  # noqa: SLF001
        client = self._client
        if self._driver and not self._driver.task.done():
            self._driver.abort()
            client.session.is_leaving = True
            client.session.finish(errors.closed("left"))
            client.requests.give_up_all(errors.closed("left"))
            client.notify()
            client.report("closed", error=client.session.end)


_CONNECTIONS: weakref.WeakSet[Connection[Any, Any, Any]] = weakref.WeakSet()
# What a fork has inherited is never freed, because that would unregister the parent's sockets.
_INHERITED: list[object] = []


def _leave_all_to_parent() -> None:
    for connection in list(_CONNECTIONS):
        connection._notice_fork()  # noqa: SLF001 - it is this module's class


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_leave_all_to_parent)
