"""Between JSON and the types that generators make from a service's contract."""

import json
import math
from enum import Enum
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin

# No server reads JSON that is nested this deeply, and the stack is far from its end.
MAX_DEPTH = 200

_EXACT_TYPES = frozenset({int, bool, NoneType})
_ENCODER = json.JSONEncoder(check_circular=False, allow_nan=False)
_DECODER = json.JSONDecoder()


class _UnsendableError(Exception):
    """A part that JSON would change. Each enclosing part adds its key."""

    def __init__(self, kind: type[Exception], text: str) -> None:
        self.kind, self.text = kind, text
        self.keys: list[object] = []


def encode(value: object) -> bytes:
    """Return bytes as they are, and any other value as JSON. Raise an error if JSON would change it."""
    if isinstance(value, bytes):
        return value
    try:
        return _ENCODER.encode(_to_plain(value, 0)).encode()
    except _UnsendableError as error:
        place = "".join(f"[{key!r}]" for key in error.keys[::-1][:16])
        message = f"`value{place}` {error.text}"
        raise error.kind(message) from None


def _to_plain(value: Any, depth: int) -> object:  # noqa: ANN401
    if depth > MAX_DEPTH:
        raise _UnsendableError(ValueError, "contains itself, or is nested too deeply; refer to parts by ids")
    if isinstance(value, dict):
        return _to_plain_dict(value, depth)
    # A named tuple would lose its names, and a struct would take its fields by position.
    if isinstance(value, (list, tuple)) and not hasattr(value, "_fields"):
        return _to_plain_list(value, depth)
    if isinstance(value, str):
        return _checked_text(value)
    if isinstance(value, float) and not math.isfinite(value):
        raise _UnsendableError(ValueError, f"is {value}, which JSON lacks; send a finite number, or None")
    if value is None or isinstance(value, (int, float)):
        return value
    return _to_plain(_unwrap(value), depth + 1)


def _to_plain_list(items: list[Any] | tuple[Any, ...], depth: int) -> list[object]:
    plain: list[object] = []
    try:
        for item in items:
            plain.append(item if type(item) in _EXACT_TYPES else _to_plain(item, depth + 1))  # noqa: PERF401
    except _UnsendableError as error:
        error.keys.append(len(plain))
        raise
    return plain


def _to_plain_dict(fields: dict[Any, Any], depth: int) -> dict[str, object]:
    plain: dict[str, object] = {}
    for key, item in fields.items():
        name = key if type(key) is str and key.isascii() else _to_name(key)
        if name in plain:
            text = f"has two keys that JSON writes as {name!r}; use keys of one type"
            raise _UnsendableError(ValueError, text)
        is_exact = type(item) in _EXACT_TYPES or (type(item) is str and item.isascii())
        try:
            plain[name] = item if is_exact else _to_plain(item, depth + 1)
        except _UnsendableError as error:
            error.keys.append(key)
            raise
    return plain


def _to_name(key: object) -> str:
    if isinstance(key, Enum):
        return _to_name(key.value)
    if isinstance(key, str):
        return _checked_text(str.__str__(key))
    if isinstance(key, int) or (isinstance(key, float) and math.isfinite(key)):
        return _ENCODER.encode(key)
    raise _UnsendableError(TypeError, f"has the key {key!r}, which JSON lacks; use text or numbers as keys")


def _checked_text(text: str) -> str:
    try:
        text.encode()
    except UnicodeEncodeError:
        cause = "has a surrogate, which UTF-8 lacks; decode its source with the right encoding"
        raise _UnsendableError(ValueError, cause) from None
    return text


def _unwrap(value: Any) -> object:  # noqa: ANN401
    if isinstance(value, Enum):
        return value.value
    if hasattr(value, "to_dict"):
        return value.to_dict()
    if hasattr(value, "model_dump"):
        dumped = value.model_dump(mode="json", by_alias=True)
        _check_dump(value.model_dump(by_alias=True), dumped)
        return dumped
    hint = "send a dict, a list, text or a number, or give its class a method `to_dict`"
    raise _UnsendableError(TypeError, f"is a {type(value).__name__}, which JSON lacks; {hint}")


def _check_dump(original: object, dumped: object) -> None:
    """Refuse what pydantic's JSON has replaced or merged without an error."""
    if isinstance(original, float) and dumped is None:
        _to_plain(original, 0)
    if hasattr(original, "get_secret_value") and dumped == str(original) != original.get_secret_value():
        raise _UnsendableError(TypeError, "is a secret, which would be sent as stars; send its value")
    if isinstance(original, dict) and isinstance(dumped, dict):
        if len(original) != len(dumped):
            _to_plain_dict(dict.fromkeys(original), 0)
        parts = list(zip(dumped, original.values(), dumped.values(), strict=False))
    elif isinstance(original, (list, tuple)) and isinstance(dumped, list):
        parts = list(zip(range(len(dumped)), original, dumped, strict=False))
    else:
        return
    for key, part, dumped_part in parts:
        try:
            _check_dump(part, dumped_part)
        except _UnsendableError as error:
            error.keys.append(key)
            raise


def decode(payload: bytes, kind: object) -> Any:  # noqa: ANN401
    """Return JSON as a value of this type, or as it is without one. Raise `ValueError` if it doesn't fit."""
    # The server has sent one value, so nothing needs to be checked after it.
    value, _ = _DECODER.raw_decode(payload.decode().lstrip())
    return value if kind is None else _convert(value, kind)


def _convert(value: Any, kind: Any) -> Any:  # noqa: ANN401
    try:
        if get_origin(kind) in {Union, UnionType}:
            return _convert_to_any(value, get_args(kind))
        if get_origin(kind) is list:
            return [_convert(item, get_args(kind)[0]) for item in _expect(value, list)]
        if get_origin(kind) is dict:
            key_kind, item_kind = get_args(kind)
            # The keys of JSON are always text, and `bool("false")` is true.
            to_key = {"true": True, "false": False}.__getitem__ if key_kind is bool else key_kind
            return {to_key(key): _convert(item, item_kind) for key, item in _expect(value, dict).items()}
        return _convert_to_class(value, kind)
    except (LookupError, TypeError, AttributeError) as error:
        message = f"it isn't a {getattr(kind, '__name__', kind)}: {error!r}"
        raise ValueError(message) from error


def _convert_to_class(value: Any, kind: Any) -> Any:  # noqa: ANN401
    if hasattr(kind, "from_dict"):
        return kind.from_dict(_expect(value, dict))
    if hasattr(kind, "model_validate"):
        return kind.model_validate(value)
    if isinstance(kind, type) and issubclass(kind, Enum):
        return kind(value)
    if kind is float:
        return _to_float(_expect(value, int | float))
    if kind in {str, int, bool, list, dict, NoneType}:
        return _expect(value, kind)
    # JSON already is a `TypedDict`, a `Literal` or `Any`.
    return value


def _to_float(number: float) -> float:
    if isinstance(number, bool) or float(number) != number:
        message = f"a float would change {number}"
        raise TypeError(message)
    return float(number)


def _convert_to_any(value: object, kinds: tuple[object, ...]) -> Any:  # noqa: ANN401
    causes = []
    for kind in kinds:
        try:
            return _convert(value, kind)
        except ValueError as error:
            causes.append(str(error))
    raise ValueError("; ".join(causes))


def _expect(value: Any, kind: type | UnionType) -> Any:  # noqa: ANN401
    if not isinstance(value, kind):
        message = f"found a {type(value).__name__}"
        raise TypeError(message)
    return value
