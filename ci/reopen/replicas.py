"""Runs the three servers of a cluster, each in a directory with its name."""

import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from server import Server, testkit

NODES = "abc"

Addresses = dict[str, str]
# Returns the flags of the server with this name.
Flags = Callable[[str, Addresses], list[str]]


def by_peers(name: str, addresses: Addresses) -> list[str]:
    """Name all servers."""
    return [f"--node={name}", "--peers=" + ",".join(map("=".join, addresses.items()))]


def by_gossip(name: str, addresses: Addresses) -> list[str]:
    """Let gossip find the servers."""
    seeds = (f"--seed={address}" for address in addresses.values())
    return ["--cluster", f"--node={name}", f"--cluster-bind={addresses[name]}", *seeds]


def free_addresses() -> Addresses:
    """Return a new address for each server."""
    return {name: f"{testkit.HOST}:{testkit.free_port()}" for name in NODES}


@contextmanager
def running(
    serve: Callable[..., Server], directory: Path, flags: Flags = by_peers, addresses: Addresses | None = None
) -> Iterator[dict[str, Server]]:
    """Run the servers on new ports. They end without a handover, a snapshot or a checkpoint."""
    addresses = addresses or free_addresses()
    servers = {}
    with ExitStack() as stack:
        for name in NODES:
            (directory / name).mkdir(exist_ok=True)
            server = serve(directory / name, *flags(name, addresses))
            server.stop_signal = signal.SIGKILL
            servers[name] = stack.enter_context(server)
        yield servers


def await_voters(server: Server, pipelines: int) -> None:
    """Wait until all servers vote in this many pipelines."""
    server.get_when(
        "/api/v1/cluster",
        lambda it: [len(one.get("voters", [])) for one in it["pipelines"]] == [len(NODES)] * pipelines,
    )


def restart(server: Server) -> None:
    """Start a server that was killed."""
    server.start()
    server.await_ready()
