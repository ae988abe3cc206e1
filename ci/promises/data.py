"""Writes a data directory with a released program, and checks how another version reads it."""

import json
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from server import TIMEOUT_SECONDS, BrokenPromiseError, Server, serve

API = "/api/v1/disruptor"
# Inputs need absolute paths, and the directory is unpacked at a different path each time.
INPUT = "/proc/self/cwd/input"
PIPELINES: list[dict[str, Any]] = [
    {"name": "large", "size": 64, "producers": "single", "max_event": "2 MiB", "retention": "10 GiB"},
    {
        "name": "orders",
        "flow": "< journal -> check -> total -> forward -> archive >",
        "stages": {
            "check": {"filter": ".quantity > 0"},
            "total": {"map": ".total = .quantity * .price"},
            "forward": {"route": {"to": "large", "when": ".total > 100"}},
            "archive": {"file": {}},
        },
    },
    {"name": "backlog", "stages": {"odd": {"filter": ". % 2 == 1"}}},
    {"name": "log", "inputs": {"lines": {"file": {"path": f"{INPUT}/log.ndjson"}}}},
]
ORDERS = json.dumps([{"quantity": n % 7, "price": n, "note": "größer"} for n in range(40)])
# Diagrams for humans: only their types are compared.
VOLATILE_FIELDS = {"text", "mermaid", "dot"}


def await_events(server: Server, pipeline: str, count: int) -> None:
    """Wait until a pipeline has this many events, and its stages have handled them."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        state = json.loads(server.call("GET", f"{API}/{pipeline}"))
        if state["next"] >= count and all(stage["lag"] == 0 for stage in state["status"]["stages"]):
            return
        if time.monotonic() > deadline:
            message = f"`{pipeline}` doesn't get through {count} events: {state['status']}"
            raise BrokenPromiseError(message)
        time.sleep(0.05)


def write(program: Path, archive: Path) -> None:
    """Pack a directory with events, stages, dead letters, a backlog and a file input."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "input").mkdir()
        (directory / "input/log.ndjson").write_text('{"line": 1}\n{"line": 2}\n')
        (directory / "config.json").write_text(json.dumps({"allow": {"read": [INPUT]}}))
        with serve(program, directory, "--config", "config.json") as server:
            for definition in PIPELINES:
                server.call("POST", API, json.dumps(definition))
            server.call("POST", f"{API}/orders/events?key=k&kind=order&correlation=c", ORDERS, key="first")
            server.call("POST", f"{API}/orders/events", json.dumps([{"quantity": 1, "price": {}}] * 2))
            await_events(server, "orders", 42)
            server.call("DELETE", f"{API}/orders/dead/0")
            server.call("POST", f"{API}/backlog/stop")
            server.call("POST", f"{API}/backlog/events", "[1, 2, 3]")
            await_events(server, "log", 2)
        with tarfile.open(archive, "w:gz") as packed:
            for part in ("config.json", "data", "input"):
                packed.add(directory / part, part)


def observe(program: Path, archive: Path) -> dict[str, Any]:
    """Open the directory, read all of it, resume work in it, and return the responses."""
    seen: dict[str, Any] = {}
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        with tarfile.open(archive) as packed:
            packed.extractall(directory, filter="data")
        with serve(program, directory, "--config", "config.json") as server:

            def note(method: str, path: str, body: str | None = None, key: str | None = None) -> None:
                lines = server.call(method, API + path, body, key).splitlines()
                seen[f"{len(seen):02} {method} {API}{path}"] = [json.loads(line) for line in lines]

            for pipeline in PIPELINES:
                note("GET", f"/{pipeline['name']}/events")
                note("GET", f"/{pipeline['name']}/topology")
            for path in ("/large", "/orders", "/orders/dead", "/orders/dead?done=true"):
                note("GET", path)
            note("GET", "/orders/events?after=archive")

            # Nothing is published, routed, archived or read a second time.
            note("POST", "/orders/events?key=k&kind=order&correlation=c", ORDERS, key="first")
            note("POST", "/orders/events?until=archive", '{"quantity": 9, "price": 99}')
            await_events(server, "backlog", 3)
            with (directory / "input/log.ndjson").open("a") as log:
                log.write('{"line": 3}\n')
            await_events(server, "log", 3)
            note("GET", "/large/events?bare=true")
            note("GET", "/backlog/events?bare=true&after=odd")
            note("GET", "/log/events?bare=true")
        files = sorted(directory.glob("data/orders/files/archive/*.ndjson"))
        lines = [line for file in files for line in file.read_text().splitlines()]
        seen["the files of the stage `archive`"] = [json.loads(line)["data"] for line in lines]
    return seen


def differences(location: str, before: object, now: object) -> Iterator[str]:
    """Describe where `now` lacks or contradicts what `before` has. It may have more fields."""
    if isinstance(before, dict) and isinstance(now, dict):
        for name, value in before.items():
            if name not in now:
                yield f"{location} {name}: is gone"
            elif name not in VOLATILE_FIELDS or type(value) is not type(now[name]):
                yield from differences(f"{location} {name}", value, now[name])
    elif isinstance(before, list) and isinstance(now, list):
        if len(before) != len(now):
            yield f"{location}: had {len(before)} items, and has {len(now)}"
        for index, (first, second) in enumerate(zip(before, now, strict=False)):
            yield from differences(f"{location} [{index}]", first, second)
    elif type(before) is not type(now) or before != now:
        yield f"{location}: was {json.dumps(before)}, and is {json.dumps(now)}"
