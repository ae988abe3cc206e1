"""A proxy between workers and servers. It records their requests, and judges the record."""

import http.client
import json
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from math import inf

from testkit import NETWORK_ERRORS


@dataclass
class Exchange:
    """A pull or an ack. `sent` and `answered` are readings of a counter that orders all exchanges."""

    is_ack: bool
    sent: int
    # The events that the pull delivered, or that the ack named.
    sequences: list[int] = field(default_factory=list)
    # The events whose acknowledgement the server confirmed.
    confirmed: set[int] = field(default_factory=set)
    answered: float = inf


def earliest(pairs: Iterable[tuple[int, float]]) -> dict[int, float]:
    """Return the earliest time for each sequence. Any other sequence maps to infinity."""
    return defaultdict(lambda: inf, sorted(pairs, reverse=True))


def find_violations(exchanges: list[Exchange], keys: dict[int, str]) -> list[str]:
    """Return the broken guarantees. `keys` has the key of every published event."""
    acks, pulls = [it for it in exchanges if it.is_ack], [it for it in exchanges if not it.is_ack]
    ack_sent = earliest((sequence, ack.sent) for ack in acks for sequence in ack.sequences)
    ack_confirmed = earliest((sequence, ack.answered) for ack in acks for sequence in ack.confirmed)
    by_key = sorted(keys, key=lambda sequence: (keys[sequence], sequence))
    previous = {later: earlier for earlier, later in pairwise(by_key) if keys[earlier] == keys[later]}
    # Each time that a worker got an event without the previous event of the same key.
    passings = [
        (previous[sequence], sequence, pull.answered)
        for pull in pulls
        for index, sequence in enumerate(pull.sequences)
        if sequence in previous and previous[sequence] not in pull.sequences[:index]
    ]
    passed = earliest((earlier, time) for earlier, _, time in passings)

    found = [f"{sequence} was never acknowledged" for sequence in keys if ack_sent[sequence] == inf]
    for earlier, later, time in passings:
        if ack_sent[earlier] > time:
            found.append(f"{later} was delivered before {earlier} was acknowledged")
    for pull in pulls:
        for sequence in pull.sequences:
            if ack_confirmed[sequence] < pull.sent:
                found.append(f"{sequence} was delivered after its acknowledgement")
            elif passed[sequence] < pull.sent:
                found.append(f"{sequence} was delivered after a later event of its key")
    return found


class Recorder(ThreadingHTTPServer):
    """Forwards `/WORKER/PORT/PATH` to `/PATH` on that port of loopback."""

    def __init__(self) -> None:
        """Listen on a free port."""
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.exchanges: list[Exchange] = []
        self.lock = threading.Lock()
        self.clock = 0
        # Gets the moment, which is "pulled", "acking" or "acked", and the worker's name.
        self.hook: Callable[[str, str], None] = lambda _moment, _worker: None

    def tick(self) -> int:
        """Advance the counter, and return its value."""
        with self.lock:
            self.clock += 1
            return self.clock


class Forwarder(BaseHTTPRequestHandler):
    """Handles one request. If the server can't be reached, the worker's connection closes."""

    server: Recorder

    def do_POST(self) -> None:
        """Forward a pull or an ack."""
        _, worker, port, path = self.path.split("/", 3)
        upstream = http.client.HTTPConnection("127.0.0.1", int(port))
        try:
            length = int(self.headers.get("Content-Length", -1))
            # A killed worker leaves its request incomplete.
            if length >= 0 and len(body := self.rfile.read(length)) == length:
                self.forward(upstream, f"/{path}", body, worker)
        except NETWORK_ERRORS:
            pass
        finally:
            upstream.close()

    def forward(self, upstream: http.client.HTTPConnection, path: str, body: bytes, worker: str) -> None:
        """Record the request and its response."""
        recorder, is_ack = self.server, path.endswith("/ack")
        exchange = Exchange(is_ack, recorder.tick(), json.loads(body)["sequences"] if is_ack else [])
        recorder.exchanges.append(exchange)
        upstream.request("POST", path, body, {"Content-Type": self.headers["Content-Type"]})
        if is_ack:
            recorder.hook("acking", worker)
        response = upstream.getresponse()
        text = response.read()
        exchange.answered = recorder.tick()
        if response.status == http.HTTPStatus.OK and is_ack:
            exchange.confirmed = set(exchange.sequences) - set(json.loads(text).get("ignored", []))
            recorder.hook("acked", worker)
        elif response.status == http.HTTPStatus.OK:
            exchange.sequences = [event["sequence"] for event in json.loads(text)["events"]]
            if exchange.sequences:
                recorder.hook("pulled", worker)
        self.send_response_only(response.status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)
