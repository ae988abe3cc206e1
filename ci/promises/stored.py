"""Records a release's data of each kind as an archive, and opens the archives with the current programs."""

import json
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import backup
import cluster
import groups
import pipelines
import service
from responses import Responses, differences
from server import SOON_SECONDS, Programs

# Each module has `write`, which the release runs once, and `observe`, which every later version runs.
KINDS = {"pipelines": pipelines, "groups": groups, "service": service, "backup": backup, "cluster": cluster}
# The kinds that were added after a release.
NEWER_KINDS = {"63fbeac": {"groups", "service", "backup", "cluster"}}


def observe(programs: Programs, release: Path, kind: str) -> Responses:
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
            with tarfile.open(release / f"{kind}.tar.gz", "w:gz") as packed:
                for part in sorted(directory.iterdir()):
                    packed.add(part, part.name)
    time.sleep(SOON_SECONDS)
    for kind in KINDS:
        (release / f"{kind}.json").write_text(observe(programs, release, kind).to_text())


def kinds_of(release: Path) -> list[str]:
    """Return the kinds of data that a release must have recorded."""
    return [kind for kind in KINDS if kind not in NEWER_KINDS.get(release.name, ())]


def breaks(programs: Programs, release: Path) -> Iterator[str]:
    """Describe where the programs read a release's data differently."""
    for kind in kinds_of(release):
        before = json.loads((release / f"{kind}.json").read_text())
        try:
            yield from differences(f"stored {kind}:", before, observe(programs, release, kind))
        except AssertionError as error:
            yield f"stored {kind}: {error}"
