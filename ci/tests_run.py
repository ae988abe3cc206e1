"""Reads the output of the gate's steps, and fails for each test in the sources that they should have run.

A test belongs to the check that names the longest part of its path under `tests` in ci/inputs.toml. All
other tests belong to the steps that always run.
"""

import argparse
import re
import subprocess
import sys
import tomllib
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
ALWAYS = "always"
# The process that another test starts from its own program.
HELPER = "child"

RUST_TEST = re.compile(
    r"""^(?P<attributes>(?:[ \t]*\#\[.*\n)*?[ \t]*\#\[(?:\w+::)*test\b(?s:.*?))
    (?:^|\])[ \t]*(?:pub\S*\ )?(?:async\ )?fn\ (?P<name>[$\w]+)""",
    re.MULTILINE | re.VERBOSE,
)
PYTHON_TEST = re.compile(r"^(?P<attributes>)[ \t]+(?:async )?def (?P<name>test\w*)\(\s*self", re.MULTILINE)
# A server's log may interrupt a line of results anywhere but within the test's name.
RUST_RESULT = re.compile(r"test (?:\w+::)*(\w+)(?: - should panic)? \.\.\. (?!ignored)")
RUST_IGNORED = re.compile(r"test (?:\w+::)*(\w+)(?: - should panic)? \.\.\. ignored")
PYTHON_RESULT = re.compile(r"\([\w.]+\.(test\w*)\)(?!(?:\n.*)? \.\.\. skipped)")


@dataclass(frozen=True)
class Test:
    """A test function in the sources."""

    path: Path
    name: str
    attributes: str


def all_tests() -> Iterator[Test]:
    """List the tests in Rust and Python, committed or not."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "*.rs", "*.py"]
    for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0"):
        path = Path(name)
        if not (ROOT / path).is_file():
            continue
        pattern = RUST_TEST if path.suffix == ".rs" else PYTHON_TEST
        for found in pattern.finditer((ROOT / path).read_text()):
            if found["name"] != HELPER:
                yield Test(path, found["name"], found["attributes"])


def owner(test: Test, claims: dict[Path, str]) -> str:
    """Return the check that must run a test."""
    claimed = (claims[path] for path in (test.path, *test.path.parents) if path in claims)
    check = next(claimed, ALWAYS)
    # That check turns all features on.
    if check == "feature-tests" and "cfg(not(feature" in test.attributes:
        return ALWAYS
    return check


def main() -> None:
    """Compare the output with the sources."""
    checks = tomllib.loads((ROOT / "ci/inputs.toml").read_text())
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("check", choices=[ALWAYS, *checks])
    parser.add_argument("output", type=Path, help="a file with all that the check has printed")
    arguments = parser.parse_args()

    claims = {Path(path): name for name, check in checks.items() for path in check.get("tests", [])}
    tests = [test for test in all_tests() if owner(test, claims) == arguments.check]
    output = arguments.output.read_text(errors="replace")
    # Tests in different files may have the same name.
    written = Counter(test.name for test in tests)
    ran = Counter(RUST_RESULT.findall(output) + PYTHON_RESULT.findall(output))
    named = [test for test in tests if not test.name.startswith("$")]
    missing = [f"{test.path}: {test.name}" for test in named if ran[test.name] < written[test.name]]
    # Only the output has the names that a macro gives its tests.
    if tests:
        missing += sorted(set(RUST_IGNORED.findall(output)) - {HELPER, *ran, *written})
    if not ran:
        missing += [f"{test.path}: those of a macro" for test in tests if test not in named]
    if missing:
        steps = "No step that always runs" if arguments.check == ALWAYS else f"Nothing in {arguments.check}"
        fix = "Run them there, or add their path to `tests` of the check that does, in ci/inputs.toml."
        sys.exit("\n".join([f"{steps} has run these tests:", *missing, fix]))
    if tests:
        print(f"{arguments.check}: all its tests have run")


main()
