"""The data of ci/warehouse: a snapshot of three shards with their timers, and the calls after it."""

import json
from pathlib import Path

from responses import Responses
from server import API, SOON_SECONDS, Programs, Server

WAREHOUSE = f"{API}/warehouse"
ITEMS = ["bolt", "nut", "washer", "screw", "nail", "rivet", "größe"]
CENTURY_SECONDS = 100 * 365 * 86_400
# One reservation of each item before the snapshot and one after it, and the reservation that expires.
STORED_OUTPUTS = 2 * len(ITEMS) + 1


def order(item: str, quantity: int, seconds: int = CENTURY_SECONDS) -> str:
    """Return the body of a call."""
    return json.dumps({"item": item, "quantity": quantity, "seconds": seconds})


def order_each(server: Server, quantity: int) -> int:
    """Reserve this quantity of each item, and return the last call's sequence."""
    for number, item in enumerate(ITEMS):
        reply = server.call("POST", f"{WAREHOUSE}/call", order(item, quantity), key=f"{quantity}-{number}")
    return int(json.loads(reply)["sequence"])


def fill(server: Server) -> None:
    """Take a snapshot, and leave calls after it."""
    snapshot_and_skip(server)
    call_again(server)


def snapshot_and_skip(server: Server) -> None:
    """Take a snapshot of some reservations, and skip a call after it."""
    order_each(server, 1)
    server.call("POST", f"{WAREHOUSE}/call", order("bolt", 100, SOON_SECONDS), key="expires")
    server.call("POST", f"{WAREHOUSE}/service/snapshot")
    server.request("POST", f"{WAREHOUSE}/call", order("nut", 0).encode())
    failure = server.get_when(f"{WAREHOUSE}/service", lambda it: "failure" in it)["failure"]
    server.call("POST", f"{WAREHOUSE}/service/skip", json.dumps({"sequence": failure["sequence"]}))
    server.get_when(f"{WAREHOUSE}/service", lambda it: "failure" not in it)


def call_again(server: Server) -> int:
    """Reserve more of each item, and return the last call's sequence."""
    last = order_each(server, 2)
    # The next entry has the hashes, which a recovery compares with its own results.
    status = server.get_when(f"{WAREHOUSE}/service", lambda it: it["processed"] > last + 1)
    if status["timers"] != STORED_OUTPUTS:
        message = f"a timer has fired before the data was complete: record again on a quiet machine: {status}"
        raise AssertionError(message)
    return last


def read(server: Server, seen: Responses) -> None:
    """Wait for the overdue timer, and read the state, the log and the outputs."""
    server.call("POST", f"{WAREHOUSE}/query", "null")
    server.get_when(f"{WAREHOUSE}-outputs", lambda it: it["next"] > STORED_OUTPUTS)
    server.get_when(f"{WAREHOUSE}/service", lambda it: it["timers"] < STORED_OUTPUTS)
    # A replay of the whole log would give the same state. Only the status shows that the snapshot was read.
    seen.note(server, "GET /warehouse/service", omit="phase processed committed bytes effects")
    seen.note(server, "POST /warehouse/query", "null", omit="sequence")
    seen.note(server, "GET /warehouse/events")
    seen.note(server, f"GET /warehouse-outputs/events?limit={STORED_OUTPUTS}")


def resume(server: Server, seen: Responses) -> None:
    """Retry calls from before and after the snapshot, and reserve more of each item."""
    for quantity in (1, 2):
        seen.note(server, "POST /warehouse/call", order(ITEMS[0], quantity), key=f"{quantity}-0")
    for number, item in enumerate(ITEMS):
        seen.note(server, "POST /warehouse/call", order(item, 3), key=f"3-{number}", omit="sequence")
    server.get_when(f"{WAREHOUSE}-outputs", lambda it: it["next"] > STORED_OUTPUTS + len(ITEMS))
    seen.note(server, "GET /warehouse-outputs/events?bare=true")


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory."""
    with programs.serve_warehouse(directory) as server:
        fill(server)
        # A shutdown would take another snapshot, and leave nothing to replay.
        server.kill()


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Recover the service, and resume work in it."""
    with programs.serve_warehouse(directory) as server:
        read(server, seen)
        resume(server, seen)
        seen["what the effect has printed"] = server.await_output(f"3 of {ITEMS[-1]}\n")
