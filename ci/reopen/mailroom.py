"""The requests that ci/warehouse/mailroom.rs takes."""

import json

from server import API, Server

MAILROOM = f"{API}/mailroom"
STATUS = f"{MAILROOM}/service"
OUTPUTS = f"{API}/mailroom-outputs"
# The fields of the status that depend on the moment, or on the server that is asked.
VOLATILE_STATUS = "phase processed committed bytes pause effects"


def tell(text: str, to: int | None = None) -> object:
    """Return the command that sends a message to a session, or to the caller's own."""
    return {"tell": {"to": to, "text": text}}


def call(server: Server, command: object, key: str, ticket: str = "") -> dict[str, object]:
    """Call over HTTP, as the backend or with a ticket."""
    return dict(json.loads(server.call("POST", f"{MAILROOM}/call", json.dumps(command), key, ticket)))


def ticket(server: Server, options: str) -> str:
    """Return a new ticket."""
    return str(json.loads(server.call("POST", f"{MAILROOM}/tickets?{options}"))["ticket"])


def await_outputs(server: Server, count: int) -> None:
    """Wait until the service has delivered this many letters."""
    server.get_when(OUTPUTS, lambda it: it["next"] >= count)


def await_hashes(server: Server, sequence: int) -> None:
    """Wait for an entry after the last call. It has the hashes that a recovery compares with its results."""
    server.get_when(STATUS, lambda it: it["processed"] > sequence + 1)
