"""A data directory with events, stages, dead letters, a backlog and a file input."""

import json
from pathlib import Path
from typing import Any

from responses import Responses
from server import API, Programs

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


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory."""
    (directory / "input").mkdir()
    (directory / "input/log.ndjson").write_text('{"line": 1}\n{"line": 2}\n')
    (directory / "config.json").write_text(json.dumps({"allow": {"read": [INPUT]}}))
    with programs.serve(directory, "--config", "config.json") as server:
        for definition in PIPELINES:
            server.call("POST", API, json.dumps(definition))
        server.call("POST", f"{API}/orders/events?key=k&kind=order&correlation=c", ORDERS, key="first")
        server.call("POST", f"{API}/orders/events", json.dumps([{"quantity": 1, "price": {}}] * 2))
        server.await_events("orders", 42)
        server.call("DELETE", f"{API}/orders/dead/0")
        server.call("POST", f"{API}/backlog/stop")
        server.call("POST", f"{API}/backlog/events", "[1, 2, 3]")
        server.await_events("log", 2)


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Read all of the directory, and resume work in it."""
    # 63fbeac didn't store that stages are stopped, so its backlog must resume without a request.
    is_stopped = any(directory.glob("data/backlog/stream/consumers/_note-*"))
    with programs.serve(directory, "--config", "config.json") as server:
        for pipeline in PIPELINES:
            seen.note(server, f"GET /{pipeline['name']}/events")
            seen.note(server, f"GET /{pipeline['name']}/topology")
        for path in ("/large", "/orders", "/orders/dead", "/orders/dead?done=true"):
            seen.note(server, f"GET {path}")
        seen.note(server, "GET /orders/events?after=archive")

        # Nothing is published, routed, archived or read a second time.
        seen.note(server, "POST /orders/events?key=k&kind=order&correlation=c", ORDERS, key="first")
        seen.note(server, "POST /orders/events?until=archive", '{"quantity": 9, "price": 99}')
        if is_stopped:
            server.call("POST", f"{API}/backlog/start")
        server.await_events("backlog", 3)
        with (directory / "input/log.ndjson").open("a") as log:
            log.write('{"line": 3}\n')
        server.await_events("log", 3)
        seen.note(server, "GET /large/events?bare=true")
        seen.note(server, "GET /backlog/events?bare=true&after=odd")
        seen.note(server, "GET /log/events?bare=true")
    files = sorted(directory.glob("data/orders/files/archive/*.ndjson"))
    lines = [line for file in files for line in file.read_text().splitlines()]
    seen["the files of the stage `archive`"] = [json.loads(line)["data"] for line in lines]
