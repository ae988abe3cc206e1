#!/usr/bin/env python3
"""Measures what idle pipelines cost: `python3 ci/idle.py target/release/disruptor [--pipelines 10000]`.

The script creates the pipelines in one burst, each with a filter. It then measures the server while they are
idle, when they all get an event, and after a restart. It exits with 1 if a figure misses its target.
It needs Linux, and starts the server with the usual soft limit of 1,024 open files.
"""

import argparse
import http.client
import json
import os
import resource
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from pathlib import Path

PIPELINES = "/api/v1/disruptor"
IDLE_SECONDS = 10
CLIENTS = 32
LATENCY_SAMPLES = 25


class Server:
    """A `disruptor serve` on a free loopback port."""

    def __init__(self, program: str, data: Path) -> None:
        """Start the server, and wait for its first response."""
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self.port: int = probe.getsockname()[1]
        self.local = threading.local()
        began = time.monotonic()
        command = [program, "serve", "--bind", f"127.0.0.1:{self.port}", "--data", str(data)]
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        while not self.answers():
            if self.process.poll() is not None:
                sys.exit("the server has exited")
            time.sleep(0.005)
        self.start_seconds = time.monotonic() - began

    def answers(self) -> bool:
        """Return whether the server responds."""
        try:
            self.call("GET", "/health")
        except OSError:
            del self.local.connection
            return False
        return True

    def call(self, method: str, path: str, body: object = None) -> bytes:
        """Send a request on this thread's connection. Exit unless the request succeeds."""
        if not hasattr(self.local, "connection"):
            self.local.connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=300)
        connection = self.local.connection
        data = None if body is None else json.dumps(body).encode()
        connection.request(method, path, data, {"Content-Type": "application/json"})
        response = connection.getresponse()
        text: bytes = response.read()
        if response.status >= HTTPStatus.BAD_REQUEST:
            sys.exit(f"{method} {path}: {response.status} {text.decode()}")
        return text

    def publish(self, number: int) -> float:
        """Publish an event, and return the milliseconds until its acknowledgement."""
        began = time.monotonic()
        self.call("POST", f"{PIPELINES}/tenant-{number}/events", {"amount": 1})
        return (time.monotonic() - began) * 1e3

    def reconnect(self) -> None:
        """Open a new connection, because the server closes unused connections."""
        self.local = threading.local()
        self.call("GET", "/health")

    def status(self, key: str) -> int:
        """Return a number from the status file of the process."""
        lines = Path(f"/proc/{self.process.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(f"{key}:"))

    def cpu_seconds(self) -> float:
        """Return the CPU time that the server has used."""
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def files(self) -> int:
        """Return the number of open files."""
        return len(list(Path(f"/proc/{self.process.pid}/fd").iterdir()))

    def stop(self, how: signal.Signals) -> float:
        """Stop the server, and return how many seconds that took."""
        began = time.monotonic()
        self.process.send_signal(how)
        self.process.wait()
        return time.monotonic() - began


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
    """Wait until the filters have handled all events. Exit if the pipelines have other events."""
    deadline = time.monotonic() + 60
    while True:
        statuses = json.loads(server.call("GET", PIPELINES))
        found = sum(it["events"] for it in statuses), sum(it["stages"][0]["position"] for it in statuses)
        if found == (events, events):
            return
        if time.monotonic() > deadline:
            sys.exit(f"{events} events were acknowledged, {found[0]} are stored and {found[1]} handled")
        time.sleep(0.2)


def measure(program: str, data: Path, count: int) -> bool:
    """Run all measurements, and return whether they have met their targets."""
    report, server = Report(), Server(program, data)
    try:

        def create(number: int) -> None:
            definition = {"name": f"tenant-{number}", "stages": {"check": {"filter": ".amount > 0"}}}
            server.call("POST", PIPELINES, definition)

        burst(report, server, f"creating {count} pipelines", count, create)
        burst(report, server, "an event for each", count, server.publish)
        measure_idle(report, server, "idle", count)
        before = server.cpu_seconds()
        time.sleep(IDLE_SECONDS)
        report.show("idle: percent of a core", (server.cpu_seconds() - before) / IDLE_SECONDS * 100)
        blocks = sum(path.lstat().st_blocks for path in data.rglob("*"))
        report.show("idle: KiB on disk for each pipeline", blocks / 2 / count)

        server.reconnect()
        pairs = [(server.publish(it), server.publish(it)) for it in range(min(count, LATENCY_SAMPLES))]
        first, usual = (statistics.median(times) for times in zip(*pairs, strict=True))
        report.show("acknowledgement by an active pipeline: median ms", usual)
        report.show("acknowledgement by an idle pipeline: median ms", first, round(usual + 10, 2))
        report.show("acknowledgement by an idle pipeline: maximum ms", max(it for it, _ in pairs))

        events = count + 2 * len(pairs)
        for how in signal.SIGKILL, signal.SIGTERM:
            report.show(f"{how.name}: seconds to stop", server.stop(how))
            began, server = time.monotonic(), Server(program, data)
            report.show("restart: seconds to the first response", server.start_seconds, 1)
            report.show("restart: ms for an event to the last pipeline", server.publish(count - 1))
            server.call("GET", PIPELINES)
            report.show("restart: seconds until all pipelines are listed", time.monotonic() - began)
            events += 1
        measure_idle(report, server, "idle after the restart", count)
        burst(report, server, "an event for each", count, server.publish)
        server.reconnect()
        check_handled(server, events + count)
    finally:
        server.stop(signal.SIGKILL)
    return report.has_passed


def main() -> None:
    """Measure the program that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the path of `disruptor`")
    parser.add_argument("--pipelines", type=int, default=1000)
    arguments = parser.parse_args()
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(1024, hard), hard))
    with tempfile.TemporaryDirectory() as scratch:
        sys.exit(not measure(arguments.program, Path(scratch) / "data", arguments.pipelines))


if __name__ == "__main__":
    main()
