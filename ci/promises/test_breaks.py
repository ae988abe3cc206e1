"""Additions pass the comparison with a release; removals and changed types don't."""

import unittest
from typing import Any

import flags
import responses
import schemas
import surface

TEXT, NUMBER = {"type": "string"}, {"type": "integer"}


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


class Breaks(unittest.TestCase):
    """Each case changes one thing."""

    def expect(self, released: surface.Surface, cases: list[tuple[surface.Surface, str | None]]) -> None:
        """Check the first break of each case, or that it has none."""
        stored = surface.from_text(surface.to_text(released))
        for current, expected in cases:
            self.assertEqual(next(surface.breaks(stored, current), None), expected)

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

    def test_stored_data(self) -> None:
        """Responses may gain fields, but keep their values."""
        for now, expected in [
            ([{"n": 1, "new": 2}], []),
            ([{"n": 2}], ["a [0] n: was 1, and is 2"]),
            ([{}], ["a [0] n: is gone"]),
            ([], ["a: had 1 items, and has 0"]),
        ]:
            self.assertEqual(list(responses.differences("a", [{"n": 1}], now)), expected)
