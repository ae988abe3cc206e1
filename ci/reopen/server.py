"""Runs the servers of the programs under test on free ports of the loopback interface."""

import hashlib
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/python"))
# The other modules import it from here, because only this one extends the path.
import testkit as testkit  # noqa: PLC0414

ROOT = Path(__file__).resolve().parents[2]
API = "/api/v1/disruptor"
# A release finishes writing its data within this time, so timers and leases end while the data is at rest.
SOON_SECONDS = 20
# The token of the mailroom's backend.
TOKEN = "only-for-these-checks"  # noqa: S105
# A recovery or an election is under way.
TRANSIENT_STATUSES = {HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT}


def poll(
    send: Callable[[], testkit.Response], is_final: Callable[[testkit.Response], object]
) -> testkit.Response:
    """Repeat a request until its response is final, and return that response."""
    last: testkit.Response

    def attempt() -> testkit.Response | None:
        nonlocal last
        last = send()
        return last if is_final(last) else None

    return testkit.until(lambda: f"the response is as expected: {last}", attempt, pause_seconds=0.05)


class Server(testkit.Server):
    """A server whose responses are kept as text. A lost connection is a failure, so it isn't retried."""

    def call(
        self, method: str, path: str, body: str | None = None, key: str | None = None, ticket: str = ""
    ) -> str:
        """Send a request, with `key` as its idempotency key, and return the body of its response."""
        data, headers = None if body is None else body.encode(), {"Idempotency-Key": key} if key else {}
        if ticket:
            headers["Authorization"] = f"Bearer {ticket}"
        response = poll(
            lambda: self.request(method, path, data, headers),
            lambda it: it.status not in TRANSIENT_STATUSES or "service_failed" in it.text,
        )
        return response.check().text

    def get_when(self, path: str, condition: Callable[[Any], object]) -> Any:  # noqa: ANN401
        """Poll a route until its response meets the condition, and return that response."""
        return poll(
            lambda: self.request("GET", path), lambda it: it.status == HTTPStatus.OK and condition(it.json())
        ).json()

    def await_output(self, end: str) -> list[str]:
        """Wait until the standard output ends with this text, and return its lines."""
        testkit.until(f"the server prints {end!r}", lambda: self.output().endswith(end))
        return self.output().splitlines()

    def await_events(self, pipeline: str, count: int) -> None:
        """Wait until a pipeline has this many events, and its stages have handled them."""
        self.get_when(
            f"{API}/{pipeline}",
            lambda it: it["next"] >= count and all(stage["lag"] == 0 for stage in it["status"]["stages"]),
        )


@dataclass
class Programs:
    """The binaries of one version."""

    disruptor: Path
    warehouse: Path
    mailroom: Path
    store: Path

    def run(self, directory: Path, *arguments: str) -> None:
        """Run a command of `disruptor`, which must succeed."""
        command = [str(self.disruptor), *arguments]
        ran = subprocess.run(command, cwd=directory, env={}, capture_output=True, text=True, check=False)
        if ran.returncode != 0:
            message = f"`disruptor {' '.join(arguments)}` fails: {ran.stdout}{ran.stderr}"
            raise AssertionError(message)

    def serve(self, directory: Path, *more: str) -> Server:
        """Return `disruptor serve`, to run in `directory` with its data in `data` there."""
        return Server([self.disruptor, "serve", *more], cwd=directory, env={}, stop_signal=signal.SIGTERM)

    def serve_warehouse(self, directory: Path, *more: str) -> Server:
        """Return the warehouse, like `serve`."""
        return Server([self.warehouse, *more], cwd=directory, env={}, stop_signal=signal.SIGTERM)

    def serve_shop(self, directory: Path) -> Server:
        """Return the shop, like `serve`."""
        return Server([self.store], cwd=directory, env={}, stop_signal=signal.SIGTERM)

    def serve_mailroom(self, directory: Path, *more: str, edition: str = "second") -> Server:
        """Return an edition of the mailroom, like `serve`. It requires `TOKEN`."""
        token = {"name": "backend", "role": "admin", "sha256": hashlib.sha256(TOKEN.encode()).hexdigest()}
        settings = {"tokens": [token], "limits": {"read_timeout": "10 min"}}
        cluster = {"cluster": {"secrets": ["the secret of this cluster"]}} if more else {}
        return Server(
            [self.mailroom, *more],
            cwd=directory,
            env={"EDITION": edition},
            stop_signal=signal.SIGTERM,
            config={"server": settings | cluster},
            token=TOKEN,
        )


def files_with(text: str, directory: Path, pattern: str) -> list[Path]:
    """Return the files that match a pattern, and contain this text."""
    return [path for path in directory.glob(pattern) if text.encode() in path.read_bytes()]
