"""The servers of the tests that `ci/clients` runs."""

import os
import unittest
from collections.abc import Mapping
from pathlib import Path

from testkit import Nats, RestartableServer, free_port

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
    """Start a nats-server and three servers, and return the servers by name."""
    nats = test.enterContext(Nats([os.environ["NATS_SERVER"]]))
    gossip = {name: f"127.0.0.1:{free_port()}" for name in "abc"}
    options = ["--cluster", f"--nats={nats.url}", *(f"--seed={it}" for it in gossip.values())]
    return {
        name: serve(test, *options, f"--node={name}", f"--cluster-bind={address}", config=config)
        for name, address in gossip.items()
    }
