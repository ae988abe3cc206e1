"""The servers of the tests that `ci/clients` runs."""

import os
import unittest
from collections.abc import Mapping
from pathlib import Path

from testkit import RestartableServer, free_port

# The directory with the manual's programs, which that script has extracted and compiled.
PROGRAMS = Path(os.environ["CLIENTS"])
ORDERS = "/api/v1/disruptor/orders"


def serve(
    test: unittest.TestCase, *options: str, config: Mapping[str, object] | None = None
) -> RestartableServer:
    """Run `disruptor serve` until the test ends."""
    return test.enterContext(RestartableServer([os.environ["DISRUPTOR"], "serve", *options], config=config))


def start_cluster(
    test: unittest.TestCase, config: Mapping[str, object] | None = None
) -> dict[str, RestartableServer]:
    """Start three servers, and return them by name."""
    peers = ",".join(f"{name}=127.0.0.1:{free_port()}" for name in "abc")
    return {name: serve(test, f"--node={name}", f"--peers={peers}", config=config) for name in "abc"}
