"""Between JSON and the types that generators make from a service's contract."""

import json
from enum import Enum
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin


def _to_json(value: Any) -> object:  # noqa: ANN401
    if isinstance(value, Enum):
        return value.value
    if hasattr(value, "to_dict"):
        return value.to_dict()
    if hasattr(value, "model_dump"):
        return value.model_dump(mode="json", by_alias=True)
    message = f"a value of the type {type(value).__name__} can't be sent as JSON"
    raise TypeError(message)


_ENCODER = json.JSONEncoder(allow_nan=False, default=_to_json)
_DECODER = json.JSONDecoder()


def encode(value: object) -> bytes:
    """Return bytes as they are, and any other value as JSON."""
    return value if isinstance(value, bytes) else _ENCODER.encode(value).encode()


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
            # The keys of JSON are always text.
            return {key_kind(key): _convert(item, item_kind) for key, item in _expect(value, dict).items()}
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
        return float(_expect(value, int | float))
    if kind in {str, int, bool, list, dict, NoneType}:
        return _expect(value, kind)
    # JSON already is a `TypedDict`, a `Literal` or `Any`.
    return value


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
