"""Checks that a `disruptor` keeps the routes, fields, flags, config keys and data of each release."""

import argparse
import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import data
import flags
import schemas
import surface
from server import BrokenPromiseError, serve

ROOT = Path(__file__).resolve().parents[2]
RELEASES = ROOT / "ci/released"
# Routes that the OpenAPI file doesn't list. Calling them fails if they are gone.
DASHBOARD, OPENAPI = "/", "/api/v1/openapi.json"


def surface_of(program: Path) -> surface.Surface:
    """Return what the program offers. The engine's schema is a file, which a test keeps up to date."""
    with tempfile.TemporaryDirectory() as directory, serve(program, Path(directory)) as server:
        server.call("GET", DASHBOARD)
        api = json.loads(server.call("GET", OPENAPI))
        server.call("POST", data.API, json.dumps({"name": "one", "stages": {"all": {"filter": "true"}}}))
        metrics = set(re.findall(r"^# TYPE (\S+)", server.call("GET", "/metrics"), re.MULTILINE))
    config = json.loads(subprocess.check_output([program, "config", "schema"]))
    return (
        schemas.of_api(api)
        | {("metrics", "has"): metrics}
        | schemas.of_config("server", config)
        | schemas.of_config("engine", json.loads((ROOT / "schemas/engine.schema.json").read_text()))
        | flags.of_program(program)
    )


def record(program: Path, release: Path) -> None:
    """Write what a released program promises into a new directory."""
    release.mkdir(parents=True)
    (release / "surface.tsv").write_text(surface.to_text(surface_of(program)))
    data.write(program, release / "data.tar.gz")
    seen = data.observe(program, release / "data.tar.gz")
    lines = (f"{json.dumps(request)}: {json.dumps(response)}" for request, response in seen.items())
    (release / "responses.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


def check(program: Path) -> None:
    """Compare the program with each release."""
    current = surface_of(program)
    releases = sorted(RELEASES.iterdir())
    for release in releases:
        released = surface.from_text((release / "surface.tsv").read_text())
        responses = json.loads((release / "responses.json").read_text())
        broken = [
            *surface.breaks(released, current),
            *data.differences("stored data:", responses, data.observe(program, release / "data.tar.gz")),
        ]
        if broken:
            hint = "Restore these. After a rename, keep the old name as a visible alias."
            raise BrokenPromiseError("\n".join([f"users of {release.name} would break:", *broken, hint]))
        print(f"promises: {len(released)} promises of {release.name} hold, and its data opens whole")


def main() -> None:
    """Check or record, as the arguments say."""
    parser = argparse.ArgumentParser(prog="python3 ci/promises", description=__doc__)
    parser.add_argument("program", type=Path, help="such as target/debug/disruptor")
    parser.add_argument("--record", metavar="COMMIT", help="store the promises of this program as a release")
    arguments = parser.parse_args()
    program = arguments.program.resolve()
    if not program.is_file():
        parser.error(f"there is no program {program}: run `cargo build -p disruptor-cli`")
    try:
        if arguments.record:
            record(program, RELEASES / arguments.record)
        else:
            check(program)
    except (BrokenPromiseError, OSError, ValueError) as error:
        sys.exit(f"promises: {error}")


main()
