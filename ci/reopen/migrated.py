"""Three warehouses that `cluster migrate` had moved from NATS to Raft, with calls from before and after."""

import json
from pathlib import Path

import service
from replicas import NODES, Flags, await_voters, free_addresses, running
from responses import Responses
from server import Programs

PEERS = "data/cluster.raft/peers.json"


def observe(programs: Programs, directory: Path, seen: Responses, flags: Flags) -> None:
    """Read the state on each server, and resume work."""
    addresses = free_addresses()
    # The release has stored its peers in this form, but their ports may be taken by now.
    for name in NODES:
        (directory / name / PEERS).write_text(json.dumps(addresses))
    with running(programs.serve_warehouse, directory, flags, addresses) as servers:
        for server in servers.values():
            await_voters(server, 1)
            seen.note(server, "POST /warehouse/query?linearizable=true", "null", omit="sequence")
        first = servers[NODES[0]]
        seen.note(first, "POST /warehouse/call", service.order(service.ITEMS[0], 1), key="1-0")
        seen.note(first, "POST /warehouse/call", service.order(service.ITEMS[0], 3), key="3", omit="sequence")
