"""Records a release's data of each kind as an archive, and opens the archives with the current programs."""

import os
import tarfile
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import backup
import cluster
import groups
import halted
import manifest
import migrated
import outputs
import pipelines
import raft
import retries
import service
import sessions
from responses import LostPullError, Responses
from server import SOON_SECONDS, Programs

# Each module has `write`, which the release runs once, and `observe`, which every later version runs.
# The slowest come first, so that the others run beside them.
KINDS = {
    "cluster": cluster,
    "raft": raft,
    "migrated": migrated,
    "outputs": outputs,
    "halted": halted,
    "backup": backup,
    "pipelines": pipelines,
    "groups": groups,
    "retries": retries,
    "service": service,
    "sessions": sessions,
    "manifest": manifest,
}
# The kinds of the releases that lack some. Every other release must have all.
OLDER_KINDS = {
    "63fbeac": ["pipelines"],
    "bfcde3e": ["cluster", "backup", "pipelines", "groups", "service"],
}
# A server's reserve of disk space is random, so it would make each archive large. It may have any size.
KEPT_RESERVE_BYTES = 16
MAX_OBSERVATIONS = 3


def observe(programs: Programs, release: Path, kind: str) -> Responses:
    """Observe an archive. Start over if a change of leader has lost the response to a pull."""
    for _ in range(MAX_OBSERVATIONS - 1):
        with suppress(LostPullError):
            return observe_once(programs, release, kind)
    return observe_once(programs, release, kind)


def observe_once(programs: Programs, release: Path, kind: str) -> Responses:
    """Unpack an archive, and return what the programs say about its data."""
    seen = Responses()
    with tempfile.TemporaryDirectory() as directory:
        with tarfile.open(release / f"{kind}.tar.gz") as packed:
            packed.extractall(directory, filter="data")
        KINDS[kind].observe(programs, Path(directory), seen)
    return seen


def record(programs: Programs, release: Path) -> None:
    """Write an archive of each kind, and the release's own responses for it."""
    for kind, module in KINDS.items():
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            module.write(programs, directory)
            for reserve in directory.glob("**/.reserve"):
                os.truncate(reserve, KEPT_RESERVE_BYTES)
            with tarfile.open(release / f"{kind}.tar.gz", "w:gz") as packed:
                for part in sorted(directory.iterdir()):
                    packed.add(part, part.name)
    time.sleep(SOON_SECONDS)
    for kind in KINDS:
        (release / f"{kind}.json").write_text(observe(programs, release, kind).to_text())


def kinds_of(release: Path) -> list[str]:
    """Return the kinds of data that a release must have recorded."""
    return OLDER_KINDS.get(release.name, list(KINDS))
