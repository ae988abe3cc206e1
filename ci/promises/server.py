"""Runs the servers of the programs under test on free ports of the loopback interface."""

import json
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

API = "/api/v1/disruptor"
TIMEOUT_SECONDS = 120
# A release finishes writing its data within this time, so timers and leases end while the data is at rest.
SOON_SECONDS = 20
# A recovery or an election is under way.
TRANSIENT_STATUSES = {HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT}


class BrokenPromiseError(Exception):
    """The binary behaves differently from the release."""


def until(what: Callable[[], str], condition: Callable[[], T | None]) -> T:
    """Poll until the condition returns a true value, and return that value. `what` describes a timeout."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise BrokenPromiseError(what())
        time.sleep(0.05)
    return result


@dataclass
class Server:
    """A running server."""

    process: subprocess.Popen[bytes]
    port: int
    output: Path

    def attempt(self, method: str, path: str, body: str | None, headers: dict[str, str]) -> tuple[int, str]:
        """Send a request once, and return the status and the body of its response."""
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request(method, path, body, {"Content-Type": "application/json"} | headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def call(self, method: str, path: str, body: str | None = None, key: str | None = None) -> str:
        """Send a request, with `key` as its idempotency key, and return the body of its response."""
        status, text = 0, ""

        def is_final() -> bool:
            nonlocal status, text
            status, text = self.attempt(method, path, body, {"Idempotency-Key": key} if key else {})
            return status not in TRANSIENT_STATUSES or "service_failed" in text

        def describe() -> str:
            return f"{method} {path}: status {status}: {text}"

        until(describe, is_final)
        if status >= HTTPStatus.MULTIPLE_CHOICES:
            raise BrokenPromiseError(describe())
        return text

    def get_when(self, path: str, condition: Callable[[Any], object]) -> Any:  # noqa: ANN401
        """Poll a route until its response meets the condition, and return that response."""
        text = ""

        def holds() -> bool:
            nonlocal text
            status, text = self.attempt("GET", path, None, {})
            return status == HTTPStatus.OK and bool(condition(json.loads(text)))

        until(lambda: f"GET {path} doesn't reach the expected state: {text}", holds)
        return json.loads(text)

    def await_events(self, pipeline: str, count: int) -> None:
        """Wait until a pipeline has this many events, and its stages have handled them."""
        self.get_when(
            f"{API}/{pipeline}",
            lambda it: it["next"] >= count and all(stage["lag"] == 0 for stage in it["status"]["stages"]),
        )

    def metrics(self) -> set[str]:
        """Return the names of the metrics."""
        return set(re.findall(r"^# TYPE (\S+)", self.call("GET", "/metrics"), re.MULTILINE))

    def kill(self) -> None:
        """End the server without letting it save anything."""
        self.process.kill()
        self.process.wait()


@contextmanager
def listening(command: list[str], directory: Path, announcement: str) -> Iterator[Server]:
    """Run a command in `directory`. `announcement` is the pattern that precedes the address in its log."""
    log, output = directory / "stderr", directory / "stdout"
    with log.open("w") as errors, output.open("w") as printed:
        process = subprocess.Popen(command, cwd=directory, stdout=printed, stderr=errors, env={})

    def describe() -> str:
        return f"`{Path(command[0]).name}` doesn't start: {log.read_text()}"

    def address() -> re.Match[str] | None:
        if process.poll() is not None:
            raise BrokenPromiseError(describe())
        return re.search(rf"{announcement}127\.0\.0\.1:(\d+)\D", log.read_text())

    try:
        yield Server(process, int(until(describe, address)[1]), output)
    finally:
        process.terminate()
        process.wait()


@dataclass
class Programs:
    """The binaries of one version, and a nats-server."""

    disruptor: Path
    warehouse: Path
    nats: Path

    def run(self, directory: Path, *arguments: str) -> None:
        """Run a command of `disruptor`, which must succeed."""
        command = [str(self.disruptor), *arguments]
        ran = subprocess.run(command, cwd=directory, env={}, capture_output=True, text=True, check=False)
        if ran.returncode != 0:
            message = f"`disruptor {' '.join(arguments)}` fails: {ran.stdout}{ran.stderr}"
            raise BrokenPromiseError(message)

    def serve(self, directory: Path, *more: str, service: bool = False) -> AbstractContextManager[Server]:
        """Run `disruptor serve` or the service in `directory`, with its data in `data` there."""
        program = [str(self.warehouse)] if service else [str(self.disruptor), "serve"]
        options = ["--bind", "127.0.0.1:0", "--data", "data", *more]
        return listening([*program, *options], directory, r"listening on \S*")

    def serve_nats(self, directory: Path) -> AbstractContextManager[Server]:
        """Run a nats-server in `directory`, with its store in `data` there."""
        options = ["--addr", "127.0.0.1", "--port", "-1", "--jetstream", "--store_dir", "data"]
        return listening([str(self.nats), *options], directory, "client connections on ")
