"""Switchboards, banks, and a network that a test can break."""

import asyncio
import contextlib
import hashlib
import json
import os
import re
import signal
import ssl
import tempfile
import time
import unittest
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from pathlib import Path
from typing import Any

from testkit import RestartableServer, free_port, until

from disruptor_pipeline import Connection

# The directory where `ci/sessions` has installed the packages, and the manual's programs.
PROGRAMS = Path(os.environ["CLIENTS"])
SERVICE = "/api/v1/disruptor/switchboard"
BANK = "/api/v1/disruptor/bank"
TOKEN = "only-for-these-tests"  # noqa: S105
READ_TOKEN = "only-for-queries"  # noqa: S105
ISSUER_TOKEN = "only-for-tickets"  # noqa: S105
# Longer than any test, so that no outcome depends on the machine's speed.
FOREVER_SECONDS = 3600
PAUSE_SECONDS = 0.1
# A client writes three times within the silence, so this takes longer.
SLOW_WRITES = 5

Board = Connection[Any, Any, Any]


def start(
    test: unittest.TestCase,
    *options: str,
    program: str = "switchboard",
    grace_seconds: int | None = FOREVER_SECONDS,
    **settings: object,
) -> RestartableServer:
    """Start a switchboard that requires `TOKEN`. The settings are those of `server` in its configuration.

    Without a grace period, it has no sessions.
    """
    holders = [("backend", "admin", TOKEN), ("viewer", "read", READ_TOKEN), ("login", "admin", ISSUER_TOKEN)]
    tokens = [
        {"name": name, "role": role, "sha256": hashlib.sha256(token.encode()).hexdigest()}
        for name, role, token in holders
    ]
    flag = Path(test.enterContext(tempfile.TemporaryDirectory())) / "hung"
    env = os.environ | {
        "GRACE_MILLIS" if grace_seconds else "NO_SESSIONS": str((grace_seconds or 0) * 1000),
        "SNAPSHOT_CALLS": "500",
        "LD_PRELOAD": str(PROGRAMS / "hung_disk.so"),
        "HUNG_DISK": str(flag),
    }
    command = [Path(os.environ["SWITCHBOARD"]).with_name(program), *options]
    config = {"server": {"tokens": tokens, "ticket_secret": "it outlasts the data", **settings}}
    return test.enterContext(RestartableServer(command, config=config, env=env, token=TOKEN))


def hang_disk(test: unittest.TestCase, server: RestartableServer) -> None:
    """Let no sync of this server return until the test ends."""
    Path((server.env or {})["HUNG_DISK"]).touch()
    test.addCleanup(mend_disk, server)


def mend_disk(server: RestartableServer) -> None:
    """Let this server's syncs return."""
    Path((server.env or {})["HUNG_DISK"]).unlink(missing_ok=True)


def revoke_issuer(server: RestartableServer) -> None:
    """Remove the token that `ticket` uses from this server."""
    path = server.scratch / "config.json"
    config = json.loads(path.read_text())
    config["server"]["tokens"].pop()
    path.write_text(json.dumps(config))
    server.child.send_signal(signal.SIGHUP)


def start_raft(
    test: unittest.TestCase,
    *,
    grace_seconds: int | None = FOREVER_SECONDS,
    origins: list[str] | None = None,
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
            origins=origins or [],
            cluster={"redirect": redirect, "secrets": ["the secret of this cluster"]},
            limits={"read_timeout": read_timeout},
        )
        for name in "abc"
    ]
    leader(servers)
    return servers


def start_banks(test: unittest.TestCase) -> list[RestartableServer]:
    """Start the example `bank` on three servers, whose leaders move only after a failure."""
    peers = ",".join(f"{name}=127.0.0.1:{free_port()}" for name in "abc")
    cluster = {"balance": False, "secrets": ["the secret of this cluster"]}
    servers = [
        start(test, f"--node={it}", f"--peers={peers}", program="bank", cluster=cluster) for it in "abc"
    ]
    for server in servers:
        server.call("POST", f"{BANK}/query/total")
    return servers


def leader(servers: list[RestartableServer]) -> RestartableServer:
    """Wait until one of these servers says that it leads."""

    def leads(server: RestartableServer) -> bool:
        views = server.attempt("GET", "/api/v1/cluster")
        return any(it["role"] == "leader" for view in views for it in view["pipelines"])

    return until("a server leads", lambda: next(filter(leads, servers), None))


def ticket(server: RestartableServer, user: str, ttl_seconds: int = FOREVER_SECONDS) -> str:
    """Do what a backend does after a login."""
    path = f"{SERVICE}/tickets?subject={user}&ttl={ttl_seconds}"
    headers = {"Authorization": f"Bearer {ISSUER_TOKEN}"}

    def issue() -> str | None:
        response = server.request("POST", path, headers=headers)
        return None if response.status == HTTPStatus.SERVICE_UNAVAILABLE else str(response.json()["ticket"])

    return until("a ticket is issued", issue)


def logged_texts(server: RestartableServer) -> list[str]:
    """Return the text of each call that has been applied, in the order of the log."""

    def read() -> list[str] | None:
        if server.request("POST", f"{SERVICE}/query/me?linearizable=true").status != HTTPStatus.OK:
            return None
        response = server.request("GET", f"{SERVICE}/events?from=0")
        return [response.text] if response.status == HTTPStatus.OK else None

    server.await_ready()
    return re.findall(r'"text":"([^"]*)"', until("the log can be read", read, PAUSE_SECONDS)[0])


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
        # What stands in for the servers on new connections.
        self.stand_in: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[object]] | None = None
        self.drops_upgrade = False
        self.writers: set[asyncio.StreamWriter] = set()
        # What is sent to these vanishes, and they aren't closed.
        self.deaf: set[asyncio.StreamWriter] = set()
        self.clients: set[asyncio.StreamWriter] = set()
        test.addCleanup(self.cut)

    async def reach(self, *servers: RestartableServer, tls: ssl.SSLContext | None = None) -> "Network":
        """Listen for each server."""
        for server in servers:

            async def relay(
                reader: asyncio.StreamReader, writer: asyncio.StreamWriter, to: RestartableServer = server
            ) -> None:
                with (
                    contextlib.suppress(OSError, EOFError, asyncio.CancelledError),
                    contextlib.closing(writer),
                ):
                    if self.stand_in:
                        self.writers.add(writer)
                        await self.stand_in(reader, writer)
                        return
                    back, forth = await asyncio.open_connection("127.0.0.1", to.port)
                    if not self.is_up:
                        forth.close()
                    else:
                        self.writers |= {writer, forth}
                        self.clients.add(writer)
                        if self.drops_upgrade:
                            head = await reader.readuntil(b"\r\n\r\n")
                            forth.write(re.sub(rb"(?im)^(upgrade|connection):.*\n", b"", head))
                        await asyncio.gather(self._copy(reader, forth), self._copy(back, writer))

            port = free_port()
            self.test.addCleanup((await asyncio.start_server(relay, "127.0.0.1", port, ssl=tls)).close)
            self.urls.append(f"{'https' if tls else 'http'}://127.0.0.1:{port}")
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

    def refuse(self) -> None:
        """Close each new connection."""
        self.is_up = False

    def ignore(self) -> None:
        """Accept new connections, and never respond."""
        self.stand_in = lambda reader, _: reader.read()

    def show_page(self, status: int) -> None:
        """Be a proxy that has lost its servers."""

        async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.readuntil(b"\r\n\r\n")
            page = f"<h1>{status}</h1>"
            head = f"HTTP/1.1 {status} Sorry\r\nContent-Type: text/html\r\nContent-Length: {len(page)}"
            writer.write(f"{head}\r\nConnection: close\r\n\r\n{page}".encode())

        self.stand_in = respond
        self.cut()

    def drop_upgrade(self) -> None:
        """Be a proxy that isn't set up for WebSockets."""
        self.drops_upgrade = True

    def heal(self) -> None:
        """Relay new connections again."""
        self.is_up = True
        self.stand_in = None
        self.drops_upgrade = False


class Proxy(Network):
    """Stands before one server, and misbehaves for the requests that a test names."""

    def __init__(self, test: unittest.IsolatedAsyncioTestCase, server: RestartableServer) -> None:
        """Create a proxy that forwards everything."""
        super().__init__(test)
        self.server = server
        self.stand_in = self._serve
        self.heads: list[str] = []
        # The next calls are applied, but the client gets these bytes instead of their responses.
        self.lost_replies: list[bytes] = []
        # Where a direct connection is redirected to.
        self.leader_url = ""

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        self.heads.append(head.decode())
        if self.leader_url and b"direct=true" in head:
            location = self.leader_url + head.split()[1].decode()
            writer.write(f"HTTP/1.1 307 Go\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n".encode())
            return
        back, forth = await asyncio.open_connection("127.0.0.1", self.server.port)
        self.writers.add(forth)
        forth.write(head)
        sending = asyncio.create_task(self._copy(reader, forth))
        if self.lost_replies and b"/call " in head:
            await back.readline()
            writer.write(self.lost_replies.pop())
        else:
            await self._copy(back, writer)
        sending.cancel()
        forth.close()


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
