"""The two services of ci/warehouse/store.rs, with messages that wait in a snapshot and after it.

The wallet's log is too small for one message, which holds up all later ones. Before that, the wallet had lost
a message, and the channel was resumed. Each order is closed, so its timeout changes nothing when it fires.
"""

import json
import shutil
from pathlib import Path
from typing import Any

from responses import Responses
from server import API, Programs, Server, files_with, testkit

SHOP, WALLET = f"{API}/shop", f"{API}/wallet"
SMALL_EVENT_BYTES = 1024
LONG_NAME = "x" * SMALL_EVENT_BYTES
WAITING = 6
SNAPSHOTS = "data/shop/stream/consumers/_note-snapshot-*/snapshot"


def call(server: Server, service: str, command: object, key: str) -> Any:  # noqa: ANN401
    """Call a service, and return the reply."""
    return json.loads(server.call("POST", f"{service}/call", json.dumps(command), key))["reply"]


def place(server: Server, owner: str, cents: int) -> int:
    """Place an order, and return its id."""
    return int(call(server, SHOP, {"Place": {"owner": owner, "cents": cents}}, f"place-{cents}")["Ok"])


def close(server: Server, how: str, order: int) -> None:
    """Confirm or cancel an order."""
    call(server, SHOP, {how: order}, f"close-{order}")


def await_channel(server: Server, service: str, state: str, backlog: int) -> None:
    """Wait until a service's only channel has this state and backlog."""
    server.get_when(
        f"{service}/service",
        lambda it: [(one["state"], one["backlog"]) for one in it.get("channels", [])] == [(state, backlog)],
    )


def await_delivery(server: Server) -> None:
    """Wait until the shop's messages have arrived, and then the wallet's answers."""
    for service in (SHOP, WALLET):
        await_channel(server, service, "running", 0)


def limit_wallet(server: Server, max_event: str) -> None:
    """Change the size of the largest message that the wallet takes."""
    server.call("PUT", WALLET, json.dumps({"name": "wallet", "max_event": max_event}))


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory."""
    wallet, earlier = directory / "data/wallet", directory / "earlier"
    with programs.serve_shop(directory) as server:
        call(server, WALLET, {"Deposit": {"owner": "anna", "cents": 500}}, "deposit")
        lost, first, second = (place(server, "anna", cents) for cents in (10, 20, 40))
        await_delivery(server)
    shutil.copytree(wallet, earlier)
    with programs.serve_shop(directory) as server:
        close(server, "Cancel", lost)
        await_delivery(server)
    shutil.rmtree(wallet)
    earlier.rename(wallet)

    with programs.serve_shop(directory) as server:
        await_channel(server, SHOP, "halted", 0)
        programs.run(directory, "--url", server.url, "service", "resume-channel", "shop", "wallet", "--yes")
        await_delivery(server)
        limit_wallet(server, f"{SMALL_EVENT_BYTES} B")
        close(server, "Cancel", place(server, LONG_NAME, 1))
        close(server, "Confirm", first)
        server.call("POST", f"{SHOP}/service/snapshot")
        close(server, "Confirm", second)
        close(server, "Cancel", place(server, "anna", 80))
        await_channel(server, SHOP, "waiting", WAITING)
        # A shutdown would take another snapshot, and leave nothing to replay.
        server.kill()
    testkit.require(files_with(LONG_NAME, directory, SNAPSHOTS), "no snapshot has the waiting message")
    for kind in ("service.message", "service.channel-delivered", "service.channel-resume"):
        testkit.require(files_with(kind, directory, "data/*/stream/journal/*.segment"), f"no log has {kind}")


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Read the states while the messages wait, and after the wallet has taken each of them once."""
    with programs.serve_shop(directory) as server:
        await_channel(server, SHOP, "waiting", WAITING)
        for request in ("POST /shop/query", "POST /wallet/query"):
            seen.note(server, request, "null", omit="sequence")
        seen.note(server, "GET /wallet/events")
        limit_wallet(server, "1 MiB")
        await_delivery(server)
        for request in ("POST /shop/query", "POST /wallet/query"):
            seen.note(server, request, "null", omit="sequence")
        seen.note(server, "GET /wallet/events", omit="sequence time")
        seen.keep("a repeated order", place(server, "anna", 80))
