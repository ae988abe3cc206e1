"""What servers have given up on: a stage that repeated kills have halted, and a session that overflowed."""

import errno
import io
import json
import os
import struct
from pathlib import Path
from typing import Any

import mailroom
from mailroom import OUTPUTS, STATUS, tell
from responses import Responses
from server import API, Programs, files_with, testkit
from sessions import SNAPSHOTS, Clients

JOBS = f"{API}/jobs"
# The directory of the server without a service.
PLAIN = "plain"
CRASHES = "data/.crashes"
LEDGER = "data/jobs/files/archive.ledger"
# This many kills during the same work halt a stage.
KILLS = 4
# JSON needs six bytes for this character, so the log stays much smaller than the messages.
LETTER = "\x01" * 170_000
# Together, they exceed the 32 MiB of a session.
LETTERS = 33
# In a snapshot, this number precedes the id of the session.
OVERFLOW_REASON = 2


def open_if_read(pipe: Path) -> io.FileIO | None:
    """Open a named pipe for writing, unless it has no reader yet."""
    try:
        return io.FileIO(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK), "w")
    except OSError as error:
        if error.errno == errno.ENXIO:
            return None
        raise


def halt_stage(programs: Programs, directory: Path) -> None:
    """Kill the server while a stage starts, until it halts the stage."""
    with programs.serve(directory) as server:
        server.call("POST", API, json.dumps({"name": "jobs", "stages": {"archive": {"file": {}}}}))
        server.call("POST", f"{JOBS}/events?until=archive", "1")
        # A server watches its stages only after a crash.
        server.kill()
    # With a pipe in place of its ledger, the stage never finishes starting.
    ledger = directory / LEDGER
    content = ledger.read_bytes()
    ledger.unlink()
    os.mkfifo(ledger)
    for _ in range(KILLS):
        with (
            programs.serve(directory) as server,
            testkit.until("the stage reads its ledger", lambda: open_if_read(ledger)),
        ):
            server.kill()
    ledger.unlink()
    ledger.write_bytes(content)
    with programs.serve(directory) as server:
        server.call("POST", f"{JOBS}/events", "2")
    testkit.require(files_with('"halted"', directory, CRASHES), "no stage is halted")


def overflow_session(programs: Programs, directory: Path) -> None:
    """Send messages to an absent client until the service closes its session, and take a snapshot."""
    clients = Clients()
    with programs.serve_mailroom(directory) as server:
        # Each message is also an output, and every check would have to unpack them all.
        server.call("PUT", OUTPUTS, '{"name": "mailroom-outputs", "retention": "1 MiB"}')
        session = clients.open(server, "anna")
        for number in range(LETTERS):
            mailroom.call(server, tell(LETTER, session), key=str(number))
        server.get_when(STATUS, lambda it: it["sessions"] == 0)
        server.call("POST", f"{STATUS}/snapshot")
        server.get_when(OUTPUTS, lambda it: it["first"] > LETTERS // 2)
        ending = clients.exchange(server, "anna", [], 0)[0]
    testkit.require(ending.get("closed") == "overflow", f"the session hasn't overflowed: {ending}")
    closed = struct.pack("<IQ", OVERFLOW_REASON, session)
    is_stored = any(closed in path.read_bytes() for path in directory.glob(SNAPSHOTS))
    testkit.require(is_stored, "no snapshot has the overflowed session")
    clients.save(directory)


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory."""
    overflow_session(programs, directory)
    (directory / PLAIN).mkdir()
    halt_stage(programs, directory / PLAIN)


def is_settled(pipeline: dict[str, Any]) -> bool:
    """Return whether the only stage has either failed or caught up."""
    (stage,) = pipeline["status"]["stages"]
    return "last_error" in stage or stage["lag"] == 0


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Resume the halted stage, and let the client return."""
    with programs.serve(directory / PLAIN) as server:
        (stage,) = server.get_when(JOBS, is_settled)["status"]["stages"]
        is_halted = f"{KILLS} times" in stage.get("last_error", "")
        testkit.require(is_halted, f"the stage should be halted after {KILLS} kills: {stage}")
        seen.keep("the halted stage", stage, omit="last_error")
        server.call("POST", f"{JOBS}/start")
        server.await_events("jobs", 2)
        seen.note(server, "GET /jobs/events?after=archive")
    with programs.serve_mailroom(directory) as server:
        seen.keep("anna returns", Clients.load(directory).exchange(server, "anna", [], 0))
        seen.note(server, "GET /mailroom/service", omit=mailroom.VOLATILE_STATUS)
        # A shutdown would only take time.
        server.kill()
