"""A group with a retried dead letter, and a state so large that its last changes are stored separately."""

import json
from pathlib import Path

from groups import SOON
from responses import Responses
from server import API, Programs, Server, testkit

JOBS = f"{API}/jobs"
WORKERS = f"{JOBS}/groups/workers"
# Each gap between unfinished events takes three bytes of the state, which must exceed 4,000.
EVENTS = 3000
PULL_EVENTS = 1000
CHANGES = "data/jobs/stream/consumers/_note-_g-workers/snapshot.*"


def pull(server: Server) -> dict[int, int]:
    """Return the lease of each pulled event, by its sequence."""
    pulled = json.loads(server.call("POST", f"{WORKERS}/pull?max={PULL_EVENTS}&wait=60"))
    return {event["sequence"]: pulled["lease"] for event in pulled["events"]}


def report(server: Server, leases: dict[int, int], action: str, sequences: list[int], **more: str) -> None:
    """Tell the group what has become of some events."""
    for lease in sorted({leases[sequence] for sequence in sequences}):
        leased = [sequence for sequence in sequences if leases[sequence] == lease]
        server.call("POST", f"{WORKERS}/{action}", json.dumps({"sequences": leased, "lease": lease} | more))


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory."""
    with programs.serve(directory) as server:
        server.call("POST", API, '{"name": "jobs"}')
        server.call("POST", f"{JOBS}/events", json.dumps(list(range(EVENTS))))
        server.request("POST", f"{JOBS}/events", b"<job/>", {"Content-Type": "application/xml"}).check()
        server.call("PUT", WORKERS, '{"ack_wait": "7 days"}')
        leases: dict[int, int] = {}
        while len(leases) <= EVENTS:
            leases |= pull(server)
        report(server, leases, "extend", list(range(EVENTS + 1)), ack_wait=SOON)
        report(server, leases, "ack", list(range(0, EVENTS, 2)))
        report(server, leases, "reject", [1, 3])
        server.call("POST", f"{JOBS}/dead/0/retry")
        server.call("POST", f"{JOBS}/dead/1")
        report(server, leases, "ack", [5])
        # A shutdown would save the whole state.
        server.kill()
    has_changes = any(path.stat().st_size for path in directory.glob(CHANGES))
    testkit.require(has_changes, "the group has stored no changes")


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Read the dead letters, and take the first unfinished events."""
    with programs.serve(directory) as server:
        seen.note(server, f"GET /jobs/events?from={EVENTS}")
        seen.note(server, "GET /jobs/dead?done=true")
        seen.note(server, "POST /jobs/groups/workers/pull?max=5&wait=60", omit="lease")
        seen.note(server, "GET /jobs/groups")
