"""The socket, the frames and the errors of docs/reference/protocol.md."""

import json
import re
import ssl
import struct
from collections.abc import Iterator
from http import HTTPStatus
from urllib.parse import urljoin, urlsplit

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import InvalidStatus

VERSION = 1
HELLO, CALL, QUERY, ACKNOWLEDGEMENT, RESUME, RECEIVED, LEAVE = range(1, 8)
WELCOME, REPLY, ANSWER, ERROR, SESSION, MESSAGE, HEARTBEAT, CLOSED = range(129, 137)
NEVER, NONE, LINEARIZABLE = -(2**63), 2**64 - 1, -2
# Every server takes a message of this size.
BATCH_BYTES = 64 << 10
MAX_REDIRECTS = 5
# A ticket without a user is accepted only in the URL.
PLAIN_TICKET = re.compile(r"\d+\.[0-9a-f]{8}\.[\w-]{43}")


class ServiceError(Exception):
    """A refusal by the server, or a failure of the connection. Match on `code`."""

    reason: str | None = None
    """Why the session has closed: `left`, `expired`, `overflow`, `lost` or `unknown`."""
    missed: int | None = None
    """The number of messages that the closed session didn't get, if the service can tell."""

    def __init__(self, status: int, code: str, detail: str, hint: str | None = None) -> None:
        """Describe an error. Its status is as in HTTP, or 0 if no server has responded."""
        super().__init__(status, code, detail, hint)
        self.status, self.code, self.detail, self.help = status, code, detail, hint

    def __str__(self) -> str:
        return f"{self.detail}; {self.help}" if self.help else self.detail


def problem(payload: bytes | bytearray, status: int = 0) -> ServiceError:
    try:
        it = json.loads(payload)
        return ServiceError(it["status"], it["code"], it["detail"], it.get("help"))
    except (ValueError, LookupError, TypeError):
        return ServiceError(status, "unknown", f"the response has the status {status}", "check the URL")


def closed(reason: str, missed: int | None = None) -> ServiceError:
    error = ServiceError(410, "session_closed", f"the session has closed: {reason}", "open a new session")
    error.reason, error.missed = reason, missed
    return error


def not_resumed() -> ServiceError:
    detail = "the session can't be resumed: the token may only query, or the service has no sessions now"
    error = ServiceError(410, "session_closed", detail, "check the token's role, and open a new session")
    error.reason = "unknown"
    return error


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


class _Connect(connect):
    """Leaves redirects to the caller, because the library would drop the token on the way to the leader."""

    def process_redirect(self, exc: Exception) -> Exception:
        return exc


async def open_socket(url: str, token: str | None, tls: ssl.SSLContext | None) -> ClientConnection:
    is_plain_ticket = token and PLAIN_TICKET.fullmatch(token)
    headers = {"Authorization": f"Bearer {token}"} if token and not is_plain_ticket else None
    for _ in range(MAX_REDIRECTS):
        is_secure = url.startswith("https:")
        try:
            return await _Connect(
                url.replace("http", "ws", 1) + (f"?ticket={token}" if is_plain_ticket else ""),
                additional_headers=headers,
                ssl=(tls or True) if is_secure else None,
                compression=None,
                open_timeout=None,
                ping_interval=None,
                max_size=None,
            )
        except InvalidStatus as error:
            response = error.response
        target = urlsplit(urljoin(url, response.headers.get("Location", "")))
        # The token must not leave TLS.
        if response.status_code != HTTPStatus.TEMPORARY_REDIRECT or (is_secure and target.scheme != "https"):
            raise problem(response.body, response.status_code)
        url = target._replace(query="").geturl()
    raise ServiceError(503, "not_leader", f"the servers have redirected {MAX_REDIRECTS} times")
