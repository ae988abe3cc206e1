"""The client for programs without asyncio."""

import asyncio
import concurrent.futures
import os
import ssl
import threading
import weakref
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import UnionType
from typing import Any, Generic, NoReturn, ParamSpec, Self, TypeVar, cast, overload

from . import _values as values
from ._client import State
from ._connection import After, Connection, InputT, Message, MessageT, Replied, ReplyT

T = TypeVar("T")
P = ParamSpec("P")

# The event loop of each process, which all its blocking connections share. A fork keeps its ancestors',
# because freeing one would unregister the parent's sockets.
_LOOPS: dict[int, asyncio.AbstractEventLoop] = {}


class _DaemonExecutor(ThreadPoolExecutor):
    """Looks up names and fetches tokens. A pool would refuse that once the main thread has returned."""

    def submit(
        self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> concurrent.futures.Future[T]:
        future = concurrent.futures.Future[T]()

        def run() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                future.set_result(work(*args, **kwargs))
            except BaseException as error:  # noqa: BLE001 - the caller gets it
                future.set_exception(error)

        threading.Thread(target=run, daemon=True).start()
        return future


def _loop() -> asyncio.AbstractEventLoop:
    if loop := _LOOPS.get(os.getpid()):
        return loop
    # A lock could be held during a fork, so threads race, and the losers close their loops.
    own = asyncio.new_event_loop()
    own.set_default_executor(_DaemonExecutor())
    loop = _LOOPS.setdefault(os.getpid(), own)
    if loop is own:
        threading.Thread(target=loop.run_forever, name="disruptor-client", daemon=True).start()
    else:
        own.close()
    return loop


def _start(work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
    return asyncio.run_coroutine_threadsafe(work, _loop())


def _wait(work: Coroutine[Any, Any, T], timeout_seconds: float | None = None) -> T:
    if threading.current_thread().name == "disruptor-client":
        work.close()
        message = "`on_state` runs on the connection's own thread, so it must not wait for the connection"
        raise RuntimeError(message)

    async def limit() -> T:
        # A timeout in the event loop can't drop a result that has just arrived.
        async with asyncio.timeout(timeout_seconds):
            return await work

    future = _start(limit())
    try:
        return future.result()
    finally:
        future.cancel()  # for Ctrl-C


def _leave(connection: Connection[Any, Any, Any], process: int) -> None:
    if process == os.getpid():
        _start(connection.close())


class BlockingConnection(Generic[InputT, ReplyT, MessageT]):
    """A `Connection` whose methods block. Any number of threads can share it. Dropping it leaves."""

    def __init__(  # noqa: PLR0913 - they are options
        self,
        urls: str | Sequence[str],
        service: str,
        *,
        token: str | Callable[[], str] | None = None,
        retry_for_seconds: float = 30,
        tls: ssl.SSLContext | None = None,
        silence_seconds: float = 2,
        renew_session: bool = False,
        on_state: Callable[[State], object] | None = None,
        reply_type: type[ReplyT] | UnionType | None = None,
        message_type: type[MessageT] | UnionType | None = None,
    ) -> None:
        """Connect to any of a cluster's servers. A thread keeps the connection up, and runs `on_state`."""

        async def connect() -> Connection[InputT, ReplyT, MessageT]:
            return Connection(
                urls,
                service,
                # The function may block, and the event loop must go on answering heartbeats.
                token=(lambda: asyncio.to_thread(token)) if callable(token) else token,
                retry_for_seconds=retry_for_seconds,
                tls=tls,
                silence_seconds=silence_seconds,
                renew_session=renew_session,
                on_state=on_state,
                reply_type=reply_type,
                message_type=message_type,
            )

        self._connection = _wait(connect())
        self._partitions = weakref.WeakValueDictionary[object, Any]([(self._connection, self)])
        weakref.finalize(self, _leave, self._connection, os.getpid()).atexit = False

    @property
    def session(self) -> int | None:
        """The session's id as the service sees it, once the server has named it."""
        return self._connection.session

    @property
    def state(self) -> State:
        """What the connection is doing."""
        return self._connection.state

    def partition(self, key: str | int, *, timeout_seconds: float | None = None) -> Self:
        """Return the connection to the partition that has this key, or this one if the service has none."""
        connection = _wait(self._connection.partition(key), timeout_seconds)
        child = object.__new__(type(self))
        # Dropping the parent would close the child.
        vars(child).update(_connection=connection, _partitions=self._partitions, _parent=self)
        return cast("Self", self._partitions.setdefault(connection, child))

    def call(self, value: InputT, *, timeout_seconds: float | None = None) -> Replied[ReplyT]:
        """Apply a call once. After a `TimeoutError` it isn't sent any more, but may have been applied."""
        return _wait(self._connection.call(value), timeout_seconds)

    def send(self, value: InputT) -> concurrent.futures.Future[Replied[ReplyT]]:
        """Start a call without waiting. The calls of one thread are applied in order."""
        # The caller may change the value as soon as this returns.
        return _start(self._connection.call(cast("InputT", values.encode(value))))

    @overload
    def query(
        self,
        name: str = "",
        body: object = b"",
        *,
        after: After = "linearizable",
        answer_type: type[T],
        timeout_seconds: float | None = None,
    ) -> Replied[T]: ...

    @overload
    def query(
        self,
        name: str = "",
        body: object = b"",
        *,
        after: After = "linearizable",
        answer_type: object = None,
        timeout_seconds: float | None = None,
    ) -> Replied[Any]: ...

    def query(
        self,
        name: str = "",
        body: object = b"",
        *,
        after: After = "linearizable",
        answer_type: object = None,
        timeout_seconds: float | None = None,
    ) -> Replied[Any]:
        """Ask a query. `after` is a sequence that the state must include, or "stale" for any state."""
        return _wait(
            self._connection.query(name, body, after=after, answer_type=answer_type), timeout_seconds
        )

    def receive(self, *, timeout_seconds: float | None = None) -> Message[MessageT] | None:
        """Take a message, or return `None` after `close()`. Any other end raises its error."""

        async def take() -> Message[MessageT] | None:
            return await anext(self._connection, None)

        return _wait(take(), timeout_seconds)

    def close(self) -> None:
        """Wait for the requests in flight, and leave. If no server can be reached, the session expires."""
        _wait(self._connection.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        _wait(self._connection.__aexit__(kind))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Message[MessageT]:
        if message := self.receive():
            return message
        raise StopIteration

    def __reduce__(self) -> NoReturn:
        self._connection.__reduce__()
