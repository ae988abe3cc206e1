"""Collects what a program says about stored data, and compares it with what the release said."""

import json
from collections.abc import Callable, Iterator
from typing import Any

from server import API, Server, testkit

# Diagrams for humans: only their types are compared.
VOLATILE_FIELDS = {"text", "mermaid", "dot"}


class LostPullError(AssertionError):
    """A group's events are leased, but the response with them hasn't arrived."""


class Responses(dict[str, Any]):
    """Responses by their numbered requests, and other observations by their descriptions."""

    def note(
        self, server: Server, request: str, body: str | None = None, key: str | None = None, omit: str = ""
    ) -> list[Any]:
        """Send `METHOD PATH`, and keep the lines of the response. `omit` lists fields that vary by run."""
        method, path = request.split()
        return self.keep_lines(method, path, server.call(method, API + path, body, key), omit)

    def note_pull(self, server: Server, group: str, omit: str = "") -> None:
        """Pull all events from the group with this path, and keep them."""
        (pulled,) = self.note(server, f"POST {group}/pull?max=100&wait=60", omit=f"lease {omit}")
        # A leader that is deposed during a pull responds with 503, but its successor may have the leases.
        # The repeated pull then gets nothing until `ack_wait` ends.
        if not pulled["events"] and json.loads(server.call("GET", API + group))["pending"] > 0:
            message = f"the pull from {group} is empty, because its events are leased"
            raise LostPullError(message)

    def note_dead(
        self, server: Server, pipeline: str, omit: str = "", prepare: Callable[[], object] | None = None
    ) -> None:
        """Wait until a pipeline lists dead letters, and keep them. `prepare` runs before each request."""
        path = f"/{pipeline}/dead"

        def read() -> str:
            if prepare:
                prepare()
            # While there is no leader, a standby responds from its own copy, which may lag.
            return server.call("GET", API + path)

        self.keep_lines("GET", path, testkit.until(f"`{pipeline}` lists a dead letter", read), omit)

    def keep_lines(self, method: str, path: str, text: str, omit: str) -> list[Any]:
        """Keep the lines of a response, and return their values."""
        values = [json.loads(line) for line in text.splitlines()]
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
