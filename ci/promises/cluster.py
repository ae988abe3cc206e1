"""Three replicas of a service and of a pipeline with groups, and the store of their nats-server."""

from contextlib import ExitStack
from pathlib import Path

import groups
import service
from responses import Responses
from server import API, Programs, Server, free_address

NODES = "abc"
ALL_EVENTS = groups.KEYS * groups.EVENTS_PER_KEY + 2


class Cluster(ExitStack):
    """A nats-server, and the servers that were started on it."""

    def __init__(self, programs: Programs, directory: Path) -> None:
        """Choose the addresses for gossip, and start the nats-server."""
        super().__init__()
        self.programs, self.directory = programs, directory
        self.gossip = {name: free_address() for name in NODES}
        (directory / "nats").mkdir(exist_ok=True)
        self.nats = self.enter_context(programs.serve_nats(directory / "nats"))

    def start(self, name: str) -> Server:
        """Start a server of the service."""
        (self.directory / name).mkdir(exist_ok=True)
        options = [
            *("--cluster", f"--node={name}", f"--nats={self.nats.url}"),
            f"--cluster-bind={self.gossip[name]}",
            *(f"--seed={address}" for address in self.gossip.values()),
        ]
        server = self.enter_context(self.programs.serve(self.directory / name, *options, service=True))
        # A shutdown would hand over and take a snapshot.
        self.callback(server.kill)
        return server


def await_voters(server: Server, pipelines: int) -> None:
    """Wait until all servers vote in this many pipelines."""
    server.get_when(
        "/api/v1/cluster",
        lambda it: [len(one.get("voters", [])) for one in it["pipelines"]] == [len(NODES)] * pipelines,
    )


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory. The last server misses some calls, an event and a new pipeline."""
    with Cluster(programs, directory) as cluster:
        servers = [cluster.start(name) for name in NODES]
        first, last = servers[0], servers[-1]
        await_voters(first, 1)
        groups.fill(first, "quorum")
        await_voters(first, 2)
        # If the last server led, it would miss a whole term, which it can't commit while it runs alone.
        for pipeline in ("warehouse", "accounts"):
            first.call("POST", f"/api/v1/cluster/pipelines/{pipeline}/promote")
        service.snapshot_and_skip(first)
        for server in servers:
            server.get_when(
                f"{service.WAREHOUSE}/service", lambda it: it["skips"] and it["phase"] in {"live", "standby"}
            )
        last.kill()
        (directory / "last-call").write_text(str(service.call_again(first)))
        first.call("POST", f"{groups.ACCOUNTS}/events", '{"amount": -1}', key="missed")
        first.await_events("accounts", ALL_EVENTS)
        first.call("POST", API, '{"name": "late", "consistency": "quorum"}')
        first.call("POST", f"{API}/late/events", "1", key="missed")
        for server in servers[:-1]:
            server.get_when(f"{API}/warehouse-outputs", lambda it: it["next"] == service.STORED_OUTPUTS)


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Read the data on each server, and resume work."""
    with Cluster(programs, directory) as cluster:
        # While it runs alone, this server can get what it has missed only from NATS.
        last = cluster.start(NODES[-1])
        last.get_when(groups.ACCOUNTS, lambda it: it["next"] == ALL_EVENTS)
        last_call = int((directory / "last-call").read_text())
        last.get_when(service.WAREHOUSE, lambda it: it["next"] > last_call)
        last.get_when(f"{API}/late", lambda it: it["next"] == 1)
        servers = [*(cluster.start(name) for name in NODES[:-1]), last]
        await_voters(last, 3)
        for server in servers:
            groups.read(server, seen)
            service.read(server, seen)
        groups.resume(last, seen)
        service.resume(last, seen)
        seen["the metrics"] = {name: "exists" for server in servers for name in sorted(server.metrics())}
