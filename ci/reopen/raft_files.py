"""Reads enough of a replica's `raft` directory to tell what a start needs. See docs/reference/formats.md."""

import re
import struct
from collections.abc import Iterator
from pathlib import Path

SEGMENT_HEADER_BYTES = 4096
# The magic number, the length of the events, the first sequence, and the number of events.
FRAME_HEAD = struct.Struct("<4s8xI16xq8xI4x")
FRAME_ALIGNMENT_BYTES = 8
EVENT_LENGTH = struct.Struct("<I")
FIRST_CHUNK, LAST_CHUNK = 1, 2

RECORDS = ["entry", "vote", "truncate", "committed", "history"]
CONTENTS = ["blank", "change", "members"]
CHANGES = ["events", "begin", "progress", "state", "dead letter", "removed"]
CHUNKED = "several chunks"
ALL_KINDS = {*RECORDS, *CONTENTS, *CHANGES, CHUNKED}


def numbers(data: bytes) -> list[int]:
    """Read all bytes as unsigned LEB128."""
    encoded = re.findall(rb"[\x80-\xff]*[\x00-\x7f]", data)
    return [sum((byte & 0x7F) << (7 * place) for place, byte in enumerate(one)) for one in encoded]


def first_needed(raft: Path) -> int:
    """Return the first record of the log that the checkpoint doesn't cover."""
    *_, first, _end = numbers((raft / "checkpoint").read_bytes())
    # postcard doubles a signed number that isn't negative.
    return first // 2


def events(journal: Path) -> Iterator[tuple[int, bytes]]:
    """Yield the events of a journal that has reused no segment, with their sequences."""
    for segment in sorted(journal.glob("*.segment")):
        data = segment.read_bytes()
        offset = SEGMENT_HEADER_BYTES
        while data.startswith(b"DPJf", offset):
            _, length, first, count = FRAME_HEAD.unpack_from(data, offset)
            start = offset + FRAME_HEAD.size
            offset = start + length + -length % FRAME_ALIGNMENT_BYTES
            for sequence in range(first, first + count):
                (size,) = EVENT_LENGTH.unpack_from(data, start)
                start += EVENT_LENGTH.size
                yield sequence, data[start : start + size]
                start += size


def kinds_of(chunk: bytes) -> set[str]:
    """Return the kinds of the record that begins with this chunk."""
    flags, record, *fields = numbers(chunk[:64])
    kinds = {RECORDS[record]}
    if not flags & LAST_CHUNK:
        kinds.add(CHUNKED)
    if "entry" in kinds:
        _term, _leader, _index, content, *rest = fields
        kinds.add(CONTENTS[content])
        if "change" in kinds:
            kinds.add(CHANGES[rest[0]])
    return kinds


def kinds_after_checkpoint(raft: Path) -> set[str]:
    """Return the kinds of the records that a start reads."""
    (log,) = raft.glob("log-*")
    first = first_needed(raft)
    kinds: set[str] = set()
    for sequence, chunk in events(log):
        if sequence >= first and chunk[0] & FIRST_CHUNK:
            kinds |= kinds_of(chunk)
    return kinds
