"""Additions pass the comparison with a release; removals and changed types don't."""

import tempfile
import unittest
from pathlib import Path
from typing import Any

import flags
import names
import responses
import schemas
import surface

TEXT, NUMBER = {"type": "string"}, {"type": "integer"}
PYTHON_CLIENT = """
__all__ = ["Client"]
class Client:
    def __init__(self):
        self.code, self._secret = 1, 2
    async def ask(self, name, body=None): ...
"""
JAVASCRIPT_CLIENT = """
export class Client {
  code = 1; #secret = 2;
  /** @param {string} name @param {{ after?: number }} [options] */
  ask(name, options) {}
}
"""


def fields(*required: str, **properties: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of an object."""
    return {"type": "object", "properties": properties, "required": list(required)}


def config(schema: dict[str, Any]) -> surface.Surface:
    """Return the surface of a configuration."""
    return schemas.of_config("a", schema)


def route(schema: dict[str, Any], path: str = "/a") -> surface.Surface:
    """Return the surface of a route with this response."""
    operation = {"responses": {"200": {"content": {"json": {"schema": {"$ref": "#/components/a"}}}}}}
    return schemas.of_api({"paths": {path: {"get": operation}}, "components": {"a": schema}})


def command(*options: str, usage: str = "") -> surface.Surface:
    """Return the surface of a command with these options."""
    lines = "".join(f"      {option}\n\n" for option in options)
    return flags.of_help("a", f"Usage: a [OPTIONS] {usage}\n\nOptions:\n{lines}")


def edited_client(file: str, old: str = "", new: str = "") -> surface.Surface:
    """Return the surface of a small client, after one replacement in its source."""
    is_python = file.endswith(".py")
    source = PYTHON_CLIENT if is_python else JAVASCRIPT_CLIENT
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, file)
        path.write_text(source.replace(old, new))
        return names.of_module(names.load(path)) if is_python else names.of_javascript(path)


class Breaks(unittest.TestCase):
    """Each case changes one thing."""

    def expect(self, released: surface.Surface, cases: list[tuple[surface.Surface, str | None]]) -> None:
        """Check the first break of each case, or that it has none."""
        stored = surface.from_text(surface.to_text(released))
        for current, expected in cases:
            self.assertEqual(next(surface.breaks(stored, current), None), expected)

    def expect_edits(self, file: str, cases: list[tuple[str, str, str | None]]) -> None:
        """Check that each replacement in a client causes this break among others, or none."""
        released = edited_client(file)
        for old, new, expected in cases:
            found = list(surface.breaks(released, edited_client(file, old, new)))
            if expected:
                self.assertIn(expected, found)
            else:
                self.assertEqual(found, [])

    def test_responses(self) -> None:
        """A client can read every response that it could read before."""
        self.expect(
            route(fields("n", n=NUMBER)),
            [
                (route(fields("n", "m", n=NUMBER, m=TEXT)) | route(TEXT, "/b"), None),
                (route({"allOf": [fields("n", n=NUMBER), fields(m=TEXT)]}), None),
                (route(fields("n", n=NUMBER), "/b"), "GET /a: is gone"),
                (route(fields("m", m=NUMBER)), "GET /a 200 json : no longer has n"),
                (route(fields("n", n=TEXT)), "GET /a 200 json .n: now returns string"),
                (route(fields("n", n={"type": ["integer", "null"]})), "GET /a 200 json .n: now returns null"),
            ],
        )

    def test_config_keys(self) -> None:
        """Every configuration that was valid stays so."""
        self.expect(
            config(fields(k={"enum": ["x"]})),
            [
                (config(fields(k={"enum": ["x", "y"]}, new=fields("inner", inner=TEXT))), None),
                (config(fields(k={"anyOf": [TEXT, NUMBER]})), None),
                (config(fields()), "a config .k: is gone"),
                (config(fields(k={"enum": ["y"]})), 'a config .k: no longer accepts string="x"'),
                (config(fields("new", k=TEXT, new=TEXT)), "a config : now requires new"),
            ],
        )

    def test_flags(self) -> None:
        """Every command line that was valid stays so."""
        self.expect(
            command("--old <X>"),
            [
                (command("--old <Y>", "--new"), None),
                (command("--new <X>\n          [alias: --old]"), None),
                (command("--new <X>"), "a --old: is gone"),
                (command("--old"), "a --old: no longer accepts value"),
                (command("--old <X>", usage="--old <X> <FILE>"), "a: now requires --old, argument 1"),
            ],
        )

    def test_python_names(self) -> None:
        """Every program that used the client still runs."""
        ask = "python Client.ask()"
        cases = [
            ("_secret", "_hidden", None),
            ("body=None", "body=None, *, new=1", None),
            ('["Client"]', "[]", "python exports: no longer has Client"),
            ("def ask", "def query", f"{ask}: is gone"),
            ("self.code", "self.kind", "python Client: no longer has code"),
            ("body=None", "data=None", f"{ask}: no longer has argument 2 body, body="),
            ("body=None", "*, body=None", f"{ask}: no longer has argument 2 body"),
            ("body=None", "body", f"{ask}: now requires body"),
            ("async def", "def", f"{ask}: no longer has await"),
        ]
        self.expect_edits("client.py", cases)

    def test_typescript_names(self) -> None:
        """Every program still compiles. Each case starts the compiler, so they are few."""
        ask = "typescript Client.ask()"
        cases = [
            ("after?: number", "after?: number, added?: number", None),
            ("ask(", "query(", f"{ask}: is gone"),
            ("[options]", "options", f"{ask}: now requires argument 2"),
        ]
        self.expect_edits("client.js", cases)

    def test_stored_data(self) -> None:
        """Responses may gain fields, but keep their values."""
        for now, expected in [
            ([{"n": 1, "new": 2}], []),
            ([{"n": 2}], ["a [0] n: was 1, and is 2"]),
            ([{}], ["a [0] n: is gone"]),
            ([], ["a: had 1 items, and has 0"]),
        ]:
            self.assertEqual(list(responses.differences("a", [{"n": 1}], now)), expected)
