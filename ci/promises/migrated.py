"""Three warehouses that `cluster migrate` has moved from NATS to Raft, and that keep their old flags."""

import json
import shutil
from pathlib import Path

import service
from cluster import NODES, Cluster, await_voters
from responses import Responses
from server import Programs, testkit

PEERS = "data/cluster.raft/peers.json"


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory."""
    with Cluster(programs, directory) as cluster:
        servers = [cluster.start(name) for name in NODES]
        for server in servers:
            await_voters(server, 1)
        service.order_each(servers[0], 1)
        programs.run(directory, "--url", servers[0].url, "cluster", "migrate")
        service.order_each(servers[0], 2)
        for server in servers:
            await_voters(server, 1)
    # Only Raft has the data now.
    shutil.rmtree(directory / "nats")
    for name in NODES:
        peers = json.loads((directory / name / PEERS).read_text())
        testkit.require(peers == cluster.gossip, f"the server {name} has stored the peers {peers}")


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Start the servers as if they were still on NATS, and resume work."""
    with Cluster(programs, directory) as cluster:
        # The release's ports may be taken by now. `write` has checked that it stores its peers in this form.
        for name in NODES:
            (directory / name / PEERS).write_text(json.dumps(cluster.gossip))
        servers = [cluster.start(name) for name in NODES]
        for server in servers:
            await_voters(server, 1)
            # A cluster on NATS would refuse this query.
            seen.note(server, "POST /warehouse/query?linearizable=true", "null", omit="sequence")
        first = servers[0]
        seen.note(first, "POST /warehouse/call", service.order(service.ITEMS[0], 1), key="1-0")
        seen.note(first, "POST /warehouse/call", service.order(service.ITEMS[0], 3), key="3", omit="sequence")
