"""Drives the Python client for the conformance suite, as README.md describes: `driver.py [--blocking]`."""

import asyncio
import functools
import json
import ssl
import sys
from collections.abc import Awaitable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from disruptor_pipeline import BlockingConnection, Connection, Message, Replied, ServiceError, State

MAX_THREADS = 256

Command = dict[str, Any]
tokens: list[str] = []


def fetch_token() -> str:
    """Return what the last command `token` has set."""
    if not tokens:
        message = "logged out"
        raise PermissionError(message)
    return tokens.pop(0) if len(tokens) > 1 else tokens[0]


def describe(error: ServiceError | None) -> object:
    """Return an error as an event has it."""
    if not error:
        return None
    text = f"{error} {error!r} {error.__cause__!r}"
    return {"code": error.code, "reason": error.reason, "missed": error.missed, "text": text}


class Threaded:
    """Lets a `BlockingConnection` be used like a `Connection`."""

    def __init__(self, urls: list[str], service: str, **options: Any) -> None:  # noqa: ANN401
        """Connect."""
        self.inner = BlockingConnection[Any, Any, Any](urls, service, **options)

    def call(self, value: object) -> Awaitable[Replied[Any]]:
        """Start a call."""
        return asyncio.wrap_future(self.inner.send(value))

    def query(self, name: str, after: int, seconds: float | None) -> Awaitable[Replied[Any]]:
        """Ask a query. Its thread can't be cancelled, so it needs its own timeout."""
        ask = functools.partial(self.inner.query, name, after=after, timeout_seconds=seconds)
        return asyncio.to_thread(ask)

    async def close(self) -> None:
        """Leave."""
        await asyncio.to_thread(self.inner.close)

    async def __anext__(self) -> Message[Any]:
        """Take a message."""
        if message := await asyncio.to_thread(self.inner.receive):
            return message
        raise StopAsyncIteration


class Driven:
    """One connection."""

    def __init__(self, command: Command) -> None:
        """Obey the command `open`."""
        self.number = command["connection"]
        self.loop = asyncio.get_running_loop()
        self.end: ServiceError | None = None
        self.is_closed = asyncio.Event()
        self.requests: dict[str, asyncio.Future[Replied[Any]]] = {}
        kind: Any = Threaded if "--blocking" in sys.argv else Connection
        self.connection = kind(
            command["urls"],
            command["service"],
            token=command["token"] or fetch_token,
            retry_for_seconds=command["retry_millis"] / 1000,
            renew_session=command["renew"],
            tls=ssl.create_default_context(cafile=command["ca"]),
            on_state=lambda state: self.loop.call_soon_threadsafe(self.on_state, state),
        )

    def emit(self, event: str, **fields: object) -> None:
        """Write an event."""
        print(json.dumps({"event": event, "connection": self.number, **fields}), flush=True)

    def on_state(self, state: State) -> None:
        """Report a state."""
        self.emit("state", phase=state.phase, error=describe(state.error))
        if state.phase == "closed":
            self.end = state.error
            self.is_closed.set()

    async def receive(self) -> None:
        """Report the messages, and then the end."""
        try:
            while True:
                self.emit("message", data=(await anext(self.connection)).data)
        except ServiceError as error:
            self.emit("end", error=describe(error))
        except StopAsyncIteration:
            await self.is_closed.wait()
            self.emit("end", error=describe(self.end))

    def ask(self, command: Command) -> Coroutine[Any, Any, None]:
        """Start a call or a query, and return what reports its outcome."""
        seconds = command["deadline_millis"] and command["deadline_millis"] / 1000
        if command["do"] == "call":
            request = self.connection.call(command["input"])
        elif isinstance(self.connection, Threaded):
            request = self.connection.query(command["name"], command["after"], seconds)
        else:
            request = self.connection.query(command["name"], after=command["after"])
        self.requests[command["id"]] = asyncio.ensure_future(request)
        return self.report(command["id"], seconds)

    async def report(self, name: str, seconds: float | None) -> None:
        """Report an outcome."""
        try:
            async with asyncio.timeout(seconds):
                self.emit("outcome", id=name, sequence=(await self.requests[name]).sequence)
        except ServiceError as error:
            self.emit("outcome", id=name, error=describe(error))
        except (TimeoutError, asyncio.CancelledError):
            self.emit("outcome", id=name, error={"code": "cancelled", "text": ""})

    async def close(self) -> None:
        """Close the connection."""
        await self.connection.close()
        self.emit("closed")


async def main() -> None:
    """Obey each command."""
    commands = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(MAX_THREADS))
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    async with asyncio.TaskGroup() as tasks:
        async for line in commands:
            command = json.loads(line)
            if command["do"] == "token":
                tokens[:] = command["tokens"]
            elif command["do"] == "open":
                driven = Driven(command)
                tasks.create_task(driven.receive())
            elif command["do"] == "cancel":
                driven.requests[command["id"]].cancel()
            elif command["do"] == "close":
                tasks.create_task(driven.close())
            else:
                tasks.create_task(driven.ask(command))


if __name__ == "__main__":
    asyncio.run(main())
