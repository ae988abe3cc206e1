"""Three warehouses on Raft. The last has refilled a gap in a journal, and begun two new Raft logs."""

import signal
from pathlib import Path

import groups
import service
from raft import raft_directories
from replicas import NODES, await_voters, restart, running
from responses import Responses
from server import Programs, files_with, testkit

JOURNAL = "data/accounts/stream/journal"
DAMAGED_EVENT = '{"amount": 7}'
# Damage in their checkpoints costs these replicas their votes.
RENEWED = ["cluster.raft/list", "warehouse/stream"]


def flip_bit(path: Path, text: str = "") -> None:
    """Damage a file where it has this text."""
    content = bytearray(path.read_bytes())
    content[content.index(text.encode())] ^= 1
    path.write_bytes(content)


def cut_files(directory: Path) -> list[str]:
    """Return the names of the damaged segments that the last server has kept."""
    return sorted(path.name for path in (directory / NODES[-1] / JOURNAL).glob("*.cut"))


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory."""
    with running(programs.serve_warehouse, directory) as servers:
        first, _, last = servers.values()
        await_voters(first, 1)
        groups.fill(first, "quorum")
        await_voters(first, 2)
        last.get_when(groups.ACCOUNTS, lambda it: it["next"] > groups.KEYS * groups.EVENTS_PER_KEY)
        rafts = [raft_directories(directory, stream)[-1] for stream in RENEWED]
        testkit.until(
            "the replicas have checkpoints", lambda: all((it / "checkpoint").exists() for it in rafts)
        )
        # A shutdown moves all events from the Raft log into the journal.
        last.stop(signal.SIGTERM)

        old_logs = {log for raft in rafts for log in raft.glob("log-*")}
        (segment,) = files_with(DAMAGED_EVENT, directory / NODES[-1], f"{JOURNAL}/*.segment")
        flip_bit(segment, DAMAGED_EVENT)
        for raft in rafts:
            flip_bit(raft / "checkpoint")
        restart(last)
        testkit.until("the gap is filled", lambda: cut_files(directory))
        testkit.until(
            "the replicas have new logs", lambda: all(set(it.glob("log-*")) - old_logs for it in rafts)
        )
        await_voters(last, 2)
        service.fill(first)
        for server in servers.values():
            server.get_when(f"{service.WAREHOUSE}-outputs", lambda it: it["next"] == service.STORED_OUTPUTS)


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Read the data on each server, and resume work with the repaired one as the leader."""
    with running(programs.serve_warehouse, directory) as servers:
        last = servers[NODES[-1]]
        for server in servers.values():
            await_voters(server, 2)
            groups.read(server, seen)
            service.read(server, seen)
        for pipeline in ("accounts", "warehouse"):
            last.call("POST", f"/api/v1/cluster/pipelines/{pipeline}/promote")
        groups.resume(last, seen)
        service.resume(last, seen)
    seen.keep("the damaged segments", cut_files(directory))
