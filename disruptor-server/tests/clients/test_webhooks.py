"""Receives webhooks, and verifies them with the library of the Standard Webhooks specification."""

import base64
import json
import os
import threading
import unittest
from dataclasses import dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote, unquote

from standardwebhooks.webhooks import Webhook, WebhookVerificationError
from testkit import RestartableServer, until

from servers import ORDERS, serve, start_cluster


def new_secret() -> str:
    return "whsec_" + base64.b64encode(os.urandom(32)).decode()


@dataclass
class Request:
    headers: dict[str, str]
    body: bytes
    is_accepted: bool

    def is_signed_by(self, secret: str) -> bool:
        try:
            Webhook(secret).verify(self.body, self.headers, json_parse=False)
        except WebhookVerificationError:
            return False
        return True


class Receiver(ThreadingHTTPServer):
    """Records requests, and responds with 500 to those with the key `failing`."""

    request_queue_size = 64

    def __init__(self, test: unittest.TestCase) -> None:
        """Listen on a free port until the test ends."""
        super().__init__(("127.0.0.1", 0), Handler)
        self.requests: list[Request] = []
        self.failing = ""
        self.url = f"http://127.0.0.1:{self.server_port}/"
        self.config = {"allow": {"targets": [f"127.0.0.1:{self.server_port}"]}}
        threading.Thread(target=self.serve_forever).start()
        test.addCleanup(self.server_close)
        test.addCleanup(self.shutdown)

    def definition(self, **options: object) -> dict[str, object]:
        """Return a pipeline that sends its events to this receiver."""
        return {"name": "orders", "stages": {"notify": {"http": {"url": self.url, **options}}}}

    def wait_for(self, body: bytes) -> Request:
        """Return the first request whose body contains these bytes."""
        return until(f"{body!r} arrives", lambda: next((it for it in self.requests if body in it.body), None))


class Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        length = int(self.headers.get("Content-Length", -1))
        # A killed server leaves its request incomplete.
        if length < 0 or len(body := self.rfile.read(length)) < length:
            return
        headers = {name.lower(): value for name, value in self.headers.items()}
        is_accepted = headers.get("disruptor-key") != self.server.failing
        self.server.requests.append(Request(headers, body, is_accepted))
        self.send_response_only(HTTPStatus.NO_CONTENT if is_accepted else HTTPStatus.INTERNAL_SERVER_ERROR)
        self.end_headers()


class Webhooks(unittest.TestCase):
    def test_signatures_are_valid_throughout_a_rotation(self) -> None:
        receiver, old, new = Receiver(self), new_secret(), new_secret()
        server, key = serve(self, config=receiver.config), "Zoë 100%\r\nx: y"
        server.call("POST", "/api/v1/disruptor", {"name": "orders"})
        steps: list[tuple[dict[str, object], list[bool]]] = [
            ({"secret": old}, [True, False]),
            ({"secret": new, "previous_secret": "***", "concurrency": 4}, [True, True]),
            ({"secret": new, "batch": 10}, [False, True]),
        ]
        for step, (options, expected) in enumerate(steps):
            revision = server.call("GET", ORDERS)["revision"]
            shown = server.call("PUT", f"{ORDERS}?revision={revision}", receiver.definition(**options))
            self.assertNotIn("whsec", json.dumps(shown))
            server.call("POST", f"{ORDERS}/events?key={quote(key)}", {"step": f"step-{step}"})
            request = receiver.wait_for(f"step-{step}".encode())
            self.assertEqual([request.is_signed_by(it) for it in (old, new)], expected)
            self.assertFalse(
                Request(request.headers, request.body + b" ", is_accepted=True).is_signed_by(new)
            )
        self.assertEqual(unquote(receiver.requests[0].headers["disruptor-key"]), key)

    def test_ids_and_the_order_of_keys_survive_a_restart(self) -> None:
        receiver = Receiver(self)
        server = serve(self, config=receiver.config)
        secret = self.hold_up_one_key(receiver, server, "local")
        server.kill()
        receiver.failing = ""
        server.start()
        self.check_deliveries(receiver, server, secret)

    def test_ids_and_the_order_of_keys_survive_a_failover(self) -> None:
        receiver = Receiver(self)
        servers = start_cluster(self, receiver.config)

        def pipelines() -> list[dict[str, str]]:
            return list(servers["a"].call("GET", "/api/v1/cluster")["pipelines"])

        secret = self.hold_up_one_key(receiver, servers["a"], "quorum")
        until("all replicas vote", lambda: len(pipelines()[0]["voters"]) == len(servers))
        servers.pop(until("there is a leader", lambda: pipelines()[0]["leader"])).kill()
        receiver.failing = ""
        self.check_deliveries(receiver, next(iter(servers.values())), secret)

    def hold_up_one_key(self, receiver: Receiver, server: RestartableServer, consistency: str) -> str:
        """Publish three events for each of three keys, while the first key fails. Return the secret."""
        secret, receiver.failing = new_secret(), "0"
        definition = receiver.definition(secret=secret, concurrency=4, attempts=10**6, max_backoff="200 ms")
        server.call("POST", "/api/v1/disruptor", definition | {"consistency": consistency})

        def publish(number: int) -> None:
            path = f"{ORDERS}/events?key={number % 3}"
            until("it is published", lambda: server.attempt("POST", path, number, f"event-{number}"))

        for number in range(9):
            publish(number)
        for number in (0, 7, 8):
            receiver.wait_for(str(number).encode())
        return secret

    def check_deliveries(self, receiver: Receiver, server: RestartableServer, secret: str) -> None:
        until("all is handled", lambda: server.call("GET", ORDERS)["status"]["stages"][0]["position"] == 9)
        self.assertTrue(all(it.is_signed_by(secret) for it in receiver.requests))
        ids = {(it.headers["webhook-id"], int(it.body)) for it in receiver.requests}
        self.assertEqual((len(ids), len(dict(ids))), (9, 9), "each event has one id of its own")
        accepted = dict.fromkeys(int(it.body) for it in receiver.requests if it.is_accepted)
        self.assertEqual(sorted(accepted, key=lambda number: number % 3), [0, 3, 6, 1, 4, 7, 2, 5, 8])
