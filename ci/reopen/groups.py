"""A pipeline with keys, their index, CloudEvents, and consumer groups with events in every phase."""

import json
from pathlib import Path

from responses import Responses
from server import API, SOON_SECONDS, Programs, Server

ACCOUNTS = f"{API}/accounts"
BILLING = f"{ACCOUNTS}/groups/billing"
KEYS, EVENTS_PER_KEY = 6, 3
TICK_BATCHES = 20
# Leases and delays are stored while they run, and have ended whenever the data is opened.
SOON = f"{SOON_SECONDS} s"


def fill(server: Server, consistency: str = "local") -> None:
    """Create the pipeline, and let workers finish some of its events."""
    stages = {"positive": {"filter": ".amount > 0"}}
    server.call("POST", API, json.dumps({"name": "accounts", "consistency": consistency, "stages": stages}))
    for number in range(KEYS * EVENTS_PER_KEY):
        event = json.dumps({"amount": number})
        server.call("POST", f"{ACCOUNTS}/events?key=account-{number % KEYS}", event, key=f"event-{number}")
    attributes = {"specversion": "1.0", "id": "7", "source": "/bank", "type": "fee", "region": "north"}
    headers = {f"ce-{name}": value for name, value in attributes.items()}
    server.request("POST", f"{ACCOUNTS}/events", {"amount": 1}, headers)
    server.await_events("accounts", KEYS * EVENTS_PER_KEY + 1)

    settings = {"ack_wait": "7 days", "attempts": 3, "max_pending": 500, "after": "positive"}
    server.call("PUT", BILLING, json.dumps(settings))
    pulled = json.loads(server.call("POST", f"{BILLING}/pull?max=6&wait=60"))
    first, second, third, fourth, *others = (event["sequence"] for event in pulled["events"])
    for action, sequences, more in [
        ("ack", [first], {}),
        ("reject", [second], {"reason": "no such account"}),
        ("nack", [third], {}),
        ("nack", [fourth], {"delay": SOON}),
        ("extend", others, {"ack_wait": SOON}),
    ]:
        report = {"sequences": sequences, "lease": pulled["lease"]} | more
        server.call("POST", f"{BILLING}/{action}", json.dumps(report))
    server.call("PUT", f"{ACCOUNTS}/groups/audit", '{"ack_wait": "7 days"}')
    server.call("POST", f"{ACCOUNTS}/groups/audit/rewind", '{"start": 10}')


def read(server: Server, seen: Responses) -> None:
    """Read the events in every way."""
    events = seen.note(server, "GET /accounts/events")
    for key in (*range(KEYS), "unknown"):
        seen.note(server, f"GET /accounts/events?key=account-{key}&bare=true")
    seen.note(server, f"GET /accounts/events?since={events[11]['time']}&bare=true")


def resume(server: Server, seen: Responses) -> None:
    """Continue the work of the groups, and append conditionally."""
    server.await_events("accounts", 0)
    seen.note_dead(server, "accounts")
    for group in ("billing", "audit"):
        seen.note_pull(server, f"/accounts/groups/{group}")
    seen.note(server, "GET /accounts/groups")
    last = KEYS * (EVENTS_PER_KEY - 1)
    seen.note(server, f"POST /accounts/events?key=account-0&expect={last}", '{"amount": 0}', key="next")
    seen.note(server, "POST /accounts/events?key=account-1", '{"amount": 1}', key="event-1")


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory."""
    with programs.serve(directory) as server:
        fill(server)
        # An index is stored only if it has several blocks of 64 KiB.
        server.call("POST", API, '{"name": "ticks"}')
        for batch in range(TICK_BATCHES):
            ticks = [{"batch": batch, "number": number, "padding": " " * 500} for number in range(25)]
            server.call("POST", f"{API}/ticks/events?key=symbol-{batch % KEYS}", json.dumps(ticks))
        server.call("GET", f"{API}/ticks/events?key=symbol-0")
    if not list(directory.glob("**/index/*.run")):
        message = "the server has written no index"
        raise AssertionError(message)


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Read all of the directory, and resume work in it."""
    with programs.serve(directory) as server:
        read(server, seen)
        resume(server, seen)
        for key in range(KEYS):
            seen.note(server, f"GET /ticks/events?key=symbol-{key}&limit=2", omit="padding")
            last, *_ = seen.note(server, f"GET /ticks/events?key=symbol-{key}&from=-1", omit="padding")
            seen.note(server, f"GET /ticks/events?since={last['time']}&limit=1", omit="padding")
