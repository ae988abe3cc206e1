"""Three mailrooms on Raft that were killed between two checkpoints. The last of them is behind."""

import json
import signal
from http import HTTPStatus
from pathlib import Path

import groups
import raft_files
import sessions
from replicas import NODES, await_voters, restart, running
from responses import Responses
from server import API, Programs, Server, files_with, testkit

ORDERS = f"{API}/orders"
LIST = "cluster.raft/list"
# The streams that have a Raft group, in a data directory.
STREAMS = [LIST, "mailroom/stream", "orders/stream", "accounts/stream", "young/stream"]
MAJORITY = len(NODES) // 2 + 1
# A record of this size has two chunks.
LARGE_EVENT_BYTES = 300_000
NEVER_COMMITTED, ONLY_IN_LOGS = "never committed", "only in the logs"
ALL_ORDERS = 5


def raft_directories(directory: Path, stream: str) -> list[Path]:
    """Return where each server keeps the checkpoint and the log of a stream."""
    return [directory / name / "data" / stream / "raft" for name in NODES]


def prevent_checkpoints(raft: Path) -> None:
    """Make a replica's next checkpoints fail. Otherwise only a second would lie between two of them."""

    def take_temporary_name() -> bool:
        try:
            (raft / "checkpoint.unfinished").mkdir()
        except FileExistsError:
            return False
        return True

    testkit.until(f"{raft} has a checkpoint", (raft / "checkpoint").exists)
    testkit.until(f"{raft} isn't writing a checkpoint", take_temporary_name)


def keep_next_checkpoint(directory: Path, stream: str) -> None:
    """Wait until each replica's checkpoint covers some of its log, and prevent further ones."""
    rafts = raft_directories(directory, stream)
    testkit.until(f"{stream} has checkpoints", lambda: all(map(raft_files.first_needed, rafts)))
    for raft in rafts:
        prevent_checkpoints(raft)


def create(server: Server, name: str, **more: object) -> None:
    """Create a replicated pipeline."""
    server.call("POST", API, json.dumps({"name": name, "consistency": "quorum"} | more))


def leads_orders(server: Server) -> bool:
    """Return whether a server says that it leads `orders`."""
    pipelines = json.loads(server.call("GET", "/api/v1/cluster"))["pipelines"]
    return any(it["name"] == "orders" and it["role"] == "leader" for it in pipelines)


def truncate(servers: list[Server]) -> None:
    """Let the leader of `orders` log an event alone, which the next leader then overwrites."""
    leader = testkit.until("`orders` has a leader", lambda: next(filter(leads_orders, servers), None))
    followers = [server for server in servers if server is not leader]
    # Unlike a kill, this leaves the connections open, so the leader doesn't know yet that it is alone.
    for follower in followers:
        follower.child.send_signal(signal.SIGSTOP)
    response = leader.request("POST", f"{ORDERS}/events?timeout=1", {"note": NEVER_COMMITTED})
    testkit.require(response.status >= HTTPStatus.INTERNAL_SERVER_ERROR, f"no majority, and yet: {response}")
    for server in servers:
        server.kill()
    for follower in followers:
        restart(follower)
    followers[0].call("POST", f"{ORDERS}/events", '{"price": 2}', key="instead")
    restart(leader)
    leader.await_events("orders", 2)


def change_orders(server: Server) -> None:
    """Make each kind of change to a stream."""
    server.call("POST", f"{ORDERS}/events", '{"price": {}}', key="dead")
    large = json.dumps({"price": 3, "padding": " " * LARGE_EVENT_BYTES})
    server.call("POST", f"{ORDERS}/events", large, key="large")
    server.await_events("orders", ALL_ORDERS - 1)
    for group in ("packing", "removed"):
        server.call("PUT", f"{ORDERS}/groups/{group}", '{"ack_wait": "7 days"}')
    server.call("DELETE", f"{ORDERS}/groups/removed")
    pulled = json.loads(server.call("POST", f"{ORDERS}/groups/packing/pull?max=1&wait=60"))
    report = {"sequences": [0], "lease": pulled["lease"]}
    server.call("POST", f"{ORDERS}/groups/packing/ack", json.dumps(report))


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory."""
    clients = sessions.Clients()
    with running(programs.serve_mailroom, directory) as servers:
        first, second, last = servers.values()
        await_voters(first, 1)
        create(first, "orders", stages={"double": {"map": ".price = .price * 2"}})
        create(first, "deleted")
        first.call("POST", f"{ORDERS}/events", '{"price": 1}', key="first")
        await_voters(first, 3)
        for stream in (LIST, "mailroom/stream", "orders/stream"):
            keep_next_checkpoint(directory, stream)
        truncate([first, second, last])

        # Only a log without a checkpoint needs its first records, which have the history and the members.
        create(first, "young")
        for raft in raft_directories(directory, "young/stream"):
            prevent_checkpoints(raft)
        groups.fill(first, "quorum")
        sessions.fill_snapshot(first, clients)
        for server in servers.values():
            await_voters(server, 5)
        testkit.until(
            "each server has the snapshot",
            lambda: all(files_with("user:anna", directory / name, sessions.SNAPSHOTS) for name in NODES),
        )

        last.kill()
        first.call("DELETE", f"{API}/deleted")
        change_orders(first)
        sessions.fill_log(first, clients)
        first.call("POST", f"{API}/young/events", json.dumps(ONLY_IN_LOGS), key="last")
        first.call("POST", f"{ORDERS}/events", json.dumps({"price": 4, "note": ONLY_IN_LOGS}), key="last")
        for server in (first, second):
            server.child.send_signal(signal.SIGKILL)
    for obstacle in list(directory.glob("**/raft/checkpoint.unfinished")):
        if obstacle.is_dir():
            obstacle.rmdir()
    clients.save(directory)
    check_shape(directory)


def check_shape(directory: Path) -> None:
    """Fail unless a start needs each kind of record, and the last event is only in the logs of a majority."""
    kinds: set[str] = set()
    for stream in STREAMS:
        for raft in raft_directories(directory, stream):
            kinds |= raft_files.kinds_after_checkpoint(raft)
    lacking = raft_files.ALL_KINDS - kinds
    testkit.require(not lacking, f"no log has these after its checkpoint: {lacking}: record again")
    logs = files_with(ONLY_IN_LOGS, directory, "*/data/orders/stream/raft/log-*/*.segment")
    testkit.require(len(logs) == MAJORITY, f"the last event is in these logs: {logs}")
    journals = files_with(ONLY_IN_LOGS, directory, "*/data/*/stream/journal/*.segment")
    testkit.require(not journals, f"the last event has reached {journals}: record again")


def logs_by_replica(directory: Path, stream: str) -> list[set[Path]]:
    """Return the logs of each server's replica. Their names have the replica's id."""
    return [set(raft.glob("log-*")) for raft in raft_directories(directory, stream)]


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Read the data on each server, and resume work."""
    stored_logs = {stream: logs_by_replica(directory, stream) for stream in STREAMS}
    with running(programs.serve_mailroom, directory) as servers:
        last = servers[NODES[-1]]
        for server in servers.values():
            # The pipeline `deleted` must disappear on the last server, too.
            await_voters(server, len(STREAMS) - 1)
            server.get_when(ORDERS, lambda it: it["next"] >= ALL_ORDERS)
            server.get_when(f"{API}/young", lambda it: it["next"] > 0)
            seen.note(server, "GET /orders/events", omit="padding")
            seen.note(server, "GET /young/events")
            groups.read(server, seen)
            sessions.read(server, seen)
        last.await_events("orders", ALL_ORDERS)
        seen.note_dead(last, "orders", omit="time")
        seen.note_pull(last, "/orders/groups/packing", omit="padding")
        seen.note(last, "GET /orders/groups")
        seen.note(last, "POST /orders/events", '{"price": 2}', key="instead")
        groups.resume(last, seen)
        sessions.resume(last, sessions.Clients.load(directory), seen)
    # A replica that can't read its files takes a new id, and catches up without a trace in the responses.
    # One may do so anyway: unpacked directories are copies, and the others can be faster to elect a leader.
    for stream, before in stored_logs.items():
        now = logs_by_replica(directory, stream)
        kept = sum(old == new for old, new in zip(before, now, strict=True))
        testkit.require(kept >= MAJORITY, f"only {kept} replicas of {stream} have kept their votes")
