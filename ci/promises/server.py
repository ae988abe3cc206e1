"""Runs the program's server on a free port of the loopback interface."""

import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

TIMEOUT_SECONDS = 120


class BrokenPromiseError(Exception):
    """The binary behaves differently from the release."""


@dataclass
class Server:
    """A running server."""

    port: int

    def call(self, method: str, path: str, body: str | None = None, key: str | None = None) -> str:
        """Send a request, with `key` as its idempotency key, and return the body of its response."""
        headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            text = response.read().decode()
        if response.status // 100 != 2:  # noqa: PLR2004
            message = f"{method} {path}: status {response.status}: {text}"
            raise BrokenPromiseError(message)
        return text


@contextmanager
def serve(program: Path, directory: Path, *more: str) -> Iterator[Server]:
    """Run a server in `directory`, with its data in `data` there."""
    log = directory / "log"
    with log.open("w") as errors:
        command = [str(program), "serve", "--bind", "127.0.0.1:0", "--data", "data", *more]
        process = subprocess.Popen(command, cwd=directory, stderr=errors, env={})
    try:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not (address := re.search(r"listening on \S*127\.0\.0\.1:(\d+)\D", log.read_text())):
            if process.poll() is not None or time.monotonic() > deadline:
                message = f"`disruptor serve` doesn't start: {log.read_text()}"
                raise BrokenPromiseError(message)
            time.sleep(0.05)
        yield Server(int(address[1]))
    finally:
        process.terminate()
        process.wait()
