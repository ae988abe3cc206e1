"""Stands between a client and a server, notes the kinds of their frames, and provokes the rare ones."""

import threading
from contextlib import ExitStack, suppress

from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import ClientConnection
from websockets.sync.server import ServerConnection, serve

import wire
from server import testkit
from wire import Kind

# A call with this text reaches the service, but the connection ends instead of its first reply.
LOSE_REPLY = b"lose the reply"
# A call with this text waits until the server has sent a heartbeat.
AWAIT_HEARTBEAT = b"await a heartbeat"


class Relay(ExitStack):
    """Listens at `url` until its `with` block ends. It serves one client."""

    def __init__(self, server_url: str) -> None:
        """Start to listen."""
        super().__init__()
        self.server_url = server_url
        self.kinds: set[int] = set()
        self.is_losing_reply = False
        self.has_lost_reply = False
        self.heartbeat = threading.Event()
        listener = serve(self.connect, testkit.HOST, 0, open_timeout=None, ping_interval=None)
        self.url = f"http://{testkit.HOST}:{listener.socket.getsockname()[1]}"
        threading.Thread(target=listener.serve_forever).start()
        self.callback(listener.shutdown)

    def connect(self, client: ServerConnection) -> None:
        """Relay one connection."""
        if not client.request:
            return
        url = self.server_url + client.request.path
        authorization = client.request.headers.get("Authorization")
        with suppress(InvalidStatus, OSError), wire.open_socket(url, authorization) as server:
            threading.Thread(target=self.pass_requests, args=(client, server), daemon=True).start()
            self.pass_responses(server, client)

    def note(self, message: bytes) -> set[int]:
        """Note and return the kinds of a message's frames."""
        kinds = {kind for kind, _ in wire.split(message)}
        self.kinds |= kinds
        return kinds

    def pass_requests(self, client: ServerConnection, server: ClientConnection) -> None:
        """Copy the client's messages until either side closes."""
        with suppress(ConnectionClosed):
            while True:
                message = client.recv(decode=False)
                self.note(message)
                if LOSE_REPLY in message and not self.has_lost_reply:
                    self.is_losing_reply = True
                if AWAIT_HEARTBEAT in message:
                    self.heartbeat.wait(testkit.PATIENCE_SECONDS)
                server.send(message)
        server.close()

    def pass_responses(self, server: ClientConnection, client: ServerConnection) -> None:
        """Copy the server's messages until either side closes, or a reply is to be lost."""
        with suppress(ConnectionClosed):
            while True:
                message = server.recv(decode=False)
                kinds = self.note(message)
                if Kind.HEARTBEAT in kinds:
                    self.heartbeat.set()
                if Kind.REPLY in kinds and self.is_losing_reply:
                    self.is_losing_reply = False
                    self.has_lost_reply = True
                    return
                client.send(message)
