"""Starts programs on loopback, and sends them requests. All Python tests and benchmarks share this module.

A script that users run directly appends this directory to `sys.path`. Test runners put it in PYTHONPATH.
"""

import atexit
import json
import os
import random
import re
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, closing, nullcontext
from dataclasses import KW_ONLY, dataclass, field
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Self, TypeVar

T = TypeVar("T")

HOST = "127.0.0.1"
PATIENCE_SECONDS = 180
NETWORK_ERRORS = (OSError, HTTPException)

# The same blocks as in tests/kit/src/ports.rs, which explains them.
FIRST_PORT = 10_000
BLOCKS = 200
BLOCK_PORTS = 100


def _is_free(port: int) -> bool:
    tables = [Path("/proc/net", protocol) for protocol in ("tcp", "tcp6", "udp", "udp6")]
    sockets = [line for table in tables if table.exists() for line in table.read_text().splitlines()]
    return not any(line.split()[1].endswith(f":{port:04X}") for line in sockets)


def _own_ports() -> Generator[int, None, None]:
    with ExitStack() as claims:
        for block in random.SystemRandom().sample(range(BLOCKS), BLOCKS):
            first = FIRST_PORT + block * BLOCK_PORTS
            try:
                claims.enter_context(socket.create_server((HOST, first)))
            except OSError:
                continue
            yield from filter(_is_free, range(first + 1, first + BLOCK_PORTS))
        message = f"tests have taken all {BLOCKS} blocks of ports from {FIRST_PORT} on, or loopback is down"
        raise AssertionError(message)


_ports = _own_ports()
_ports_lock = threading.Lock()
atexit.register(_ports.close)


def free_port() -> int:
    """Return a port that is free for TCP and UDP. No test gets it again while this process runs."""
    with _ports_lock:
        return next(_ports)


def require(is_true: object, failure: str) -> None:
    """Fail unless a condition holds."""
    if not is_true:
        raise AssertionError(failure)


def until(what: str | Callable[[], str], condition: Callable[[], T | None], pause_seconds: float = 0.02) -> T:
    """Poll until the condition returns a true value, and return that value."""
    # Only the pauses count, so a stalled machine doesn't use up the limit.
    for _ in range(round(PATIENCE_SECONDS / pause_seconds)):
        if result := condition():
            return result
        time.sleep(pause_seconds)
    message = f"gave up waiting until {what() if callable(what) else what}"
    raise AssertionError(message)


@dataclass(eq=False)
class Process:
    """A program that runs during a `with` block, and can be restarted. Its output accumulates in files."""

    command: Sequence[object]
    _: KW_ONLY
    # A program with its own working directory keeps its data there. Otherwise the data is temporary.
    cwd: Path | None = None
    env: Mapping[str, str] | None = None
    stop_signal: signal.Signals = signal.SIGKILL

    def __enter__(self) -> Self:
        """Start the program, and wait until it is ready."""
        self._scratch = tempfile.TemporaryDirectory()
        self.scratch = Path(self._scratch.name)
        # A relative path keeps the directory's name out of the data, so that the data can be moved.
        self.data = Path("data") if self.cwd else self.scratch / "data"
        self.start()
        try:
            self.await_ready()
        except BaseException as error:
            self.__exit__(type(error), error, None)
            raise
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        """Stop the program. An error gets the end of the program's log as a note."""
        if error:
            error.add_note(self.describe())
        self.stop(self.stop_signal)
        self._scratch.cleanup()

    def options(self) -> list[object]:
        """Return the arguments that follow the command."""
        return []

    def start(self) -> None:
        """Start the program, without waiting for it."""
        words = [str(word) for word in (*self.command, *self.options())]
        with (self.scratch / "stdout").open("a") as out, (self.scratch / "stderr").open("a") as err:
            self._old_log_length = len(self.output("stderr"))
            self.child = subprocess.Popen(
                words, cwd=self.cwd, env=self.env, stdin=subprocess.DEVNULL, stdout=out, stderr=err
            )

    def await_ready(self) -> None:
        """Wait until the program accepts connections, if it is a server."""

    def await_log(self, pattern: str) -> re.Match[str]:
        """Wait until the current run has written this pattern to standard error."""

        def find() -> re.Match[str] | None:
            if self.child.poll() is not None:
                raise AssertionError(self.describe())
            return re.search(pattern, self.output("stderr")[self._old_log_length :])

        # The pause is short, because ci/idle.py measures the time to start.
        return until(lambda: f"the log has `{pattern}`: {self.describe()}", find, pause_seconds=0.005)

    def stop(self, how: signal.Signals) -> None:
        """Send a signal, and wait for the process to end."""
        self.child.send_signal(how)
        self.child.wait()

    def kill(self) -> None:
        """End the process without letting it save anything."""
        self.stop(signal.SIGKILL)

    def output(self, name: str = "stdout") -> str:
        """Return what all runs of the program have written."""
        return (self.scratch / name).read_text(errors="replace")

    def describe(self) -> str:
        """Return whether the program runs, and the end of its log."""
        state = "is running" if self.child.poll() is None else f"has exited with {self.child.returncode}"
        return f"`{' '.join(map(str, self.command))}` {state}. Its log:\n{self.output('stderr')[-4000:]}"

    def status(self, key: str) -> int:
        """Return a number from the kernel's status of the process. Sizes are in KiB."""
        return int(Path(f"/proc/{self.child.pid}/status").read_text().partition(f"\n{key}:")[2].split()[0])

    def processor_seconds(self) -> float:
        """Return the processor time that the process has used."""
        fields = Path(f"/proc/{self.child.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@dataclass
class Response:
    """The response to a request."""

    request: str
    status: int
    text: str

    def __str__(self) -> str:
        """Describe the request and its outcome."""
        return f"{self.request}: status {self.status}: {self.text}"

    def check(self) -> Self:
        """Fail unless the request has succeeded."""
        if self.status >= HTTPStatus.MULTIPLE_CHOICES:
            raise AssertionError(self)
        return self

    def json(self) -> Any:  # noqa: ANN401
        """Return the value of a successful response."""
        return json.loads(self.check().text or "null")


@dataclass(eq=False, kw_only=True)
class Server(Process):
    """`disruptor serve` or a service's program, of any release."""

    # With 0, each run gets another port. Clients that outlive a restart need a `free_port`.
    bind_port: int = 0
    config: Mapping[str, object] | None = None
    token: str = ""
    port: int = field(init=False)
    url: str = field(init=False)

    def options(self) -> list[object]:
        """Write the configuration, and name it together with the address and the data."""
        options: list[object] = ["--bind", f"{HOST}:{self.bind_port}", "--data", self.data]
        if self.config:
            (self.scratch / "config.json").write_text(json.dumps(self.config))
            options += ["--config", self.scratch / "config.json"]
        return options

    def await_ready(self) -> None:
        """Wait until it listens, and find its `port` and `url`."""
        self.port = int(self.await_log(rf"listening on \S*{re.escape(HOST)}:(\d+)\D")[1])
        self.url = f"http://{HOST}:{self.port}"

    def connect(self) -> HTTPConnection:
        """Return a connection for several requests."""
        return HTTPConnection(HOST, self.port, timeout=PATIENCE_SECONDS)

    def request(
        self,
        method: str,
        path: str,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        connection: HTTPConnection | None = None,
    ) -> Response:
        """Send a request once. A body of bytes is sent as it is, and any other as JSON."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        token = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        with nullcontext(connection) if connection else closing(self.connect()) as http:
            http.request(method, path, data, {"Content-Type": "application/json", **token, **(headers or {})})
            response = http.getresponse()
            return Response(f"{method} {path}", response.status, response.read().decode())


@dataclass(eq=False, kw_only=True)
class RestartableServer(Server):
    """A server for tests that kill servers. It keeps its port, and requests can be retried."""

    bind_port: int = field(default_factory=free_port)

    def attempt(self, method: str, path: str, body: object = None, key: str = "") -> list[Any]:
        """Return a list with the response's value, or an empty list if a retry may succeed."""
        try:
            response = self.request(method, path, body, {"Idempotency-Key": key} if key else {})
        except NETWORK_ERRORS:
            return []
        return [] if response.status >= HTTPStatus.INTERNAL_SERVER_ERROR else [response.json()]

    def call(self, method: str, path: str, body: object = None) -> Any:  # noqa: ANN401
        """Retry a request until it succeeds, and return the response's value."""
        return until(f"{method} {path} succeeds", lambda: self.attempt(method, path, body))[0]
