"""Teaches schemathesis to send lines of JSON, and which values to leave out: see ci/api."""

import json
from typing import Any

import schemathesis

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
