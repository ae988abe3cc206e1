#!/usr/bin/env python3
"""Measures the memory and the processor time of a server with idle sessions.

    cargo build --release -p switchboard
    benches/sessions.py target/release/switchboard [SESSIONS]

Each session has its own user and its own connection, and gets as many heartbeats as the clients do.
"""

import resource
import selectors
import socket
import struct
import sys
import time
from http.client import HTTPConnection
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/python"))
from testkit import Server, until

SERVICE = "/api/v1/disruptor/switchboard"
IDLE_SECONDS = 20
# The sessions open in groups, so that they share their syncs.
GROUP = 100
# The clients send a sign of life every quarter of the default grace period.
ANSWER_SECONDS = 2.5
answered_at: dict[int, float] = {}


def frames(*bodies: bytes) -> bytes:
    """Return a client's WebSocket message of less than 126 bytes, with a mask that changes nothing."""
    payload = b"".join(struct.pack("<I", len(body)) + body for body in bodies)
    return bytes([0x82, 0x80 | len(payload), 0, 0, 0, 0]) + payload


NEVER = -(2**63)
HELLO = frames(struct.pack("<BH16sqIQq", 1, 2, b"", NEVER, 2000, 0, NEVER), struct.pack("<BqQQ", 5, -1, 0, 0))
RECEIVED = frames(struct.pack("<BQ", 6, 0))


def connect(server: Server, http: HTTPConnection, user: int) -> socket.socket:
    """Return a connection that has asked for a session."""
    ticket = server.request("POST", f"{SERVICE}/tickets?subject={user}", connection=http).json()["ticket"]
    connection = socket.create_connection((http.host, http.port))
    connection.sendall(
        f"GET {SERVICE}/connect?ticket={ticket} HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\n"
        f"Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {'A' * 22}==\r\n\r\n".encode()
    )
    if not (response := connection.recv(4096)).startswith(b"HTTP/1.1 101"):
        sys.exit(response.decode())
    connection.sendall(HELLO)
    return connection


def answer(selector: selectors.BaseSelector, timeout_seconds: float) -> None:
    """Read whatever has arrived, and answer if that is due."""
    for key, _ in selector.select(timeout_seconds):
        if not key.data.recv(4096):
            sys.exit("the server has closed a connection")
        if time.monotonic() - answered_at.get(key.fd, 0) >= ANSWER_SECONDS:
            answered_at[key.fd] = time.monotonic()
            key.data.sendall(RECEIVED)


def measure(server: Server, sessions: int) -> None:
    """Open the sessions, and print what they cost."""
    http = server.connect()

    def count_open() -> int:
        return int(server.request("GET", f"{SERVICE}/service", connection=http).json()["sessions"])

    until(
        "the service is live", lambda: server.request("GET", f"{SERVICE}/service").json()["phase"] == "live"
    )
    selector, empty = selectors.DefaultSelector(), server.status("VmRSS") / 1024
    for user in range(sessions):
        connection = connect(server, http, user)
        selector.register(connection, selectors.EVENT_READ, connection)
        if user % GROUP == 0:
            answer(selector, 0)
    while count_open() < sessions:
        answer(selector, 0.1)
    before, end = server.processor_seconds(), time.monotonic() + IDLE_SECONDS
    while time.monotonic() < end:
        answer(selector, 0.1)
    full, after, still_open = server.status("VmRSS") / 1024, server.processor_seconds(), count_open()
    share = 100 * (after - before) / IDLE_SECONDS
    print(f"{still_open} sessions: {full:.0f} MiB ({empty:.0f} MiB without), {share:.1f} % of a core")


def main() -> None:
    """Start a server, and measure it."""
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    sessions = int(sys.argv[2]) if sys.argv[2:] else 10_000
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with Server([sys.argv[1]], config={"server": {"limits": {"connections": sessions + 100}}}) as server:
        measure(server, sessions)


main()
