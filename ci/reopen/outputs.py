"""Three mailrooms on Raft whose outputs have a stage and a group. The last of them has diverged."""

import json
import shutil
from functools import partial
from pathlib import Path

import mailroom
from mailroom import MAILROOM, OUTPUTS, STATUS, tell
from replicas import NODES, await_voters, running
from responses import Responses
from server import Programs, Server, files_with, testkit
from sessions import SNAPSHOTS

PROMOTE = "/api/v1/cluster/pipelines/mailroom/promote"
READERS = f"{OUTPUTS}/groups/readers"
# The stage passes the numbers above 1, filters the 1, and can't handle the other texts.
STAGES = {"large": {"filter": "(.text | tonumber) > 1"}}
TEXTS = ["1", "2", "dead", "3", "4"]
SMALL_EVENT_BYTES = 1024
# Only a replica that allows larger outputs accepts this text.
OVERSIZED = "5" * SMALL_EVENT_BYTES
AGREEING, DIVERGING = NODES[:-1], NODES[-1]
OUTPUTS_STREAM = "data/mailroom-outputs/stream"
NOTES = "data/mailroom/stream/consumers"
# Each note of the log, and a text that it has once it is complete.
NOTE_TEXTS = {"outputs-progress": "dead", "outputs-states": "stopped", "outputs-groups": "readers"}


def define_outputs(server: Server, max_event_bytes: int) -> None:
    """Define the outputs on one server."""
    definition = {"name": "mailroom-outputs", "max_event": f"{max_event_bytes} B", "stages": STAGES}
    server.call("PUT", OUTPUTS, json.dumps(definition))


def consume(leader: Server) -> None:
    """Let the stage and a group handle some outputs, and leave one more for each."""
    for text in TEXTS[:-1]:
        mailroom.call(leader, tell(text), key=text)
    leader.await_events("mailroom-outputs", len(TEXTS) - 1)
    leader.call("PUT", READERS, '{"ack_wait": "7 days", "attempts": 3}')
    pulled = json.loads(leader.call("POST", f"{READERS}/pull?max=1&wait=60"))
    leader.call("POST", f"{READERS}/ack", json.dumps({"sequences": [0], "lease": pulled["lease"]}))
    leader.call("POST", f"{OUTPUTS}/stop")
    mailroom.call(leader, tell(TEXTS[-1]), key=TEXTS[-1])


def await_replica(directory: Path) -> None:
    """Wait until a server's replica of the log has the notes and the snapshot."""
    for note, text in NOTE_TEXTS.items():
        pattern = f"{NOTES}/_note-{note}/snapshot"
        testkit.until(f"{directory} has the note {note}", partial(files_with, text, directory, pattern))
    last_street = json.dumps(TEXTS[-1])
    testkit.until(f"{directory} has the snapshot", lambda: files_with(last_street, directory, SNAPSHOTS))


def forget_progress(directory: Path) -> None:
    """Remove what a server has copied from the notes, as if it had been killed before it did that."""
    for consumer in (directory / OUTPUTS_STREAM / "consumers").iterdir():
        if consumer.name != "_hold-service":
            shutil.rmtree(consumer)


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory."""
    with running(programs.serve_mailroom, directory) as servers:
        leader = servers[AGREEING[0]]
        await_voters(leader, 1)
        for name in AGREEING:
            define_outputs(servers[name], SMALL_EVENT_BYTES)
        define_outputs(servers[DIVERGING], 2 * SMALL_EVENT_BYTES)
        await_voters(leader, 1)
        leader.call("POST", PROMOTE)
        consume(leader)
        leader.request("POST", f"{MAILROOM}/call", tell(OVERSIZED))
        marker = directory / DIVERGING / OUTPUTS_STREAM / "diverged"
        testkit.until("a replica has diverged", marker.exists)
        # A recovery from this snapshot skips the call, so only the file tells of the divergence.
        leader.call("POST", f"{STATUS}/snapshot")
        for name in NODES:
            await_replica(directory / name)
    for name in NODES:
        forget_progress(directory / name)
    testkit.require(marker.exists(), "the diverged replica has lost its marker")
    wrong = files_with(OVERSIZED, directory, f"*/{OUTPUTS_STREAM}/journal/*.segment")
    testkit.require(len(wrong) == 1, f"the wrong output is in {wrong}")


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Resume the stage and the group, and read the diverged server's outputs, which it must replace."""
    with running(programs.serve_mailroom, directory) as servers:
        first = servers[AGREEING[0]]
        first.call("POST", PROMOTE)
        first.call("POST", f"{MAILROOM}/query", "null")
        # The groups are the last thing that a server copies from the notes.
        first.get_when(f"{OUTPUTS}/groups", lambda it: it["groups"])
        seen.note_pull(first, "/mailroom-outputs/groups/readers")
        seen.note(first, "GET /mailroom-outputs/groups")
        seen.note(first, "GET /mailroom-outputs")
        first.call("POST", f"{OUTPUTS}/start")
        first.await_events("mailroom-outputs", len(TEXTS))
        seen.note(first, "GET /mailroom-outputs/events?bare=true&after=large")
        # Only the release's leader has the dead letter, and it may have lost the lead since its promotion.
        seen.note_dead(first, "mailroom-outputs", prepare=partial(first.call, "POST", PROMOTE))
        last = servers[DIVERGING]
        last.get_when(STATUS, lambda it: it["phase"] == "standby")
        mailroom.await_outputs(last, len(TEXTS))
        seen.note(last, "GET /mailroom-outputs/events?bare=true")
