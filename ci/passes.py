"""Hashes the inputs of the checks in ci/inputs.toml, and keeps the hashes of their last passes."""

import argparse
import hashlib
import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
PASSES = ROOT / "ci/passes.txt"
HEADER = (
    "# For each check, the hash of the inputs with which it last passed. Only .ci/run writes this file.\n"
)
CHECKS: dict[str, dict[str, Any]] = tomllib.loads((ROOT / "ci/inputs.toml").read_text())


def output(*command: str, rustflags: str = "") -> str:
    """Return what a command prints. Its errors go to the user."""
    environment = os.environ | {"RUSTFLAGS": rustflags, "CARGO_TERM_COLOR": "never"}
    return subprocess.check_output(command, cwd=ROOT, env=environment, text=True)


def packages(check: dict[str, Any]) -> set[str]:
    """Return the version, features and, for our own, the directory of each package that a check builds."""
    tree = ["cargo", "tree", "--quiet", "--locked", "--prefix=none", "--format={p} [{f}]"]
    trees = [output(*tree, *build.split(), rustflags=check.get("rustflags", "")) for build in check["builds"]]
    lines = "".join(trees).replace(f"({ROOT}", "(.").replace(" (*)", "").splitlines()
    return set(filter(None, lines))


def root_manifest(names: set[str]) -> dict[str, Any]:
    """Return the root's manifest without the parts that concern only other packages."""
    manifest = tomllib.loads((ROOT / "Cargo.toml").read_text())
    # Their effect is in the list of packages.
    for key in ("members", "default-members", "dependencies"):
        del manifest["workspace"][key]
    # No check builds the root's own tests.
    manifest.pop("test", None)
    for profile in manifest["profile"].values():
        overrides = profile.get("package", {})
        profile["package"] = {key: overrides[key] for key in overrides if key.split("@")[0] in {*names, "*"}}
    return manifest


def files(patterns: list[str]) -> list[str]:
    """Return the files that these pathspecs match, committed or not."""
    listed = output("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *patterns)
    return sorted({name for name in listed.split("\0") if (ROOT / name).is_file()})


def included(paths: list[str]) -> set[str]:
    """Return the files that these sources include from elsewhere, except for documentation."""
    pattern = re.compile(
        r'^(?!\s*//).*(?:#\[path = |include(?:_str|_bytes)?!\()"([^"]+)(?<!\.md)"', re.MULTILINE
    )
    sources = [Path(path) for path in paths if path.endswith(".rs")]
    found = ((path, name) for path in sources for name in pattern.findall((ROOT / path).read_text()))
    return {os.path.normpath(path.parent / name) for path, name in found}


def inputs(name: str) -> list[str]:
    """Return a line for everything that the result of a check depends on."""
    check = CHECKS[name]
    for pattern in check["files"]:
        if not files([pattern]):
            sys.exit(f"ci/inputs.toml: `{pattern}` of [{name}] matches no file: correct or remove it")
    built = packages(check)
    folders = [match[1] for line in built if (match := re.search(r" \((\.[^)]*)\)", line))]
    sources = [f"{folder}/{part}" for folder in folders for part in ("Cargo.toml", "build.rs", "src")]
    paths = files([f"ci/{name}", ".cargo", "rust-toolchain*", *check["files"], *sources])
    paths = files([*paths, *included(paths)])
    return [
        output("rustc", "--version", "--verbose").replace("\n", "; "),
        json.dumps(check, sort_keys=True),
        json.dumps(root_manifest({line.split()[0] for line in built}), sort_keys=True),
        *sorted(built),
        *(f"{path} {digest(content(path))}" for path in paths if path != "Cargo.toml"),
    ]


def content(path: str) -> bytes:
    """Return a file, without the setting that only makes the compiler faster."""
    whole = (ROOT / path).read_bytes()
    return re.sub(rb"#.*\nMALLOC_CONF = .*\n\n", b"", whole) if path == ".cargo/config.toml" else whole


def digest(data: bytes) -> str:
    """Return a hash that is short enough to read in a diff."""
    return hashlib.sha256(data).hexdigest()[:32]


def hash_of(name: str) -> str:
    """Return the hash of a check's inputs."""
    return digest("\n".join(inputs(name)).encode())


def store(name: str, passed: str | None) -> None:
    """Replace or remove the line of a check."""
    lines = PASSES.read_text().splitlines() if PASSES.exists() else []
    kept = [line for line in lines if line.partition(" ")[0] in CHECKS.keys() - {name}]
    PASSES.write_text(
        HEADER + "".join(f"{line}\n" for line in sorted(kept + [f"{name} {passed}"] * bool(passed)))
    )


def main() -> None:
    """Do what the arguments say."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["list", "hash", "forget", "record"])
    parser.add_argument("check", choices=CHECKS)
    parser.add_argument("hash", nargs="?", help="for `record`: the hash from before the check ran")
    arguments = parser.parse_args()
    if arguments.action == "list":
        print("\n".join(inputs(arguments.check)))
    elif arguments.action == "hash":
        print(hash_of(arguments.check))
    elif arguments.action == "forget":
        store(arguments.check, None)
    elif arguments.hash == hash_of(arguments.check):
        store(arguments.check, arguments.hash)
    else:
        sys.exit(
            f"the inputs of {arguments.check} changed while it ran: run `.ci/run {arguments.check}` again"
        )


try:
    main()
except subprocess.CalledProcessError as error:
    hint = "If a lock file is out of date, run it without --locked, and commit the file."
    sys.exit(f"ci/passes.py: `{subprocess.list2cmdline(error.cmd)}` failed, for the reason above. {hint}")
