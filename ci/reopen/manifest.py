"""A manifest with a past: a rebuild, a renamed and resharded stage, other stages, and a changed contract."""

import json
from pathlib import Path
from typing import Any

import mailroom
from mailroom import MAILROOM, STATUS, tell
from responses import Responses
from server import Programs, Server, testkit
from sessions import SNAPSHOTS

STREETS = "abcdefg"
NOTE = "data/mailroom/stream/consumers/_note-manifest/snapshot"
# A checksum and a sequence precede the note's JSON.
NOTE_HEAD_BYTES = 12
# The field whose type in the edition `unfit` contradicts only the first edition.
UNFIT_FIELD = "output.weight"
# A snapshot has a copy of the manifest. The service in this directory has none, so it depends on the note.
YOUNG = "young"


def tell_each(server: Server, key: str) -> list[dict[str, Any]]:
    """Send a letter to each street, and return the responses."""
    return [mailroom.call(server, tell(street), f"{key}-{street}") for street in STREETS]


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory."""
    for edition in ("first", "rebuilding"):
        with programs.serve_mailroom(directory, edition=edition) as server:
            tell_each(server, edition)
    with programs.serve_mailroom(directory, edition="changing") as server:
        tell_each(server, "changing")
        server.call("POST", f"{STATUS}/snapshot")
        server.call("POST", f"{STATUS}/upgrade", '{"version": 2}')
        mailroom.await_hashes(server, tell_each(server, "upgraded")[-1]["sequence"])
        # A shutdown would take another snapshot, and leave nothing to replay.
        server.kill()
    check_shape(json.loads((directory / NOTE).read_bytes()[NOTE_HEAD_BYTES:]))

    (directory / YOUNG).mkdir()
    with programs.serve_mailroom(directory / YOUNG, edition="first") as server:
        tell_each(server, "young")
        server.kill()
    testkit.require(not list((directory / YOUNG).glob(SNAPSHOTS)), "the young service has a snapshot")


def check_shape(manifest: dict[str, Any]) -> None:
    """Fail unless the manifest has recorded each change."""
    stages = {stage["name"]: stage for stage in manifest["stages"]}
    shapes = {part: [it["type"] for it in types] for part, types in manifest["shapes"].items()}
    wanted = {
        "a former name": stages["tally"]["former_names"],
        "a reshard": stages["tally"]["reshards"],
        "a late stage": stages["stamp"]["first"],
        "a removed stage": manifest["retired"],
        "a rebuild": manifest["rebuilt_at"],
        "a binary input": "binary" in shapes["input"][0],
        "a result": "result" in shapes["reply"][0],
        "a binary state": "binary" in shapes["state.deliver"][0],
        "an earlier output in JSON": len(shapes["output"]) > 1 and "json" in shapes["output"][0],
    }
    for what, is_there in wanted.items():
        testkit.require(is_there, f"the manifest lacks {what}: {manifest}")


def require_refusal(programs: Programs, directory: Path, edition: str, reason: str) -> None:
    """Fail unless the service refuses to run with this edition, and names the reason."""
    with programs.serve_mailroom(directory, edition=edition) as server:
        status = server.get_when(STATUS, lambda it: it["phase"] in {"live", "failed"})
        server.kill()
    failure = f"the edition `{edition}` should be refused because of {reason}: {status}"
    testkit.require(reason in json.dumps(status.get("failure")), failure)


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Start builds that the manifest refuses, and then one that relies on it for all changes."""
    if "shapes" in json.loads((directory / NOTE).read_bytes()[NOTE_HEAD_BYTES:]):
        require_refusal(programs, directory, "unfit", UNFIT_FIELD)
    require_refusal(programs, directory, "first", "stamp")
    require_refusal(programs, directory / YOUNG, "second", "`count`")
    with programs.serve_mailroom(directory) as server:
        server.call("POST", f"{MAILROOM}/query", "null")
        seen.note(server, "GET /mailroom/service", omit=mailroom.VOLATILE_STATUS)
        seen.note(server, "POST /mailroom/query/streets", "null", omit="sequence")
        for key in ("first", "upgraded"):
            seen.keep(f"the calls `{key}` are repeated", tell_each(server, key))
        seen.keep("new calls", tell_each(server, "new"), omit="sequence")
        seen.note(server, "POST /mailroom/query", "null", omit="sequence")
        # New random numbers depend on the new calls' sequences, so only their number is the same in each run.
        workers = json.loads(server.call("POST", f"{MAILROOM}/query/streets", "null"))["reply"]
        counts = [{street: len(numbers) for street, numbers in worker.items()} for worker in workers]
        seen.keep("the letters of each worker", counts)
