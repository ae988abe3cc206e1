"""Runs one case of cases.toml against one driver. README.md describes both."""

import asyncio
import base64
import hashlib
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import threading
import time
import unittest
from collections import Counter
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path
from typing import Any, TypeVar

from testkit import PATIENCE_SECONDS, RestartableServer, free_port, until

import rig
from rig import FOREVER_SECONDS, SERVICE, Network

T = TypeVar("T")
Fields = dict[str, Any]

# On a real clock, a busy machine could break any limit.
IS_TIME_VIRTUAL = "VIRTUAL_TIME" in os.environ
POLL_SECONDS = 0.02
IN_DOUBT = {"outcome_unknown", "cancelled"}


def openssl(*arguments: object, given: bytes = b"") -> bytes:
    """Run openssl, and return its output."""
    return subprocess.run(
        ["openssl", *map(str, arguments)], input=given, capture_output=True, check=True
    ).stdout


class Certificates:
    """A private authority, a certificate from it, and one from a stranger."""

    def __init__(self, directory: Path) -> None:
        """Create them."""
        self.directory = directory
        self.authority = directory / "authority.pem"
        self._create("authority", "-addext", "keyUsage=keyCertSign")
        server = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
        self._create("trusted", *server, "-CA", self.authority, "-CAkey", directory / "authority.key")
        self._create("untrusted", *server)
        key = openssl("pkey", "-in", directory / "trusted.key", "-pubout", "-outform", "DER")
        self.trusted_key_hash = base64.b64encode(hashlib.sha256(key).digest()).decode()

    def _create(self, name: str, *options: object) -> None:
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
        files = ["-keyout", self.directory / f"{name}.key", "-out", self.directory / f"{name}.pem"]
        openssl("req", "-x509", "-subj", f"/CN={name}", *key, *files, *options)

    def context(self, name: str) -> ssl.SSLContext:
        """Return what a server needs to present a certificate."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.directory / f"{name}.pem", self.directory / f"{name}.key")
        return context


class Driver:
    """The process that uses a client."""

    def __init__(self, command: list[str], directory: Path) -> None:
        """Start it."""
        self.certificates = Certificates(directory)
        self.page_port = free_port()
        self.connections = 0
        self.events: list[Fields] = []
        env = os.environ | {
            "PAGE_PORT": str(self.page_port),
            "TRUSTED_KEY": self.certificates.trusted_key_hash,
        }
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(
            command, cwd=rig.PROGRAMS, env=env, stdin=pipe, stdout=pipe, text=True
        )
        self.reader = threading.Thread(target=self._read, daemon=True)
        self.reader.start()

    def _read(self) -> None:
        for line in self.process.stdout or []:
            self.events.append(json.loads(line))

    def send(self, **command: object) -> None:
        """Write a command."""
        print(json.dumps(command), file=self.process.stdin, flush=True)

    def stop(self) -> None:
        """End it. Only by itself does it also end a browser."""
        if self.process.stdin:
            self.process.stdin.close()
        self.reader.join(10)
        with self.process:
            self.process.kill()


class Run:
    """The servers of a case, and a method for each kind of step."""

    def __init__(self, test: unittest.IsolatedAsyncioTestCase, driver: Driver, case: Fields) -> None:
        """Start the servers."""
        self.test = test
        self.driver = driver
        self.case = case
        options: Fields = {
            "grace_seconds": case.get("grace_seconds", FOREVER_SECONDS)
            if case.get("sessions", True)
            else None,
            "origins": [f"http://127.0.0.1:{driver.page_port}"],
        }
        if "servers" in case:
            servers = rig.start_raft(test, redirect=case.get("redirect", False), **options)
            self.leader = rig.leader(servers)
            self.servers = sorted(servers, key=lambda server: server is not self.leader)
        else:
            limits = (
                {"requests_per_second": case["requests_per_second"]} if "requests_per_second" in case else {}
            )
            self.leader = rig.start(test, limits=limits, **options)
            self.servers = [self.leader]
        self.tickets = {"valid": rig.ticket(self.leader, "anna")}
        self.net = Network(test)
        self.is_open = False
        # The ids of the requests with each name.
        self.ids: dict[str, list[str]] = {}
        self.calls: list[str] = []
        self.lost: set[str] = set()
        # How many events of each kind earlier steps have used.
        self.used: Counter[str] = Counter()

    async def run(self) -> None:
        """Take all steps, and check what must hold after any."""
        tls = self.driver.certificates.context(self.case["tls"]) if "tls" in self.case else None
        await self.net.reach(*self.servers, tls=tls)
        await self.token_function("valid")
        try:
            for step in self.case["steps"]:
                await self._take(step)
        except BaseException as error:
            error.add_note(f"The last events: {json.dumps(self._events()[-8:], indent=1)}")
            raise
        finally:
            await self.network("heal")
            if self.is_open:
                self.driver.send(do="close")
        await self._check_log()
        if self.is_open:
            await self._next("closed")
        for ticket in self.tickets.values():
            self.test.assertNotIn(ticket.split(".")[2][:20], json.dumps(self._events()))

    async def _take(self, step: Fields) -> None:
        (word, value), *rest = step.items()
        options = dict(rest)
        limit_seconds = options.pop("within", None)
        began = time.monotonic()
        try:
            await getattr(self, f"on_{word}" if word in {"leader", "server"} else word)(value, **options)
            if limit_seconds and IS_TIME_VIRTUAL:
                self.test.assertLessEqual(time.monotonic() - began, limit_seconds)
        except AssertionError as error:
            error.add_note(f"The step: {step}")
            raise

    def _events(self, kind: str | None = None) -> list[Fields]:
        own = [it for it in self.driver.events if it["connection"] == self.driver.connections]
        return [it for it in own if kind in {None, it["event"]}]

    def _outcomes(self) -> dict[str, Fields]:
        return {it["id"]: it for it in self._events("outcome")}

    async def _until(self, what: str, condition: Callable[[], T | None]) -> T:
        for _ in range(round(PATIENCE_SECONDS / POLL_SECONDS)):
            if result := condition():
                return result
            self.test.assertIsNone(self.driver.process.poll(), "the driver has ended")
            await asyncio.sleep(POLL_SECONDS)
        message = f"gave up waiting for {what}"
        raise AssertionError(message)

    async def _next(self, kind: str) -> Fields:
        events = await self._until(f"the event `{kind}`", lambda: self._events(kind)[self.used[kind] :])
        self.used[kind] += 1
        return events[0]

    async def _ticket(self, kind: str) -> str:
        if kind == "expired" and kind not in self.tickets:
            old = self.tickets[kind] = rig.ticket(self.leader, "anna", ttl_seconds=1)
            headers = {"Authorization": f"Bearer {old}"}
            await rig.eventually(
                "the ticket expires",
                lambda: (
                    self.leader.request("POST", f"{SERVICE}/query/me", None, headers).status
                    == HTTPStatus.UNAUTHORIZED
                ),
            )
        valid = self.tickets["valid"]
        return (self.tickets | {"with a line break": f"{valid}\r\n", "in two lines": f"{valid}\n{valid}"})[
            kind
        ]

    async def _logged(self) -> list[str]:
        return await asyncio.to_thread(rig.logged_texts, self.servers[-1])

    async def _check_log(self) -> None:
        await self._until("all outcomes", lambda: set(self.calls) <= set(self._outcomes()))
        outcomes = self._outcomes()
        logged = await self._logged()
        answered = {it for it in self.calls if "sequence" in outcomes[it]} - self.lost
        in_doubt = {it for it in self.calls if outcomes[it].get("error", {}).get("code") in IN_DOUBT}
        self.test.assertEqual(logged, [it for it in self.calls if it in answered | (in_doubt & set(logged))])

    # The client's steps

    async def open(self, options: Fields) -> None:
        """Open a connection."""
        token = options.get("token", "valid")
        self.driver.connections += 1
        self.used.clear()
        self.is_open = True
        self.driver.send(
            do="open",
            connection=self.driver.connections,
            urls=self.net.urls[-1:] if options.get("only_standby") else self.net.urls,
            service=options.get("service", "switchboard"),
            token=None if token == "function" else await self._ticket(token),  # noqa: S105
            retry_millis=1000 * options.get("retry_seconds", FOREVER_SECONDS),
            renew=options.get("renew", False),
            ca=str(self.driver.certificates.authority),
            session=self.case.get("sessions", True),
        )

    async def token_function(self, kinds: str) -> None:
        """Set what the function for the token returns."""
        tokens = [] if kinds == "failing" else [await self._ticket(kind) for kind in kinds.split(", then ")]
        self.driver.send(do="token", tokens=tokens)

    async def call(self, name: str, count: int = 1, **options: Any) -> None:  # noqa: ANN401
        """Start calls. Unless they are `silent` or have an `input`, each sends a message to the session."""
        self.ids[name] = [f"{name}-{number}" for number in range(count)]
        self.calls += self.ids[name]
        deadline_millis = 1000 * options["deadline_seconds"] if "deadline_seconds" in options else None
        for text in self.ids[name]:
            command = options.get("input") or rig.tell(text, 0 if options.get("silent") else 1)
            self.driver.send(do="call", id=text, input=command, deadline_millis=deadline_millis)

    async def query(self, name: str, count: int = 1, after: int = -1, deadline_seconds: int = 0) -> None:
        """Start queries."""
        self.ids[name] = [f"{name}-{number}" for number in range(count)]
        for it in self.ids[name]:
            self.driver.send(
                do="query", id=it, name="me", after=after, deadline_millis=1000 * deadline_seconds or None
            )

    async def cancel(self, name: str) -> None:
        """Cancel requests."""
        for it in self.ids[name]:
            self.driver.send(do="cancel", id=it)

    async def close(self, _: bool) -> None:  # noqa: FBT001
        """Close the connection, and wait for that."""
        self.driver.send(do="close")
        self.is_open = False
        await self._next("closed")

    async def expect(self, name: str, **expected: str) -> None:
        """Wait for the outcomes of requests."""
        await self._until(f"the outcome of `{name}`", lambda: set(self.ids[name]) <= set(self._outcomes()))
        outcomes = self._outcomes()
        for error in (outcomes[it].get("error") for it in self.ids[name]):
            self.test.assertTrue(matches(error, expected) if expected else error is None, error)

    async def messages(self, name: str) -> None:
        """Expect the messages of these calls next."""
        for text in self.ids[name]:
            self.test.assertEqual((await self._next("message"))["data"]["text"], text)

    async def state(self, phase: str, **expected: str) -> None:
        """Wait for a state."""
        while True:
            state = await self._next("state")
            if state["phase"] == phase and matches(state["error"], expected):
                return
            self.test.assertNotEqual(state["phase"], "closed")

    async def end(self, reason: str, missed: int | None = None) -> None:
        """Expect the session to end, with this reason or code."""
        error = (await self._next("end"))["error"]
        self.test.assertEqual(error.get("reason") or error["code"], reason)
        if missed is not None:
            self.test.assertEqual(error["missed"], missed)

    # The steps of everything else

    async def wait(self, seconds: float) -> None:
        """Let time pass."""
        await asyncio.sleep(seconds)

    async def applied(self, name: str) -> None:
        """Wait until the log has these calls."""
        wanted = set(self.ids[name])
        await rig.eventually(
            f"`{name}` is applied", lambda: wanted <= set(rig.logged_texts(self.servers[-1]))
        )

    async def not_applied(self, name: str) -> None:
        """Check that the log lacks these calls."""
        self.test.assertFalse(set(self.ids[name]) & set(await self._logged()))

    async def network(self, fault: str, status: int = 0) -> None:
        """Change the way from the client to the servers."""
        faults: dict[str, Callable[[], object]] = {
            "reset": self.net.cut,
            "drop replies": self.net.drop_replies,
            "refuse new connections": self.net.refuse,
            "ignore new connections": self.net.ignore,
            "error page": lambda: self.net.show_page(status),
            "drop the upgrade": self.net.drop_upgrade,
            "heal": self.net.heal,
        }
        faults[fault]()

    async def on_leader(self, fault: str) -> None:
        """Do something to the leader."""
        old = self.leader
        if fault == "hang its disk":
            rig.hang_disk(self.test, old)
        elif fault == "mend its disk":
            rig.mend_disk(old)
        elif fault == "freeze":
            old.child.send_signal(signal.SIGSTOP)
        elif fault == "hand over":
            self.leader = self.servers[1]
            await asyncio.to_thread(self.leader.call, "POST", "/api/v1/cluster/pipelines/switchboard/promote")
        else:
            self.test.assertEqual(fault, "kill")
            old.kill()

    async def on_server(self, action: str, loses: list[str] | None = None) -> None:
        """Do something to the last server."""
        server = self.servers[-1]
        self.lost |= {it for name in loses or [] for it in self.ids[name]}
        if action == "expire the session":
            await rig.eventually("it expires", lambda: all(it["closed"] for it in rig.lines(server).values()))
        elif action == "revoke the token":
            rig.revoke_issuer(server)
        else:
            await asyncio.to_thread(replace_data, server, action)


def matches(error: Fields | None, expected: dict[str, str]) -> bool:
    """Return whether an error has the expected fields, and `mentions` a text."""
    return all(
        error and (re.search(value, error["text"]) if key == "mentions" else error.get(key) == value)
        for key, value in expected.items()
    )


def replace_data(server: RestartableServer, action: str) -> None:
    """Stop a server, change its data, and start it again. Its tickets stay valid."""
    log, copy = server.data, server.scratch / "copy"
    server.kill()
    if action == "copy its data":
        subprocess.run(["cp", "--archive", "--sparse=always", log, copy], check=True)
    else:
        shutil.rmtree(log)
    if action == "restore the copy":
        copy.rename(log)
    server.start()
    until("the service is live", lambda: server.attempt("POST", f"{SERVICE}/query/me"))
