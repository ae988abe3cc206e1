#!/usr/bin/env python3
"""Measures what idle pipelines cost: `python3 ci/idle.py target/release/disruptor [--pipelines 10000]`.

The script creates the pipelines in one burst, each with a filter. It then measures the server while they are
idle, when they all get an event, and after a restart. It exits with 1 if a figure misses its target.
It needs Linux, and starts the server with the usual soft limit of 1,024 open files.
"""

import argparse
import resource
import signal
import statistics
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/python"))
import testkit

PIPELINES = "/api/v1/disruptor"
IDLE_SECONDS = 10
CLIENTS = 32
LATENCY_SAMPLES = 25


class Server(testkit.Server):
    """A server to which each thread keeps a connection, so that no measurement includes connecting."""

    def await_ready(self) -> None:
        """Wait for the first response."""
        super().await_ready()
        self.reconnect()

    def call(self, method: str, path: str, body: object = None) -> testkit.Response:
        """Send a request on this thread's connection. It must succeed."""
        if not hasattr(self.local, "connection"):
            self.local.connection = self.connect()
        return self.request(method, path, body, connection=self.local.connection).check()

    def publish(self, number: int) -> float:
        """Publish an event, and return the milliseconds until its acknowledgement."""
        began = time.monotonic()
        self.call("POST", f"{PIPELINES}/tenant-{number}/events", {"amount": 1})
        return (time.monotonic() - began) * 1e3

    def reconnect(self) -> None:
        """Open a new connection, because the server closes unused connections."""
        self.local = threading.local()
        self.call("GET", "/health")

    def files(self) -> int:
        """Return the number of open files."""
        return len(list(Path(f"/proc/{self.child.pid}/fd").iterdir()))


class Report:
    """Prints figures, and remembers whether all of them have met their targets."""

    def __init__(self) -> None:
        """Start without a missed target."""
        self.has_passed = True

    def show(self, name: str, value: float, target: float | None = None) -> None:
        """Print a figure, and compare it with its maximum."""
        is_met = target is None or value <= target
        self.has_passed &= is_met
        note = "" if target is None else f"  (at most {target:g}{'' if is_met else ': MISSED'})"
        print(f"{name:<58}{round(value, 2):>10g}{note}", flush=True)


def burst(report: Report, server: Server, name: str, count: int, request: Callable[[int], object]) -> None:
    """Send one request for each pipeline, from several clients at once."""
    began, threads = time.monotonic(), 0
    with ThreadPoolExecutor(CLIENTS) as clients:
        for number, _ in enumerate(clients.map(request, range(count))):
            if number % 50 == 0:
                threads = max(threads, server.status("Threads"))
    report.show(f"{name}: seconds", time.monotonic() - began)
    report.show(f"{name}: peak threads", threads)
    report.show(f"{name}: peak MiB since the start", server.status("VmHWM") / 1024)


def measure_idle(report: Report, server: Server, name: str, count: int) -> None:
    """Let the pipelines go idle, and show what the server still uses."""
    time.sleep(IDLE_SECONDS)
    report.show(f"{name}: MiB", server.status("VmRSS") / 1024, 200 * max(count / 1000, 1))
    report.show(f"{name}: threads", server.status("Threads"), 100)
    report.show(f"{name}: open files", server.files(), count + 100)
    server.reconnect()


def check_handled(server: Server, events: int) -> None:
    """Wait until the filters have handled all events. Fail if the pipelines have other events."""

    def count() -> tuple[int, int]:
        statuses = server.call("GET", PIPELINES).json()
        return sum(it["events"] for it in statuses), sum(it["stages"][0]["position"] for it in statuses)

    testkit.until(
        lambda: f"the {events} acknowledged events are stored and handled: the counts are {count()}",
        lambda: count() == (events, events),
        pause_seconds=0.2,
    )


def measure(program: str, count: int) -> bool:
    """Run all measurements, and return whether they have met their targets."""
    report = Report()
    with Server([program, "serve"]) as server:

        def create(number: int) -> None:
            definition = {"name": f"tenant-{number}", "stages": {"check": {"filter": ".amount > 0"}}}
            server.call("POST", PIPELINES, definition)

        burst(report, server, f"creating {count} pipelines", count, create)
        burst(report, server, "an event for each", count, server.publish)
        measure_idle(report, server, "idle", count)
        before = server.processor_seconds()
        time.sleep(IDLE_SECONDS)
        report.show("idle: percent of a core", (server.processor_seconds() - before) / IDLE_SECONDS * 100)
        blocks = sum(path.lstat().st_blocks for path in server.data.rglob("*"))
        report.show("idle: KiB on disk for each pipeline", blocks / 2 / count)

        server.reconnect()
        pairs = [(server.publish(it), server.publish(it)) for it in range(min(count, LATENCY_SAMPLES))]
        first, usual = (statistics.median(times) for times in zip(*pairs, strict=True))
        report.show("acknowledgement by an active pipeline: median ms", usual)
        report.show("acknowledgement by an idle pipeline: median ms", first, round(usual + 10, 2))
        report.show("acknowledgement by an idle pipeline: maximum ms", max(it for it, _ in pairs))

        events = count + 2 * len(pairs)
        for how in signal.SIGKILL, signal.SIGTERM:
            began = time.monotonic()
            server.stop(how)
            report.show(f"{how.name}: seconds to stop", time.monotonic() - began)
            began = time.monotonic()
            server.start()
            server.await_ready()
            report.show("restart: seconds to the first response", time.monotonic() - began, 1)
            report.show("restart: ms for an event to the last pipeline", server.publish(count - 1))
            server.call("GET", PIPELINES)
            report.show("restart: seconds until all pipelines are listed", time.monotonic() - began)
            events += 1
        measure_idle(report, server, "idle after the restart", count)
        burst(report, server, "an event for each", count, server.publish)
        server.reconnect()
        check_handled(server, events + count)
    return report.has_passed


def main() -> None:
    """Measure the program that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the path of `disruptor`")
    parser.add_argument("--pipelines", type=int, default=1000)
    arguments = parser.parse_args()
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(1024, hard), hard))
    sys.exit(not measure(arguments.program, arguments.pipelines))


if __name__ == "__main__":
    main()
