"""Three servers of 63fbeac on NATS that were killed. Their replicas have no term, and no `declaration.json`.

`orders` has the consistency `quorum`, three stages and a dead letter, which only the first server has.
`clicks` has the consistency `async`. The last server had missed the last event of each, and the pipeline
`late` with its event.
"""

import json
from pathlib import Path

from replicas import NODES, Flags, await_voters, running
from responses import Responses
from server import API, Programs, Server

EVENTS = {"orders": 7, "clicks": 3, "late": 1}
ARCHIVED = "*/data/orders/files/archive/*.ndjson"


def read(server: Server, seen: Responses) -> None:
    """Read the definitions and the events."""
    for name, count in EVENTS.items():
        pipeline = server.get_when(f"{API}/{name}", lambda it: it["next"] >= count)  # noqa: B023
        seen.keep(f"the definition of {name}", pipeline["definition"])
        seen.note(server, f"GET /{name}/events")


def resume(server: Server, directory: Path, seen: Responses) -> None:
    """Repeat a request, and let the stages handle one more event."""
    seen.note(server, "POST /orders/events", '{"quantity": 2, "price": 6}', key="missed")
    seen.note(server, "POST /orders/events?until=archive", '{"quantity": 9, "price": 9}', key="new")
    server.await_events("orders", EVENTS["orders"] + 1)
    seen.note(server, "GET /orders/events?bare=true&after=archive")
    seen.note_dead(server, "orders")
    lines = (line for file in directory.glob(ARCHIVED) for line in file.read_text().splitlines())
    seen.keep("what the leaders have archived", sorted(json.loads(line)["sequence"] for line in lines))


def observe(programs: Programs, directory: Path, seen: Responses, flags: Flags) -> None:
    """Read the data on each server, and resume work."""
    with running(programs.serve, directory, flags) as servers:
        first = servers[NODES[0]]
        await_voters(first, len(EVENTS))
        for server in servers.values():
            read(server, seen)
        resume(first, directory, seen)
