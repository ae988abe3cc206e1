"""Switchboards, and a network that a test can break."""

import asyncio
import contextlib
import hashlib
import os
import tempfile
import time
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any

from testkit import RestartableServer, free_port, until

from disruptor_pipeline import Connection

# The directory where `ci/sessions` has installed the packages, and the manual's programs.
PROGRAMS = Path(os.environ["CLIENTS"])
SERVICE = "/api/v1/disruptor/switchboard"
TOKEN = "only-for-these-tests"  # noqa: S105
READ_TOKEN = "only-for-queries"  # noqa: S105
# Longer than any test, so that no outcome depends on the machine's speed.
FOREVER_SECONDS = 3600
PAUSE_SECONDS = 0.1
# A client writes three times within the silence, so this takes longer.
SLOW_WRITES = 5

Board = Connection[Any, Any, Any]


def start(
    test: unittest.TestCase, *options: str, grace_seconds: int = FOREVER_SECONDS, **settings: object
) -> RestartableServer:
    """Start a switchboard that requires `TOKEN`. The settings are those of `server` in its configuration."""
    tokens = [
        {"name": name, "role": role, "sha256": hashlib.sha256(token.encode()).hexdigest()}
        for name, role, token in [("backend", "admin", TOKEN), ("viewer", "read", READ_TOKEN)]
    ]
    flag = Path(test.enterContext(tempfile.TemporaryDirectory())) / "hung"
    env = os.environ | {
        "GRACE_MILLIS": str(grace_seconds * 1000),
        "SNAPSHOT_CALLS": "500",
        "LD_PRELOAD": str(PROGRAMS / "hung_disk.so"),
        "HUNG_DISK": str(flag),
    }
    command, config = [os.environ["SWITCHBOARD"], *options], {"server": {"tokens": tokens, **settings}}
    return test.enterContext(RestartableServer(command, config=config, env=env, token=TOKEN))


def hang_disk(test: unittest.TestCase, server: RestartableServer) -> None:
    """Let no sync of this server return until the test ends."""
    flag = Path((server.env or {})["HUNG_DISK"])
    flag.touch()
    test.addCleanup(flag.unlink)


def start_raft(
    test: unittest.TestCase,
    *,
    grace_seconds: int = FOREVER_SECONDS,
    redirect: bool = False,
    read_timeout: str = "1 min",
) -> list[RestartableServer]:
    """Start three switchboards, and wait until one of them leads."""
    peers = ",".join(f"{name}=127.0.0.1:{free_port()}" for name in "abc")
    servers = [
        start(
            test,
            f"--node={name}",
            f"--peers={peers}",
            grace_seconds=grace_seconds,
            cluster={"redirect": redirect},
            limits={"read_timeout": read_timeout},
        )
        for name in "abc"
    ]
    leader(servers)
    return servers


def leader(servers: list[RestartableServer]) -> RestartableServer:
    """Wait until one of these servers says that it leads."""

    def leads(server: RestartableServer) -> bool:
        views = server.attempt("GET", "/api/v1/cluster")
        return any(it["role"] == "leader" for view in views for it in view["pipelines"])

    return until("a server leads", lambda: next(filter(leads, servers), None))


def ticket(server: RestartableServer, user: str, ttl_seconds: int = FOREVER_SECONDS) -> str:
    """Do what a backend does after a login."""
    return str(server.call("POST", f"{SERVICE}/tickets?subject={user}&ttl={ttl_seconds}")["ticket"])


def lines(server: RestartableServer) -> dict[int, Any]:
    """Return what the service has recorded about each session."""
    found = server.call("POST", f"{SERVICE}/query/lines?linearizable=true")["reply"]
    return {int(session): line for session, line in found.items()}


async def eventually(what: str, condition: Callable[[], object]) -> None:
    """Poll in a thread, so that the clients keep running."""

    def poll() -> object:
        time.sleep(PAUSE_SECONDS)  # This leaves the processor to them and the servers.
        return condition()

    await asyncio.to_thread(until, what, poll)


def tell(text: str = "", count: int = 1, to: int | None = None) -> object:
    """Return the command that sends messages."""
    return {"tell": {"to": to, "count": count, "text": text}}


class Network:
    """Relays connections to servers, through `urls`."""

    def __init__(self, test: unittest.IsolatedAsyncioTestCase) -> None:
        """Create a network that ends with the test."""
        self.test = test
        self.urls: list[str] = []
        self.is_up = True
        self.writers: set[asyncio.StreamWriter] = set()
        # What is sent to these vanishes, and they aren't closed.
        self.deaf: set[asyncio.StreamWriter] = set()
        self.clients: set[asyncio.StreamWriter] = set()
        test.addCleanup(self.cut)

    async def reach(self, *servers: RestartableServer) -> "Network":
        """Listen for each server."""
        for server in servers:

            async def relay(
                reader: asyncio.StreamReader, writer: asyncio.StreamWriter, to: RestartableServer = server
            ) -> None:
                with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
                    back, forth = await asyncio.open_connection("127.0.0.1", to.port)
                    if not self.is_up:
                        forth.close()
                    else:
                        self.writers |= {writer, forth}
                        self.clients.add(writer)
                        await asyncio.gather(self._copy(reader, forth), self._copy(back, writer))

            port = free_port()
            self.test.addCleanup((await asyncio.start_server(relay, "127.0.0.1", port)).close)
            self.urls.append(f"http://127.0.0.1:{port}")
        return self

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                if writer not in self.deaf and not writer.is_closing():
                    writer.write(data)
        if writer not in self.deaf:
            writer.close()

    def cut(self) -> None:
        """Reset the open connections."""
        while self.writers:
            self.writers.pop().transport.abort()

    def drop_replies(self) -> None:
        """Lose what the servers send on the open connections."""
        self.deaf |= self.clients

    def vanish(self) -> None:
        """Lose everything on the open connections, and refuse new ones."""
        self.deaf |= self.writers
        self.is_up = False


class SlowNetwork(Network):
    """Holds back a server's word `slow` until the client has written `SLOW_WRITES` more times."""

    def __init__(self, test: unittest.IsolatedAsyncioTestCase) -> None:
        """Create a network for one client."""
        super().__init__(test)
        self.held: dict[asyncio.StreamWriter, bytes] = {}
        self.writes = 0

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while (data := await reader.read(1 << 16)) and not writer.is_closing():
                if writer not in self.clients:
                    writer.write(data)
                    self.writes += 1
                    while self.writes >= SLOW_WRITES and self.held:
                        client, held = self.held.popitem()
                        client.write(held)
                elif writer in self.held:
                    self.held[writer] += data
                else:
                    before, word, after = data.partition(b"slow")
                    writer.write(before)
                    if word:
                        self.held[writer], self.writes = word + after, 0
        self.held.pop(writer, None)
