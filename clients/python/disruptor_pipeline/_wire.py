"""The frames of docs/reference/protocol.md."""

import struct
from collections.abc import Iterator

VERSION = 2
HELLO, CALL, QUERY, ACKNOWLEDGEMENT, RESUME, RECEIVED, LEAVE, CANCEL = range(1, 9)
WELCOME, REPLY, ANSWER, ERROR, SESSION, MESSAGE, HEARTBEAT, CLOSED = range(129, 137)
NEVER = -(2**63)
NONE = 2**64 - 1
AFTER = {"linearizable": -2, "stale": -1}
# Every server takes a message of this size.
BATCH_BYTES = 64 << 10
OK = 200
# The length and the kind, and then the number of a call.
_HEAD = struct.Struct("<IB")
_CALL_HEAD = struct.Struct("<IBQ")
# The number, the status and the sequence of a reply or an answer.
OUTCOME = struct.Struct("<QHq")


def frame(kind: int, layout: str = "", *fields: int | bytes, rest: bytes = b"") -> bytes:
    head = struct.pack(f"<B{layout}", kind, *fields)
    return struct.pack("<I", len(head) + len(rest)) + head + rest


def call(number: int, body: bytes) -> bytes:
    return _CALL_HEAD.pack(len(body) + 9, CALL, number) + body


def split(message: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the kind and the fields of each frame."""
    end = 0
    while end < len(message):
        length, kind = _HEAD.unpack_from(message, end)
        start, end = end + 5, end + 4 + length
        yield kind, message[start:end]


def batches(frames: list[bytes]) -> Iterator[bytearray]:
    batch = bytearray()
    for it in frames:
        if batch and len(batch) + len(it) > BATCH_BYTES:
            yield batch
            batch = bytearray()
        batch += it
    if batch:
        yield batch
