"""Real servers on loopback, for the tests that `ci/clients` and `ci/sessions` run."""

import http.client
import json
import os
import random
import socket
import subprocess
import tempfile
import time
import unittest
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

# The directory with the manual's programs, which that script has extracted and compiled.
PROGRAMS = Path(os.environ["CLIENTS"])
ORDERS = "/api/v1/disruptor/orders"
# A wait fails after this many polls, so a stalled machine doesn't use up the limit.
MAX_POLLS = 6000
POLL_SECONDS = 0.02
NETWORK_ERRORS = (OSError, http.client.HTTPException)

# The kernel assigns only higher ports to connections, so these ports stay free while a server is down.
_ports = iter(random.SystemRandom().sample(range(10_000, 30_000), 1000))


def free_port() -> int:
    """Return a port that is free for TCP and UDP."""
    while True:
        port = next(_ports)
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
            except OSError:
                continue
        return port


def until(what: str, condition: Callable[[], T | None]) -> T:
    """Poll until the condition returns a true value, and return that value."""
    for _ in range(MAX_POLLS):
        if result := condition():
            return result
        time.sleep(POLL_SECONDS)
    message = f"gave up waiting until {what}"
    raise AssertionError(message)


class Process:
    """A program that a test can kill and restart. Its output accumulates in two files."""

    def __init__(self, test: unittest.TestCase, command: Callable[[Path], Sequence[object]]) -> None:
        """Start the command, which gets a temporary directory. The test's cleanup kills the process."""
        self.directory = Path(test.enterContext(tempfile.TemporaryDirectory()))
        self.command = [str(word) for word in command(self.directory)]
        self.start()
        test.addCleanup(self.kill)

    def start(self) -> None:
        """Start the program again."""
        with (self.directory / "stdout").open("a") as out, (self.directory / "stderr").open("a") as err:
            self.child = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=out, stderr=err)

    def kill(self) -> None:
        """Send SIGKILL, and wait for the process to end."""
        self.child.kill()
        self.child.wait()

    def output(self, name: str = "stdout") -> str:
        """Return what all runs of the program have written."""
        return (self.directory / name).read_text()


class Server(Process):
    """A `disruptor serve` process, which keeps its port and its data through restarts."""

    def __init__(
        self, test: unittest.TestCase, *options: str, program: Sequence[str] = (), token: str = ""
    ) -> None:
        """Start a server, or a service's program, and wait until it responds."""
        self.port, self.token = free_port(), token
        self.url = f"http://127.0.0.1:{self.port}"
        serve = [
            *(program or [os.environ["DISRUPTOR"], "serve"]),
            "--bind",
            f"127.0.0.1:{self.port}",
            *options,
        ]
        super().__init__(test, lambda directory: [*serve, "--data", directory / "data"])
        self.call("GET", "/api/v1/version")

    def attempt(self, method: str, path: str, body: object = None, key: str = "") -> list[Any]:
        """Return a list with the response, or an empty list if a retry may succeed."""
        headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
        headers |= {"Authorization": f"Bearer {self.token}"} if self.token else {}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, headers, method=method)  # noqa: S310
        try:
            with urllib.request.urlopen(request, timeout=60) as response:  # noqa: S310
                return [json.loads(response.read() or "null")]
        except urllib.error.HTTPError as error:
            with error:
                if error.code >= http.HTTPStatus.INTERNAL_SERVER_ERROR:
                    return []
                message = f"{method} {path}: {error.read().decode()}"
            raise AssertionError(message) from None
        except NETWORK_ERRORS:
            return []

    def call(self, method: str, path: str, body: object = None) -> Any:  # noqa: ANN401
        """Retry a request until it succeeds, and return the response."""
        return until(f"{method} {path} succeeds", lambda: self.attempt(method, path, body))[0]


def start_cluster(test: unittest.TestCase, *more: str) -> dict[str, Server]:
    """Start a nats-server and three servers, and return the servers by name."""
    nats, gossip = free_port(), {name: f"127.0.0.1:{free_port()}" for name in "abc"}
    program = [os.environ["NATS_SERVER"], "--addr", "127.0.0.1", "--port", nats, "--jetstream"]
    carrier = Process(test, lambda directory: [*program, "--store_dir", directory / "data"])
    until("the nats-server is ready", lambda: "Server is ready" in carrier.output("stderr"))
    options = ["--cluster", f"--nats=nats://127.0.0.1:{nats}", *(f"--seed={it}" for it in gossip.values())]
    return {
        name: Server(test, *options, *more, f"--node={name}", f"--cluster-bind={address}")
        for name, address in gossip.items()
    }
