"""200 clients come and go while leaders are killed. What they have seen must match the service's record."""

import asyncio
import contextlib
import json
import random
import unittest
from collections import Counter
from typing import Any

from testkit import RestartableServer

from disruptor_pipeline import Connection, ServiceError
from rig import FOREVER_SECONDS, PROGRAMS, Board, Network, eventually, leader, lines, start_raft, tell, ticket

FAILOVERS = 2
GRACE_SECONDS = 6
MAX_PAUSE_SECONDS = 2


async def visit(urls: list[str], token: str, sessions: list[int], stop: asyncio.Event) -> dict[str, Any]:
    """Tell other clients things until `stop`, and report everything. crowd.mjs does the same."""
    board: Board = Connection(urls, "switchboard", token=token, retry_for_seconds=FOREVER_SECONDS)
    replies: list[Any] = []

    async def call() -> None:
        to = random.choice(sessions) if sessions else None
        try:
            replies.append((await board.call(tell(token, random.randint(1, 2), to))).reply)
        except ServiceError as error:
            if error.code != "session_closed":
                raise
            is_over.set()

    is_over = asyncio.Event()
    async with board:
        await call()
        sessions.append(board.session or 0)
        notes = []
        while not stop.is_set() and not is_over.is_set():
            await asyncio.sleep(random.uniform(0, MAX_PAUSE_SECONDS))
            await asyncio.gather(call(), call())
            # Some messages stay unread, also across reconnects.
            with contextlib.suppress(TimeoutError, ServiceError):
                async with asyncio.timeout(0):
                    for _ in range(random.randrange(8)):
                        notes.append((await anext(board)).data)  # noqa: PERF401
    with contextlib.suppress(ServiceError):
        async for message in board:
            notes.append(message.data)  # noqa: PERF401
    try:
        await board.call(tell())
    except ServiceError as error:
        end = {"reason": error.reason, "missed": error.missed}
    return {"token": token, "session": board.session, "replies": replies, "notes": notes, **end}


class Crowd(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        self.servers = await asyncio.to_thread(start_raft, self, grace_seconds=GRACE_SECONDS)
        self.users: dict[str, str] = {}
        self.vanished: set[str] = set()
        self.sessions: list[int] = []
        self.visits: list[asyncio.Task[dict[str, Any]]] = []

    async def log_in(self, kind: str, count: int) -> list[str]:
        users = [f"{kind}-{len(self.users) + it}" for it in range(count)]
        tickets = await asyncio.to_thread(lambda: [ticket(self.servers[0], it) for it in users])
        self.users |= {token: f"user:{user}" for token, user in zip(tickets, users, strict=True)}
        return tickets

    async def arrive(self, kind: str, count: int, urls: list[str], stop: asyncio.Event) -> None:
        for token in await self.log_in(kind, count):
            self.visits.append(asyncio.create_task(visit(random.sample(urls, 3), token, self.sessions, stop)))

    async def all_make_calls(self, server: RestartableServer) -> set[str]:
        """Wait until each user has made another call or is gone, and return the former."""
        before = await asyncio.to_thread(lines, server)
        active: set[str] = set()

        def have_called() -> bool:
            now = lines(server)
            active.update(
                it["caller"]
                for id_, it in now.items()
                if it["calls"] > before.get(id_, {"calls": 0})["calls"]
            )
            return active | self.vanished | {it["caller"] for it in now.values() if it["closed"]} == set(
                self.users.values()
            )

        await eventually("every client has called or is gone", have_called)
        return active

    async def test_each_session_closes_once_and_gets_exactly_its_messages(self) -> None:
        urls, end = [it.url for it in self.servers], asyncio.Event()
        flaky = await Network(self).reach(*self.servers)
        await self.arrive("steady", 40, urls, end)
        await self.arrive("flaky", 40, flaky.urls, end)
        pipe = asyncio.subprocess.PIPE
        arguments = json.dumps({"urls": flaky.urls, "tokens": await self.log_in("node", 30)})
        node = await asyncio.create_subprocess_exec(
            "node", PROGRAMS / "crowd.mjs", arguments, stdin=pipe, stdout=pipe
        )
        self.addCleanup(lambda: node.kill() if node.returncode is None else None)

        networks = [await Network(self).reach(*self.servers) for _ in range(FAILOVERS)]
        for doomed in networks:
            stop = asyncio.Event()
            await self.arrive("leaving", 30, urls, stop)
            await self.arrive("vanishing", 15, doomed.urls, end)
            await self.all_make_calls(self.servers[0])
            flaky.cut()
            victim = await asyncio.to_thread(leader, self.servers)
            doomed.vanish()
            self.vanished = {it for it in self.users.values() if "vanishing" in it}
            stop.set()
            await asyncio.sleep(random.uniform(0, MAX_PAUSE_SECONDS / 2))
            victim.kill()
            successor = await asyncio.to_thread(leader, self.servers)
            victim.start()
            survivors = await self.all_make_calls(successor)

        def have_expired() -> bool:
            return all(it["closed"] for it in lines(successor).values() if it["caller"] in self.vanished)

        await eventually("the vanished clients expire", have_expired)
        for doomed in networks:
            doomed.is_up = True
        end.set()
        reports = json.loads((await node.communicate(b""))[0]) + await asyncio.gather(*self.visits)
        await eventually("all sessions close", lambda: all(it["closed"] for it in lines(successor).values()))
        record = lines(successor)
        self.assertEqual(len({it["session"] for it in reports}), 200)
        self.assertEqual({(it["opened"], len(it["closed"])) for it in record.values()}, {(1, 1)})
        for report in reports:
            self.check(report, record[report["session"]])
        self.assertEqual(
            sum(it["calls"] for it in record.values()), sum(len(it["replies"]) for it in reports)
        )
        for server in self.servers:
            self.assertEqual(lines(server), record)
        # Otherwise the test would pass although every session ends at the first failover.
        self.assertLessEqual(
            {"user:steady", "user:flaky", "user:node"}, {it.split("-")[0] for it in survivors}
        )
        print(
            Counter(it["reason"] for it in reports),
            sum(len(it["notes"]) for it in reports),
            "messages",
            end=" ",
        )

    def check(self, report: dict[str, Any], line: dict[str, Any]) -> None:
        user, session, notes = self.users[report["token"]], report["session"], report["notes"]
        with self.subTest(user):
            self.assertEqual((line["caller"], line["closed"]), (user, [report["reason"]]))
            expected = [{"caller": user, "session": session, "calls": it + 1} for it in range(line["calls"])]
            self.assertEqual(report["replies"], expected)
            self.assertEqual(
                [(it["to"], it["number"]) for it in notes], [(session, it) for it in range(len(notes))]
            )
            self.assertEqual(len(notes) + report["missed"], line["messages"])
            self.assertEqual([it["from"] for it in notes], [self.users[it["text"]] for it in notes])
            if "vanishing" in user:
                self.assertEqual(report["reason"], "expired")
