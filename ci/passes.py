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
# What runs or configures every check.
GATE = [
    ".cargo",
    ".ci/run",
    "Cargo.toml",
    "ci/passes.py",
    "ci/setup",
    "ci/steps.sh",
    "ci/tests_run.py",
    "ci/tools.sh",
    "rust-toolchain*",
]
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


def files(patterns: list[str]) -> list[str]:
    """Return the files that these pathspecs match, committed or not."""
    listed = output("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *patterns)
    return sorted({name for name in listed.split("\0") if (ROOT / name).is_file()})


def scripts_named_in(path: str) -> set[str]:
    """Return the files in ci that a shell script names outside its comments."""
    lines = (ROOT / path).read_text().splitlines()
    code = "\n".join(line for line in lines if not line.lstrip().startswith("#"))
    return set(re.findall(r"\bci/[\w./-]*\w", code))


def included_by(path: str, *, has_doctests: bool) -> set[str]:
    """Return the files that a Rust source may include. Documentation counts if its examples are run."""
    found = set()
    for line in (ROOT / path).read_text().splitlines():
        if line.lstrip().startswith("//") or ("doc = " in line and not has_doctests):
            continue
        for name in re.findall(r'(?:#\[path = |include(?:_str|_bytes)?!\()"([^"]+)"', line):
            found.add(os.path.normpath(Path(path).parent / name))
        for module in re.findall(r"\bmod (\w+);", line):
            for directory in (Path(path).parent, Path(path).with_suffix("")):
                found |= {f"{directory}/{module}.rs", f"{directory}/{module}/mod.rs"}
    return found


def is_script(path: str) -> bool:
    """Return whether a file is a shell script in ci."""
    return path.startswith("ci/") and (path.endswith(".sh") or os.access(ROOT / path, os.X_OK))


def with_all_they_use(paths: list[str], *, has_doctests: bool) -> set[str]:
    """Return these files, the files that they include or run, and so on."""
    known = set(paths)
    unread = list(paths)
    while unread:
        path = unread.pop()
        used: set[str] = set()
        if path.endswith(".rs"):
            used = included_by(path, has_doctests=has_doctests)
        elif is_script(path) and path not in GATE:
            used = scripts_named_in(path)
        new = [name for name in used - known if (ROOT / name).is_file()]
        known.update(new)
        unread += new
    return known


def inputs(name: str) -> list[str]:
    """Return a line for everything that the result of a check depends on."""
    check = CHECKS[name]
    named = [f"ci/{name}", *check["files"], *check.get("tests", [])]
    for pattern in named:
        if not files([pattern]):
            sys.exit(f"ci/inputs.toml: `{pattern}` of [{name}] matches no file: correct or remove it")
    built = packages(check)
    folders = [match[1] for line in built if (match := re.search(r" \((\.[^)]*)\)", line))]
    sources = [f"{folder}/{part}" for folder in folders for part in ("Cargo.toml", "build.rs", "src")]
    paths = with_all_they_use(files([*GATE, *named]), has_doctests=check.get("doctests", False))
    # The check doesn't build the unit tests of its dependencies, so it doesn't need the pages that they read.
    used = with_all_they_use(files(sources), has_doctests=False)
    paths |= {path for path in used if not path.startswith("docs/")}
    return [
        output("rustc", "--version", "--verbose").replace("\n", "; "),
        json.dumps(check, sort_keys=True),
        *sorted(built),
        *(f"{path} {digest((ROOT / path).read_bytes())}" for path in sorted(paths)),
    ]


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
