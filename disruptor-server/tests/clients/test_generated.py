"""Runs the programs of docs/server/languages.md, which use generated clients."""

import json
import re
import subprocess
import sys
import unittest
from pathlib import Path

from servers import ORDERS, PROGRAMS, serve

API = json.loads((Path(__file__).parents[2] / "openapi.json").read_text())


class Generated(unittest.TestCase):
    def check_program(self, *command: str | Path) -> None:
        server = serve(self, "orders")
        output = subprocess.run([*command, server.url], stdout=subprocess.PIPE, text=True, check=True).stdout
        self.assertEqual(output, "read 0 ann 5\nread 1 ann 0\ndead 1 group:billing no quantity\n")
        group = server.call("GET", f"{ORDERS}/groups/billing")
        self.assertEqual((group["acknowledged"], group["dead"], group["lag"]), (1, 1, 0))

    def test_python(self) -> None:
        self.check_program(sys.executable, PROGRAMS / "typed.py")

    def test_typescript(self) -> None:
        self.check_program("node", PROGRAMS / "typed.mjs")

    def test_python_has_every_route_and_omits_only_request_bodies_that_are_not_json(self) -> None:
        modules = {it.stem.rstrip("_") for it in PROGRAMS.glob("disruptor_client/api/*/[!_]*.py")}
        operations = [operation for path in API["paths"].values() for operation in path.values()]
        self.assertEqual(sorted(modules), sorted(it["operationId"] for it in operations))
        log = (PROGRAMS / "generator.log").read_text()
        warnings = re.findall(r"^(?:WARNING|ERROR|Unable).*\n\n(.*)", log, re.MULTILINE)
        bodies = [body for it in operations for body in it.get("requestBody", {}).get("content", {}).items()]
        unsupported = {"application/x-ndjson", "text/plain"}
        expected = [f"Unsupported content type {media}" for media, _ in bodies if media in unsupported]
        # A service's binary input has no schema, because the generator writes invalid code otherwise.
        self.assertCountEqual(warnings, [*expected, "Missing schema"])
        self.assertNotIn("will not be generated", log)
