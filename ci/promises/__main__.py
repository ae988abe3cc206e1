"""Checks that a build keeps the routes, fields, flags, config keys, data and clients of each release."""

import argparse
import io
import json
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path

import clients
import flags
import names
import schemas
import stored
import surface
from responses import Responses, differences
from server import API, ROOT, BrokenPromiseError, Programs, testkit

RELEASES = ROOT / "ci/released"
# Routes that the OpenAPI file doesn't list. Calling them fails if they are gone.
DASHBOARD, OPENAPI = "/", "/api/v1/openapi.json"
ENGINE_SCHEMA = "schemas/engine.schema.json"
RELEASES_WITHOUT_CLIENTS = {"63fbeac", "bfcde3e"}
# Most comparisons wait for elections and heartbeats, so more of them run at once than there are cores.
CONCURRENT_COMPARISONS = 10


def extract_sources(commit: str, directory: Path) -> Path:
    """Copy a commit's clients and its engine's schema from git into a directory, and return that."""
    command = ["git", "archive", commit, "clients/python", "clients/typescript", ENGINE_SCHEMA]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    hint = "if this clone lacks the commit, run git fetch --unshallow"
    testkit.require(ran.returncode == 0, f"git can't archive {commit}: {ran.stderr.decode()}{hint}")
    with tarfile.open(fileobj=io.BytesIO(ran.stdout)) as packed:
        packed.extractall(directory, filter="data")
    return directory


def surface_of(programs: Programs, sources: Path) -> surface.Surface:
    """Return what a version offers. The engine's schema is a file, which a test keeps up to date."""
    metrics: set[str] = set()
    for is_service in (True, False):
        with (
            tempfile.TemporaryDirectory() as directory,
            programs.serve(Path(directory), service=is_service) as server,
        ):
            server.call("GET", DASHBOARD)
            server.call("GET", "/health")
            api = json.loads(server.call("GET", OPENAPI))
            server.call("POST", API, json.dumps({"name": "one", "stages": {"all": {"filter": "true"}}}))
            server.call("PUT", f"{API}/one/groups/workers", "{}")
            metrics |= server.metrics()
    config = json.loads(subprocess.check_output([programs.disruptor, "config", "schema"]))
    return (
        schemas.of_api(api)
        | {("metrics", "has"): metrics}
        | schemas.of_config("server", config)
        | schemas.of_config("engine", json.loads((sources / ENGINE_SCHEMA).read_text()))
        | flags.of_program(programs.disruptor, "disruptor")
        | flags.of_program(programs.warehouse, "service")
        | names.of_clients(sources / "clients")
    )


def record(programs: Programs, release: Path, scratch: Path) -> None:
    """Write what released programs promise into a new directory."""
    sources = extract_sources(release.name, scratch)
    release.mkdir(parents=True)
    (release / "surface.tsv").write_text(surface.to_text(surface_of(programs, sources)))
    for language in clients.LANGUAGES:
        seen = clients.observe(programs, language, sources / "clients")
        (release / f"{language}.json").write_text(seen.to_text())
    stored.record(programs, release)


def compare(what: str, recorded: Path, observe: Callable[[], Responses]) -> list[str]:
    """Describe how an observation differs from the release's own."""
    try:
        return list(differences(f"{what}:", json.loads(recorded.read_text()), observe()))
    except (AssertionError, *testkit.NETWORK_ERRORS) as error:
        return [f"{what}: {error}"]


def start_comparisons(
    pool: ThreadPoolExecutor, programs: Programs, release: Path, scratch: Path
) -> list[Future[list[str]]]:
    """Open each archive of a release, and run each driver with its client, and with a changed one."""
    started = []
    for kind in stored.kinds_of(release):
        observe = partial(stored.observe, programs, release, kind)
        started.append(pool.submit(compare, f"stored {kind}", release / f"{kind}.json", observe))
    if release.name in RELEASES_WITHOUT_CLIENTS:
        return started
    released = extract_sources(release.name, scratch / release.name) / "clients"
    for language in clients.LANGUAGES:
        versions = {"released": released}
        if clients.code_of(language, ROOT / "clients") != clients.code_of(language, released):
            versions["current"] = ROOT / "clients"
        for version, directory in versions.items():
            observe = partial(clients.observe, programs, language, directory)
            what = f"the {version} {language} client"
            started.append(pool.submit(compare, what, release / f"{language}.json", observe))
    return started


def check(programs: Programs, scratch: Path) -> None:
    """Compare the programs and the clients with each release."""
    releases = sorted(path for path in RELEASES.iterdir() if path.is_dir())
    with ThreadPoolExecutor(CONCURRENT_COMPARISONS) as pool:
        comparisons = {release: start_comparisons(pool, programs, release, scratch) for release in releases}
        current = surface_of(programs, ROOT)
    for release in releases:
        released = surface.from_text((release / "surface.tsv").read_text())
        broken = list(surface.breaks(released, current))
        for comparison in comparisons[release]:
            broken += comparison.result()
        if broken:
            hint = "Restore these. After a rename, keep the old name as a visible alias."
            raise BrokenPromiseError("\n".join([f"users of {release.name} would break:", *broken, hint]))
        kinds = ", ".join(stored.kinds_of(release))
        print(f"promises: {len(released)} promises of {release.name} hold, and its data opens whole: {kinds}")
        if release.name not in RELEASES_WITHOUT_CLIENTS:
            print(f"promises: the clients of {release.name} work: {', '.join(clients.LANGUAGES)}")


def existing(path: Path) -> Path:
    """Return the absolute path of a program."""
    hint = "`.ci/run setup promises` builds and checks all of them"
    testkit.require(path.is_file(), f"there is no program {path}: {hint}")
    return path.resolve()


def main() -> None:
    """Check or record, as the arguments say."""
    parser = argparse.ArgumentParser(prog="python3 ci/promises", description=__doc__)
    parser.add_argument("programs", type=Path, help="has `disruptor` and ci/warehouse's, like target/debug")
    parser.add_argument("nats", type=Path, help="a nats-server, such as the one that ci/nats prints")
    parser.add_argument("--record", metavar="COMMIT", help="store the programs' promises as a release")
    arguments = parser.parse_args()
    try:
        programs = Programs(
            disruptor=existing(arguments.programs / "disruptor"),
            warehouse=existing(arguments.programs / "warehouse"),
            mailroom=existing(arguments.programs / "mailroom"),
            nats=existing(arguments.nats),
        )
        with tempfile.TemporaryDirectory() as scratch:
            if arguments.record:
                record(programs, RELEASES / arguments.record, Path(scratch))
            else:
                check(programs, Path(scratch))
    except (AssertionError, OSError, ValueError, subprocess.CalledProcessError) as error:
        sys.exit(f"promises: {error}")


main()
