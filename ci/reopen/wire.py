"""Speaks docs/reference/protocol.md frame by frame, so that a client can stop at any point."""

import json
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import ClientConnection, connect

from server import TRANSIENT_STATUSES, testkit

VERSION = 2
# Stands for no call, and for no reply.
NO_SEQUENCE = -(2**63)
# A busy machine must not end a connection.
SILENCE_MILLISECONDS = 60_000
NO_SESSION = 2**64 - 1
# The length of the rest, and the kind.
HEAD = struct.Struct("<IB")
LENGTH_BYTES = 4

Fields = dict[str, Any]


class Kind(IntEnum):
    """The kinds of frame."""

    HELLO = 1
    CALL = 2
    QUERY = 3
    ACKNOWLEDGEMENT = 4
    RESUME = 5
    RECEIVED = 6
    LEAVE = 7
    WELCOME = 129
    REPLY = 130
    ANSWER = 131
    ERROR = 132
    SESSION = 133
    MESSAGE = 134
    HEARTBEAT = 135
    CLOSED = 136


def frame(kind: Kind, fields: bytes = b"") -> bytes:
    """Return a frame."""
    return HEAD.pack(1 + len(fields), kind) + fields


def call(number: int, command: object) -> bytes:
    """Return the frame of a call."""
    return frame(Kind.CALL, struct.pack("<Q", number) + json.dumps(command).encode())


def acknowledgement(below: int) -> bytes:
    """Return the frame that lets the service forget the replies below this number."""
    return frame(Kind.ACKNOWLEDGEMENT, struct.pack("<Q", below))


def split(message: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the kind and the fields of each frame in a message."""
    while message:
        length, kind = HEAD.unpack_from(message)
        yield kind, message[HEAD.size : LENGTH_BYTES + length]
        message = message[LENGTH_BYTES + length :]


def unpack(layout: str, names: str, fields: bytes) -> Fields:
    """Return the numbers at the start of a frame by their names, and the text after them as `rest`."""
    numbers = dict(zip(names.split(), struct.unpack_from(layout, fields), strict=True))
    return numbers | {"rest": fields[struct.calcsize(layout) :].decode()}


def decode(kind: int, fields: bytes) -> Fields | None:
    """Return the fields of a server's frame, unless it says nothing about the stored data."""
    if kind == Kind.SESSION:
        (session,) = struct.unpack_from("<Q", fields)
        return {"session": session}
    if kind == Kind.CLOSED:
        closed = unpack("<Q", "missed", fields)
        closed["closed"] = closed.pop("rest")
        return closed
    if kind == Kind.REPLY:
        decoded = unpack("<QHq", "reply status sequence", fields)
    elif kind == Kind.MESSAGE:
        decoded = unpack("<QqQ", "message sequence time", fields)
    else:
        return None
    decoded["json"] = json.loads(decoded.pop("rest"))
    return decoded


def open_socket(url: str, authorization: str) -> ClientConnection:
    """Open a WebSocket that has no deadlines of its own."""
    return connect(
        url.replace("http", "ws", 1),
        additional_headers={"Authorization": authorization},
        proxy=None,
        compression=None,
        open_timeout=testkit.PATIENCE_SECONDS,
        ping_interval=None,
    )


@dataclass
class Client:
    """What a client keeps between its connections."""

    id: int
    session: int = NO_SESSION
    # The number of messages that it has handled, and the time of the last one.
    received: int = 0
    received_time: int = 0

    def exchange(self, url: str, token: str, frames: list[bytes], count: int) -> list[Fields]:
        """Connect, send the frames, and return the first `count` frames that `decode` knows.

        A recovery or an election ends the connection. Repeating everything is then safe.
        """
        what = f"client {self.id} gets {count} frames"
        got = testkit.until(what, lambda: self.attempt(url, token, frames, count), pause_seconds=0.1)
        self.session = got[0].get("session", self.session)
        return got

    def attempt(self, url: str, token: str, frames: list[bytes], count: int) -> list[Fields] | None:
        """Return what `exchange` returns, or nothing if another attempt may succeed."""
        client = self.id.to_bytes(16, "little")
        hello = struct.pack("<H16sqIQq", VERSION, client, NO_SEQUENCE, SILENCE_MILLISECONDS, 0, NO_SEQUENCE)
        resume = struct.pack("<QQQ", self.session, self.received, self.received_time)
        try:
            with open_socket(url, f"Bearer {token}") as socket:
                socket.send(b"".join([frame(Kind.HELLO, hello), frame(Kind.RESUME, resume), *frames]))
                return read(socket, count)
        except ConnectionClosed:
            return None
        except InvalidStatus as error:
            if error.response.status_code in TRANSIENT_STATUSES:
                return None
            raise AssertionError(error) from error


def read(socket: ClientConnection, count: int) -> list[Fields] | None:
    """Return the next `count` frames, or nothing after an error that a retry may mend."""
    got: list[Fields] = []
    while len(got) < count:
        try:
            message = socket.recv(testkit.PATIENCE_SECONDS, decode=False)
        except TimeoutError as error:
            failure = f"expected {count} frames, and got only {got}"
            raise AssertionError(failure) from error
        for kind, fields in split(message):
            if kind == Kind.ERROR and len(got) < count:
                problem = json.loads(fields)
                is_transient = problem["status"] in TRANSIENT_STATUSES and problem["code"] != "service_failed"
                testkit.require(is_transient, f"the connection has ended with {problem}")
                return None
            if decoded := decode(kind, fields):
                got.append(decoded)
    return got[:count]
