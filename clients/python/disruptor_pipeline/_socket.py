"""From a URL and a token to an open WebSocket, or to a response over HTTP."""

import ipaddress
import logging
import re
import ssl
from http import HTTPStatus
from urllib.parse import urljoin, urlsplit
from urllib.request import HTTPHandler, HTTPSHandler, OpenerDirector, ProxyHandler, Request

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import InvalidStatus

from ._errors import ServiceError, problem

MAX_REDIRECTS = 5
REDIRECTS = {HTTPStatus.TEMPORARY_REDIRECT, HTTPStatus.PERMANENT_REDIRECT}
# A ticket without a user is accepted only in the URL.
PLAIN_TICKET = re.compile(r"\d+\.[0-9a-f]{8}\.[\w-]{43}")

# At a lower level, the library would log the token.
_LOGGER = logging.getLogger("disruptor_pipeline.websockets")
_LOGGER.setLevel(logging.INFO)


class Socket(ClientConnection):
    """Notices bytes before their message is complete, so that a slow link isn't taken for a silent server."""

    has_bytes = False
    url = ""

    def data_received(self, data: bytes) -> None:
        self.has_bytes = True
        super().data_received(data)


class _Connect(connect):
    """Leaves redirects to the caller, because the library would drop the token on the way to the leader."""

    def process_redirect(self, exc: Exception) -> Exception:
        return exc


def origin(url: str) -> str:
    """Return the part of a URL that names the server, without a user and a password."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"


def _is_loopback(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def check_token(token: object) -> str | None:
    """Return a token as it is sent. One from a file ends with a line break."""
    if token is None:
        return None
    if isinstance(token, str) and token.strip().isascii() and token.strip().isprintable():
        return token.strip()
    detail = "the token isn't a string of printable ASCII characters"
    raise ServiceError(400, "bad_request", detail, "check where the program reads its token")


def authorize(url: str, token: str | None) -> tuple[str, dict[str, str]]:
    """Return a URL and headers, one of which has the token."""
    if token and PLAIN_TICKET.fullmatch(token):
        return f"{url}{'&' if '?' in url else '?'}ticket={token}", {}
    return url, {"Authorization": f"Bearer {token}"} if token else {}


def post(
    url: str, headers: dict[str, str], body: bytes, tls: ssl.SSLContext | None, timeout_seconds: float
) -> tuple[int, bytes]:
    """Return a response's status and body. A `URLError` means that the request hasn't arrived."""
    # The default opener would follow redirects with the token.
    opener = OpenerDirector()
    opener.add_handler(HTTPSHandler(context=tls) if url.startswith("https:") else HTTPHandler())
    opener.add_handler(ProxyHandler({} if _is_loopback(url) else None))
    with opener.open(Request(url, body, headers), timeout=timeout_seconds) as response:  # noqa: S310
        return response.status, response.read()


async def open_socket(
    url: str, token: str | None, tls: ssl.SSLContext | None, redirects: list[str]
) -> Socket:
    """Follow redirects, and list them, so that the caller knows them even if it cancels this."""
    for _ in range(MAX_REDIRECTS):
        is_secure = url.startswith("https:")
        address, headers = authorize(url, token)
        try:
            socket = await _Connect(
                address.replace("http", "ws", 1),
                additional_headers=headers,
                ssl=(tls or True) if is_secure else None,
                # A proxy would reach its own machine instead of this one.
                proxy=None if _is_loopback(url) else True,
                compression=None,
                open_timeout=None,
                ping_interval=None,
                max_size=None,
                logger=_LOGGER,
                create_connection=Socket,
            )
        except InvalidStatus as error:
            response = error.response
        else:
            assert isinstance(socket, Socket)  # noqa: S101 - `create_connection` has made it
            socket.url = url
            return socket
        target = urlsplit(urljoin(url, response.headers.get("Location", "")))
        # The token must not leave TLS.
        if response.status_code not in REDIRECTS or (is_secure and target.scheme != "https"):
            raise problem(response.body, response.status_code)
        url = target._replace(query="").geturl()
        redirects.append(url)
    raise ServiceError(503, "not_leader", f"the servers have redirected {MAX_REDIRECTS} times")
