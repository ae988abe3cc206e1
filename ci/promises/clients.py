"""Runs the programs in `drivers` with a version of the Python or TypeScript client, against the mailroom."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import mailroom
from relay import Relay
from responses import Responses
from server import TOKEN, TOOLS, BrokenPromiseError, Programs, testkit
from wire import Kind

DRIVERS = Path(__file__).with_name("drivers")
CODE = {"python": ["disruptor_pipeline/**/*.py"], "typescript": ["*.js", "package.json"]}
LANGUAGES = list(CODE)
# The server sends a heartbeat within a third of this time.
SILENCE = "6 s"


def install(language: str, clients: Path, directory: Path) -> list[str]:
    """Put a driver beside a copy of its client, where it finds the client by name, and return its command."""
    shutil.copytree(clients / language, directory, ignore=shutil.ignore_patterns("node_modules"))
    if language == "python":
        return [sys.executable, shutil.copy(DRIVERS / "drive.py", str(directory))]
    (directory / "node_modules").symlink_to(TOOLS / "node_modules")
    return ["node", shutil.copy(DRIVERS / "drive.mjs", str(directory))]


def code_of(language: str, clients: Path) -> dict[Path, bytes]:
    """Return the files that decide how a client behaves."""
    package = clients / language
    paths = [path for pattern in CODE[language] for path in package.glob(pattern)]
    return {path.relative_to(package): path.read_bytes() for path in paths}


def run(command: list[str]) -> Responses:
    """Run a driver, and return what it has seen."""
    # Without the other variables, no client uses a proxy.
    env = {"PATH": os.environ["PATH"]}
    try:
        ran = subprocess.run(
            command, env=env, capture_output=True, text=True, timeout=testkit.PATIENCE_SECONDS, check=False
        )
    except subprocess.TimeoutExpired as error:
        failure = f"the driver waits for a frame that doesn't come: {error.stderr!r}"
        raise BrokenPromiseError(failure) from error
    testkit.require(ran.returncode == 0, f"the driver fails: {ran.stderr}")
    return Responses(json.loads(ran.stdout))


def observe(programs: Programs, language: str, clients: Path) -> Responses:
    """Return what a driver sees with the client in the directory `clients`, and what the relay has seen."""
    with (
        tempfile.TemporaryDirectory() as directory,
        programs.serve_mailroom(Path(directory), read_timeout=SILENCE) as server,
        Relay(server.url) as relay,
    ):
        given = {
            "url": server.url,
            "relay_url": relay.url,
            "token": TOKEN,
            "user_ticket": mailroom.ticket(server, "ttl=86400&subject=anna"),
            "connect_ticket": mailroom.ticket(server, "ttl=86400&connect=true"),
            "read_ticket": mailroom.ticket(server, "ttl=86400"),
        }
        seen = run([*install(language, clients, Path(directory, "client")), json.dumps(given)])
    lacking = [kind.name for kind in Kind if kind not in relay.kinds]
    testkit.require(not lacking, f"nobody has sent these frames: {lacking}")
    testkit.require(relay.has_lost_reply, "no call had to be sent again")
    return seen
