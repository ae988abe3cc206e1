"""Derives from the manifests which build runs which tests, so that no test is left out.

`cargo test` runs all tests of the default members. ci/feature-tests takes the other packages, and the tests
that need a feature. The two tables below are the only exceptions.
"""

import argparse
import json
import subprocess
import sys
from typing import Any

NOT_IN_FEATURE_TESTS = {
    "disruptor-pipeline",  # Its features are those of the runtime.
    "disruptor-server",  # Its feature only exports functions to ci/fuzz.
    "order",  # It has a step of its own.
}
# The test programs that `cargo test` can't run, by package and name.
OWN_STEPS = {
    ("cluster", "explorer"): "explore",
    ("disruptor-cli", "cluster"): "cluster-tests",
    ("disruptor-journal", "lost_writes"): "lost-writes",
    ("disruptor-server", "cluster"): "cluster-tests",
    ("sanitized", "memory"): "asan",
    ("sanitized", "races"): "tsan",
}


def with_features(metadata: dict[str, Any]) -> list[str]:
    """Return the names of the packages that ci/feature-tests takes."""
    return [
        package["name"]
        for package in metadata["packages"]
        if package["features"] or package["id"] not in metadata["workspace_default_members"]
        if package["name"] not in NOT_IN_FEATURE_TESTS
    ]


def further_programs(metadata: dict[str, Any]) -> set[str]:
    """Return the names of the test programs that only ci/feature-tests runs."""
    featured = with_features(metadata)
    return {
        target["name"]
        for package in metadata["packages"]
        if package["name"] in featured
        for target in package["targets"]
        if target["kind"] == ["test"] and target["test"]
        if target.get("required-features") or package["id"] not in metadata["workspace_default_members"]
    }


def left_out(metadata: dict[str, Any]) -> set[tuple[str, str]]:
    """Return the targets whose tests or doctests neither build runs."""
    featured = with_features(metadata)
    return {
        (package["name"], target["name"])
        for package in metadata["packages"]
        for target in package["targets"]
        if target["kind"][0] not in {"example", "bench", "custom-build"}
        if not target["test"]
        or (target["kind"] == ["lib"] and not target["doctest"])
        or (target.get("required-features") and package["name"] not in featured)
    }


def main() -> None:
    """Print cargo's arguments for ci/feature-tests, or check that the exceptions are as listed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=["with-features", "further-programs", "check"])
    command = parser.parse_args().command
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"]))
    if command == "with-features":
        print("--all-features", *(f"--package={name}" for name in with_features(metadata)))
    elif command == "further-programs":
        print(*(f"--test={name}" for name in sorted(further_programs(metadata))))
    elif differing := left_out(metadata) ^ OWN_STEPS.keys():
        sys.exit(
            "ci/targets.py: OWN_STEPS must list exactly the targets that `cargo test` leaves out. "
            f"Remove `test = false` and `doctest = false`, or correct the table, for {sorted(differing)}"
        )


main()
