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


def frame(kind: int, layout: str = "", *fields: int | bytes, rest: bytes = b"") -> bytes:
    head = struct.pack(f"<B{layout}", kind, *fields)
    return struct.pack("<I", len(head) + len(rest)) + head + rest


def split(message: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the kind and the fields of each frame."""
    end = 0
    while end < len(message):
        length, kind = struct.unpack_from("<IB", message, end)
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
