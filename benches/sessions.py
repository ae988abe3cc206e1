#!/usr/bin/env python3
"""Measures the memory and the processor time of a server with idle sessions.

    cargo build --release -p switchboard
    benches/sessions.py target/release/switchboard [SESSIONS]

Each session has its own user and its own connection, and answers the server's heartbeats.
"""

import json
import os
import resource
import selectors
import socket
import struct
import subprocess
import sys
import tempfile
import time
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

SERVICE = "/api/v1/disruptor/switchboard"
IDLE_SECONDS = 20
# The sessions open in groups, so that they share their syncs.
GROUP = 100


def frames(*bodies: bytes) -> bytes:
    """Return a client's WebSocket message of less than 126 bytes, with a mask that changes nothing."""
    payload = b"".join(struct.pack("<I", len(body)) + body for body in bodies)
    return bytes([0x82, 0x80 | len(payload), 0, 0, 0, 0]) + payload


HELLO = frames(struct.pack("<BH16sq", 1, 1, b"", -(2**63)), struct.pack("<BqQQ", 5, -1, 0, 0))
RECEIVED = frames(struct.pack("<BQ", 6, 0))


def request(http: HTTPConnection, method: str, path: str) -> dict[str, Any]:
    """Return the JSON of a response."""
    http.request(method, SERVICE + path)
    return dict(json.load(http.getresponse()))


def connect(http: HTTPConnection, user: int) -> socket.socket:
    """Return a connection that has asked for a session."""
    ticket = request(http, "POST", f"/tickets?subject={user}")["ticket"]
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
    """Answer whatever has arrived."""
    for key, _ in selector.select(timeout_seconds):
        if not key.data.recv(4096):
            sys.exit("the server has closed a connection")
        key.data.sendall(RECEIVED)


def usage(process: int) -> tuple[float, float]:
    """Return a process's resident MiB, and its processor seconds."""
    fields = Path(f"/proc/{process}/stat").read_text().rsplit(")", 1)[1].split()
    seconds = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return int(fields[21]) * resource.getpagesize() / 2**20, seconds


def measure(process: int, http: HTTPConnection, sessions: int) -> None:
    """Open the sessions, and print what they cost."""
    selector, (empty, _) = selectors.DefaultSelector(), usage(process)
    for user in range(sessions):
        connection = connect(http, user)
        selector.register(connection, selectors.EVENT_READ, connection)
        if user % GROUP == 0:
            answer(selector, 0)
    while request(http, "GET", "/service")["sessions"] < sessions:
        answer(selector, 0.1)
    (_, before), end = usage(process), time.monotonic() + IDLE_SECONDS
    while time.monotonic() < end:
        answer(selector, 0.1)
    (full, after), still_open = usage(process), request(http, "GET", "/service")["sessions"]
    share = 100 * (after - before) / IDLE_SECONDS
    print(f"{still_open} sessions: {full:.0f} MiB ({empty:.0f} MiB without), {share:.1f} % of a core")


def main() -> None:
    """Start a server, and measure it."""
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    sessions = int(sys.argv[2]) if sys.argv[2:] else 10_000
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "config.json")
        config.write_text(json.dumps({"server": {"limits": {"connections": sessions + 100}}}))
        flags = ["--bind", f"127.0.0.1:{port}", "--data", f"{directory}/data", "--config", str(config)]
        with subprocess.Popen([sys.argv[1], *flags]) as server:
            try:
                time.sleep(2)
                measure(server.pid, HTTPConnection("127.0.0.1", port), sessions)
            finally:
                server.kill()


main()
