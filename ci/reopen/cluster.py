"""Three warehouses on NATS that were killed, with the data of `service` and `groups`.

The last server had missed the calls after the snapshot, the last event of `accounts`, and the pipeline `late`
with its event. The file `last-call` has the last call's sequence. Some archives also have the store of their
nats-server, which nothing reads.
"""

from pathlib import Path

import groups
import service
from replicas import NODES, Flags, await_voters, running
from responses import Responses
from server import API, Programs, testkit

ALL_EVENTS = groups.KEYS * groups.EVENTS_PER_KEY + 2


def observe(programs: Programs, directory: Path, seen: Responses, flags: Flags) -> None:
    """Read the data on each server, and resume work."""
    last_call = int((directory / "last-call").read_text())
    with running(programs.serve_warehouse, directory, flags) as servers:
        last = servers[NODES[-1]]
        await_voters(last, 3)
        for server in servers.values():
            server.get_when(groups.ACCOUNTS, lambda it: it["next"] == ALL_EVENTS)
            server.get_when(service.WAREHOUSE, lambda it: it["next"] > last_call)
            server.get_when(f"{API}/late", lambda it: it["next"] == 1)
            late = server.call("GET", f"{API}/late/events?bare=true")
            testkit.require(late.split() == ["1"], f"the pipeline `late` has {late}")
            groups.read(server, seen)
            service.read(server, seen)
        groups.resume(last, seen)
        service.resume(last, seen)
