"""Runs each case of cases.toml against each client."""

import asyncio
import os
import re
import shlex
import sys
import tempfile
import tomllib
import unittest
from pathlib import Path
from typing import Any

from conformance import Driver, Run

HERE = Path(__file__).parent
DRIVERS = {
    "Rust": [os.environ["SWITCHBOARD"] + "-driver"],
    "AsyncPython": [sys.executable, str(HERE / "driver.py")],
    "BlockingPython": [sys.executable, str(HERE / "driver.py"), "--blocking"],
    "Node": ["node", "driver.mjs"],
    "Chromium": ["node", "driver.mjs", "--browser"],
}
if "DRIVER" in os.environ:
    DRIVERS["OtherClient"] = shlex.split(os.environ["DRIVER"])


class Conformance(unittest.IsolatedAsyncioTestCase):
    command: list[str]
    driver: Driver

    @classmethod
    def setUpClass(cls) -> None:
        cls.driver = Driver(cls.command, Path(cls.enterClassContext(tempfile.TemporaryDirectory())))
        cls.addClassCleanup(cls.driver.stop)

    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)


def method_for(case: dict[str, Any]) -> object:
    async def method(self: Conformance) -> None:
        await Run(self, self.driver, case).run()

    return method


CASES = tomllib.loads((HERE / "cases.toml").read_text())["case"]
METHODS = {"test_" + re.sub(r"\W+", "_", case["name"]): method_for(case) for case in CASES}
for client, command in DRIVERS.items():
    globals()[client] = type(client, (Conformance,), {"command": command, "__module__": __name__, **METHODS})
