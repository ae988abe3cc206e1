"""Collects what a program says about stored data, and compares it with what the release said."""

import json
from collections.abc import Iterator
from typing import Any

from server import API, Server

# Diagrams for humans: only their types are compared.
VOLATILE_FIELDS = {"text", "mermaid", "dot"}


class Responses(dict[str, Any]):
    """Responses by their numbered requests, and other observations by their descriptions."""

    def note(
        self, server: Server, request: str, body: str | None = None, key: str | None = None, omit: str = ""
    ) -> list[Any]:
        """Send `METHOD PATH`, and keep the lines of the response. `omit` lists fields that vary by run."""
        method, path = request.split()
        lines = server.call(method, API + path, body, key).splitlines()
        values = [json.loads(line) for line in lines]
        self[f"{len(self):02} {method} {API}{path}"] = without(values, set(omit.split()))
        return values

    def keep(self, what: str, value: object, omit: str = "") -> None:
        """Keep another observation, which may be repeated."""
        self[f"{len(self):02} {what}"] = without(value, set(omit.split()))

    def to_text(self) -> str:
        """Return JSON with a line for each response."""
        lines = (f"{json.dumps(request)}: {json.dumps(response)}" for request, response in self.items())
        return "{\n" + ",\n".join(lines) + "\n}\n"


def without(value: object, fields: set[str]) -> object:
    """Return a JSON value without these fields, at any depth."""
    if isinstance(value, dict):
        return {name: without(inner, fields) for name, inner in value.items() if name not in fields}
    return [without(inner, fields) for inner in value] if isinstance(value, list) else value


def differences(location: str, before: object, now: object) -> Iterator[str]:
    """Describe where `now` lacks or contradicts what `before` has. It may have more fields."""
    if isinstance(before, dict) and isinstance(now, dict):
        for name, value in before.items():
            if name not in now:
                yield f"{location} {name}: is gone"
            elif name not in VOLATILE_FIELDS or type(value) is not type(now[name]):
                yield from differences(f"{location} {name}", value, now[name])
    elif isinstance(before, list) and isinstance(now, list):
        if len(before) != len(now):
            yield f"{location}: had {len(before)} items, and has {len(now)}"
        for index, (first, second) in enumerate(zip(before, now, strict=False)):
            yield from differences(f"{location} [{index}]", first, second)
    elif type(before) is not type(now) or before != now:
        yield f"{location}: was {json.dumps(before)}, and is {json.dumps(now)}"
