"""Checks that a `disruptor` keeps the routes, fields, flags, config keys and data of each release."""

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path

import flags
import schemas
import stored
import surface
from server import API, BrokenPromiseError, Programs

ROOT = Path(__file__).resolve().parents[2]
RELEASES = ROOT / "ci/released"
# Routes that the OpenAPI file doesn't list. Calling them fails if they are gone.
DASHBOARD, OPENAPI = "/", "/api/v1/openapi.json"


def surface_of(programs: Programs) -> surface.Surface:
    """Return what the programs offer. The engine's schema is a file, which a test keeps up to date."""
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
        | schemas.of_config("engine", json.loads((ROOT / "schemas/engine.schema.json").read_text()))
        | flags.of_program(programs.disruptor, "disruptor")
        | flags.of_program(programs.warehouse, "service")
    )


def record(programs: Programs, release: Path) -> None:
    """Write what released programs promise into a new directory."""
    release.mkdir(parents=True)
    (release / "surface.tsv").write_text(surface.to_text(surface_of(programs)))
    stored.record(programs, release)


def check(programs: Programs) -> None:
    """Compare the programs with each release."""
    current = surface_of(programs)
    for release in sorted(path for path in RELEASES.iterdir() if path.is_dir()):
        released = surface.from_text((release / "surface.tsv").read_text())
        broken = [*surface.breaks(released, current), *stored.breaks(programs, release)]
        if broken:
            hint = "Restore these. After a rename, keep the old name as a visible alias."
            raise BrokenPromiseError("\n".join([f"users of {release.name} would break:", *broken, hint]))
        kinds = ", ".join(stored.kinds_of(release))
        print(f"promises: {len(released)} promises of {release.name} hold, and its data opens whole: {kinds}")


def existing(name: str) -> Path:
    """Return the absolute path of a program."""
    if not Path(name).is_file():
        message = f"there is no program {name}: `.ci/run setup promises` builds and checks all of them"
        raise argparse.ArgumentTypeError(message)
    return Path(name).resolve()


def main() -> None:
    """Check or record, as the arguments say."""
    parser = argparse.ArgumentParser(prog="python3 ci/promises", description=__doc__)
    parser.add_argument("disruptor", type=existing, help="such as target/debug/disruptor")
    parser.add_argument("warehouse", type=existing, help="the service in ci/warehouse, of the same version")
    parser.add_argument("nats", type=existing, help="a nats-server, such as the one that ci/nats prints")
    parser.add_argument("--record", metavar="COMMIT", help="store the programs' promises as a release")
    arguments = parser.parse_args()
    programs = Programs(arguments.disruptor, arguments.warehouse, arguments.nats)
    try:
        if arguments.record:
            record(programs, RELEASES / arguments.record)
        else:
            check(programs)
    except (AssertionError, OSError, ValueError) as error:
        sys.exit(f"promises: {error}")


main()
