"""Runs schemathesis for ci/api, and teaches it to send lines of JSON and which values to leave out."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import schemathesis

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/python"))
from testkit import Server, require

MAX_SUBJECT_BYTES = 256


@schemathesis.serializer("application/x-ndjson")
def lines(_: schemathesis.SerializationContext, value: Any) -> bytes:  # noqa: ANN401
    """Send an event as a line."""
    return (json.dumps(value) + "\n").encode()


def field_values(value: object) -> list[object]:
    """Return the values of a request's fields, and the items of those that are lists."""
    fields = value.values() if isinstance(value, dict) else []
    return [item for field in fields for item in (field if isinstance(field, list) else [field])]


@schemathesis.hook
def filter_case(_: schemathesis.HookContext, case: schemathesis.Case[Any]) -> bool:
    """Leave out single values, so that the checks of their routes can stay strict."""
    if case.path.endswith("/tickets"):
        # JSON Schema limits a string's characters, and the server limits its bytes.
        subject = str((case.query or {}).get("subject", ""))
        return not len(subject) <= MAX_SUBJECT_BYTES < len(subject.encode(errors="replace"))
    if "/service/" not in case.path and "/groups/" not in case.path:
        return True
    values = field_values(case.body)
    # JSON Schema counts 41.0 as an integer. The server doesn't, because a float may be a rounded sequence.
    has_whole_float = any(isinstance(value, float) and value.is_integer() for value in values)
    # A lease has the format `uint64`, whose limit schemathesis doesn't know.
    has_huge_integer = any(isinstance(value, int) and value >= 2**64 for value in values)
    # A duration is a string, but 0 needs no unit. Describing that would make every client's type a union.
    delay = case.body.get("delay") if isinstance(case.body, dict) else None
    return not (has_whole_float or has_huge_integer or (type(delay) is int and delay == 0))


def main(program: str, *options: str) -> None:
    """Start the program with the pipelines and the group of ci/api.toml, and check it."""
    with Server([program]) as server:
        for name in ("orders", "changed"):
            server.request("POST", "/api/v1/disruptor", {"name": name}).check()
        server.request("PUT", "/api/v1/disruptor/orders/groups/billing").check()
        command = ["schemathesis", "--config-file=ci/api.toml", "run", "disruptor-server/openapi.json"]
        command += [f"--url={server.url}", "--continue-on-failure", "--warnings=off", *options]
        status = subprocess.call(command)
        require(server.child.poll() is None, "the server has ended")
    sys.exit(status)


# schemathesis imports this file for its hooks.
if __name__ == "__main__":
    main(*sys.argv[1:])
