"""Opens the data that each release has stored, and compares the responses with the release's own."""

import argparse
import json
import os
import sys
import tarfile
import tempfile
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import backup
import channels
import cluster
import copies
import groups
import halted
import manifest
import migrated
import outputs
import pipelines
import raft
import repaired
import retries
import service
import sessions
from replicas import by_gossip, by_peers
from responses import LostPullError, Responses, differences
from server import ROOT, SOON_SECONDS, Programs, testkit

Observe = Callable[[Programs, Path, Responses], None]

RELEASES = ROOT / "ci/released"
# Each module has `write`, which a release runs once, and `observe`, which every later version runs.
KINDS = {
    "raft": raft,
    "repaired": repaired,
    "outputs": outputs,
    "halted": halted,
    "backup": backup,
    "channels": channels,
    "pipelines": pipelines,
    "groups": groups,
    "retries": retries,
    "service": service,
    "sessions": sessions,
    "manifest": manifest,
}
# Only releases that replicated through NATS could write these.
NATS_KINDS = {"cluster": cluster, "copies": copies, "migrated": migrated}
# A server's reserve of disk space is random, so it would make each archive large. It may have any size.
KEPT_RESERVE_BYTES = 16
MAX_OBSERVATIONS = 3
# Most observations wait for elections and heartbeats, so more of them run at once than there are cores.
CONCURRENT_OBSERVATIONS = 8


def observe(programs: Programs, archive: Path, how: Observe) -> Responses:
    """Observe an archive. Start over if a change of leader has lost the response to a pull."""
    for _ in range(MAX_OBSERVATIONS - 1):
        with suppress(LostPullError):
            return observe_once(programs, archive, how)
    return observe_once(programs, archive, how)


def observe_once(programs: Programs, archive: Path, how: Observe) -> Responses:
    """Unpack an archive, and return what the programs say about its data."""
    seen = Responses()
    with tempfile.TemporaryDirectory() as directory:
        with tarfile.open(archive) as packed:
            packed.extractall(directory, filter="data")
        how(programs, Path(directory), seen)
    return seen


def pack(directory: Path, archive: Path) -> None:
    """Write the content of a directory into an archive."""
    for reserve in directory.glob("**/.reserve"):
        os.truncate(reserve, KEPT_RESERVE_BYTES)
    with tarfile.open(archive, "w:gz") as packed:
        for part in sorted(directory.iterdir()):
            packed.add(part, part.name)


def record(programs: Programs, release: Path) -> None:
    """Write each kind that a release still lacks: an archive, and the release's own responses for it."""
    release.mkdir(exist_ok=True)
    lacking = {kind: module for kind, module in KINDS.items() if not (release / f"{kind}.json").exists()}
    for kind, module in lacking.items():
        if not (release / f"{kind}.tar.gz").exists():
            with tempfile.TemporaryDirectory() as directory:
                module.write(programs, Path(directory))
                pack(Path(directory), release / f"{kind}.tar.gz")
    time.sleep(SOON_SECONDS)
    for kind, module in lacking.items():
        seen = observe(programs, release / f"{kind}.tar.gz", module.observe)
        (release / f"{kind}.json").write_text(seen.to_text())


def all_cases() -> dict[str, tuple[Path, Observe]]:
    """Return each archive with each way to open it, by name."""
    cases: dict[str, tuple[Path, Observe]] = {}
    # Either file of a pair is enough, so that the loss of the other is a failure.
    for release, kind in sorted({(it.parent, it.name.split(".")[0]) for it in RELEASES.glob("*/*")}):
        name, archive = f"{release.name}/{kind}", release / f"{kind}.tar.gz"
        if kind in KINDS:
            cases[name] = archive, KINDS[kind].observe
            continue
        testkit.require(kind in NATS_KINDS, f"nothing opens {archive}")
        for way, flags in {"peers": by_peers, "gossip": by_gossip}.items():
            cases[f"{name}/{way}"] = archive, partial(NATS_KINDS[kind].observe, flags=flags)
    return cases


def passes(programs: Programs, name: str, archive: Path, how: Observe) -> bool:
    """Open an archive, and print how the responses differ from the release's."""
    try:
        recorded = json.loads(archive.with_suffix("").with_suffix(".json").read_text())
        problems = list(differences("", recorded, observe(programs, archive, how)))
    except (AssertionError, LookupError, ValueError, *testkit.NETWORK_ERRORS):
        problems = [traceback.format_exc()]
    print("\n".join([f"test {name} ... {'FAILED' if problems else 'ok'}", *problems]), flush=True)
    return not problems


def check(programs: Programs, word: str) -> None:
    """Open the archives whose names contain a word."""
    cases = {name: case for name, case in all_cases().items() if word in name}
    testkit.require(cases, f"no name contains `{word}`: {', '.join(all_cases())}")
    with ThreadPoolExecutor(CONCURRENT_OBSERVATIONS) as pool:
        results = list(pool.map(lambda name: passes(programs, name, *cases[name]), cases))
    failed = results.count(False)
    print(f"test result: {'FAILED' if failed else 'ok'}. {len(results) - failed} passed; {failed} failed")
    testkit.require(not failed, "stored data must open whole in every later version")


def existing(path: Path) -> Path:
    """Return the absolute path of a program."""
    testkit.require(path.is_file(), f"there is no program {path}: run cargo build")
    return path.resolve()


def main() -> None:
    """Check or record, as the arguments say."""
    parser = argparse.ArgumentParser(prog="python3 ci/reopen", description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of the built programs: target/debug")
    parser.add_argument("word", nargs="?", default="", help="a part of the names to check: c84ff10/raft")
    parser.add_argument("--record", metavar="COMMIT", help="store the programs' data as a release")
    arguments = parser.parse_args()
    try:
        names = ("disruptor", "warehouse", "mailroom", "store")
        programs = Programs(**{name: existing(arguments.programs / name) for name in names})
        if arguments.record:
            record(programs, RELEASES / arguments.record)
        else:
            check(programs, arguments.word)
    except (AssertionError, OSError) as error:
        sys.exit("\n".join([f"reopen: {error}", *getattr(error, "__notes__", [])]))


if __name__ == "__main__":
    main()
