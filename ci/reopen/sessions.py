"""The mailroom's callers, scheduled calls, and sessions with waiting messages, in a snapshot and after it.

| client | its session | waiting for it |
|---|---|---|
| anna | opens before the snapshot | replies and messages from before and after the snapshot |
| ben | has left before the snapshot | the news that he has missed a message |
| the backend | opens after the snapshot, with a token | a reply and messages |
| dora | opens and leaves after the snapshot | the same news as for ben |
| emil | is lost after the snapshot | that reason |
| fritz | has expired before the snapshot; only on a single server | that reason |
"""

import json
from dataclasses import asdict, dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Self

import mailroom
import wire
from mailroom import MAILROOM, STATUS, tell
from responses import Responses
from server import SOON_SECONDS, TOKEN, Programs, Server, files_with, testkit
from service import CENTURY_SECONDS

BACKEND = "the backend"
# Anna never acknowledges these replies. The first two calls are before the snapshot, and share a message.
ANNAS_CALLS = [wire.call(number, tell(text)) for number, text in enumerate(["a", "größe", "c", "d"])]
BACKENDS_CALLS = [wire.call(0, tell("e")), wire.call(1, "nothing")]
# Anna has acknowledged one message before the snapshot, and one after it.
WAITING_FOR_ANNA = 5
OUTPUTS_BEFORE_SNAPSHOT, STORED_OUTPUTS = 6, 12
# One is due while the data is at rest, and the other never.
STORED_TIMERS = 2
SNAPSHOTS = "data/mailroom/stream/consumers/_note-snapshot-*/snapshot"
LOG = "data/mailroom/stream/journal/*.segment"


@dataclass
class Clients:
    """The clients by their users. They are stored beside the data, as real clients outlive a server."""

    by_user: dict[str, wire.Client] = field(default_factory=dict)

    @classmethod
    def load(cls, directory: Path) -> Self:
        """Read what `save` has written."""
        stored = json.loads((directory / "clients.json").read_text())
        return cls({user: wire.Client(**fields) for user, fields in stored.items()})

    def save(self, directory: Path) -> None:
        """Write the clients into a directory."""
        stored = {user: asdict(client) for user, client in self.by_user.items()}
        (directory / "clients.json").write_text(json.dumps(stored))

    def exchange(self, server: Server, user: str, frames: list[bytes], count: int) -> list[wire.Fields]:
        """Connect as a user, and return the frame about the session and the `count` frames after it."""
        # All choose the same id, so only their callers tell them apart.
        client = self.by_user.setdefault(user, wire.Client(id=7))
        # A stored ticket would expire.
        token = TOKEN if user == BACKEND else mailroom.ticket(server, f"subject={user}")
        return client.exchange(f"{server.url}{MAILROOM}/connect", token, frames, 1 + count)

    def open(self, server: Server, user: str) -> int:
        """Open a session, and return its id."""
        self.exchange(server, user, [], 0)
        return self.by_user[user].session

    def handle_message(self, server: Server, user: str, frames: list[wire.Fields]) -> None:
        """Acknowledge the first message among these frames."""
        message = next(frame for frame in frames if "message" in frame)
        self.by_user[user].received = message["message"] + 1
        self.by_user[user].received_time = message["time"]
        self.exchange(server, user, [], 0)

    def miss_message_and_leave(self, server: Server, user: str) -> None:
        """Open a session, and close it without reading its message."""
        mailroom.call(server, tell(f"{user} misses this", self.open(server, user)), key=user)
        leave = [wire.frame(wire.Kind.LEAVE)]
        testkit.until(f"{user} has left", lambda: "closed" in self.exchange(server, user, leave, 0)[0])


def remind(server: Server, text: str, seconds: int, to: int | None = None) -> None:
    """Schedule a call."""
    mailroom.call(server, {"remind": {"to": to, "text": text, "seconds": seconds}}, key=text)


def call_as_anna(server: Server, key: str) -> dict[str, object]:
    """Call over HTTP, with an idempotency key of her own."""
    return mailroom.call(server, tell(key), key, mailroom.ticket(server, "subject=anna"))


def fill_snapshot(server: Server, clients: Clients) -> None:
    """Write the part before the snapshot, and take it."""
    clients.miss_message_and_leave(server, "ben")
    frames = clients.exchange(server, "anna", ANNAS_CALLS[:2], 4)
    clients.handle_message(server, "anna", frames)
    call_as_anna(server, "before")
    mailroom.call(server, tell("the same key"), key="before")
    mailroom.call(server, tell("from the backend", clients.by_user["anna"].session), key="anna")
    remind(server, "overdue", SOON_SECONDS)
    remind(server, "never", CENTURY_SECONDS)
    mailroom.await_outputs(server, OUTPUTS_BEFORE_SNAPSHOT)
    server.call("POST", f"{STATUS}/snapshot")


def fill_log(server: Server, clients: Clients) -> None:
    """Write the part after the snapshot."""
    anna = clients.by_user["anna"].session
    frames = clients.exchange(server, "anna", ANNAS_CALLS, len(ANNAS_CALLS) + 4)
    clients.handle_message(server, "anna", frames)
    clients.miss_message_and_leave(server, "dora")
    clients.open(server, "emil")
    clients.by_user["emil"].received = 1
    testkit.until("emil is lost", lambda: "closed" in clients.exchange(server, "emil", [], 0)[0])
    remind(server, "now", 0, anna)
    mailroom.await_outputs(server, OUTPUTS_BEFORE_SNAPSHOT + 4)
    mailroom.call(server, {"register": {"to": anna, "text": "follow-up"}}, key="register")
    mailroom.await_outputs(server, OUTPUTS_BEFORE_SNAPSHOT + 5)
    last = clients.exchange(server, BACKEND, BACKENDS_CALLS, 3)[-1]
    mailroom.await_hashes(server, last["sequence"])
    status = server.get_when(STATUS, lambda it: it["sessions"] == len(["anna", BACKEND]))
    failure = f"a timer has fired before the data was complete: record again on a quiet machine: {status}"
    testkit.require(status["timers"] == STORED_TIMERS, failure)


def read(server: Server, seen: Responses) -> None:
    """Wait for the overdue call, and read the states, the log and the outputs."""
    server.call("POST", f"{MAILROOM}/query", "null")
    mailroom.await_outputs(server, STORED_OUTPUTS + 1)
    server.get_when(STATUS, lambda it: it["timers"] < STORED_TIMERS)
    seen.note(server, "GET /mailroom/service", omit=mailroom.VOLATILE_STATUS)
    seen.note(server, "POST /mailroom/query/boxes", "null", omit="sequence")
    seen.note(server, f"GET /mailroom-outputs/events?limit={STORED_OUTPUTS}")
    # The last of these calls is the overdue one, which this run has logged.
    calls = server.call("GET", f"{MAILROOM}/events").splitlines()
    seen.keep("the stored calls", [json.loads(line) for line in calls[:-1]])


def resume(server: Server, clients: Clients, seen: Responses) -> None:
    """Let each client return, and continue in the open sessions."""
    # The order matters. The first change of a session makes the service forget those that closed long ago,
    # and the first new call over a connection makes it forget the replies of old clients.
    for user in sorted(clients.by_user.keys() - {"anna", BACKEND}):
        seen.keep(f"{user} returns", clients.exchange(server, user, [], 0))
    count = len(ANNAS_CALLS) + WAITING_FOR_ANNA
    seen.keep("anna sends her calls again", clients.exchange(server, "anna", ANNAS_CALLS, count))
    seen.keep("the backend sends its calls again", clients.exchange(server, BACKEND, BACKENDS_CALLS, 3))
    seen.keep("anna repeats a request", call_as_anna(server, "before"))
    seen.keep("the backend repeats a request", mailroom.call(server, tell("the same key"), key="before"))

    frames = [wire.acknowledgement(len(ANNAS_CALLS)), wire.call(len(ANNAS_CALLS), tell("new"))]
    got = clients.exchange(server, "anna", frames, WAITING_FOR_ANNA + 2)
    seen.keep("anna calls", got, omit="sequence time")
    mailroom.await_outputs(server, STORED_OUTPUTS + 2)
    seen.note(server, "GET /mailroom-outputs/events?bare=true")


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory."""
    clients = Clients()
    with programs.serve_mailroom(directory, edition="hasty") as server:
        clients.open(server, "fritz")
        server.get_when(STATUS, lambda it: it["sessions"] == 0)
        # A shutdown would take a snapshot.
        server.kill()
    with programs.serve_mailroom(directory) as server:
        (directory / "ticket").write_text(mailroom.ticket(server, "subject=anna&ttl=1"))
        fill_snapshot(server, clients)
        fill_log(server, clients)
        testkit.until(
            "the acknowledgements are logged", lambda: files_with("service.session-received", directory, LOG)
        )
        server.kill()
    clients.save(directory)
    for text in ("user:anna", "user:ben", "user:fritz", '"text":"größe"', "overdue"):
        testkit.require(files_with(text, directory, SNAPSHOTS), f"the snapshot lacks `{text}`")
    for text in ("user:dora", "follow-up"):
        testkit.require(not files_with(text, directory, SNAPSHOTS), f"the snapshot has `{text}`")
    for text in ("service.session-open", "service.session-close", "service.hashes", "timer:", "effect:"):
        testkit.require(files_with(text, directory, LOG), f"the log lacks `{text}`")


def refusal(server: Server, ticket: str) -> str:
    """Return why the server refuses a ticket."""
    response = server.request("POST", f"{MAILROOM}/query?ticket={ticket}", b"null", {"Authorization": ""})
    testkit.require(response.status == HTTPStatus.UNAUTHORIZED, f"a ticket should be refused: {response}")
    return response.text


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Recover the service, and let its clients return."""
    with programs.serve_mailroom(directory) as server:
        read(server, seen)
        resume(server, Clients.load(directory), seen)
        # The release's ticket has expired. The server says so only if `tickets.key` confirms its signature.
        ticket = (directory / "ticket").read_text()
        is_recognized = refusal(server, ticket) != refusal(server, f"1{ticket}")
        testkit.require(is_recognized, "the server takes the release's ticket for a false one")
