"""Python clients call, cancel and fork while servers and connections fail. The log must match them."""

import asyncio
import itertools
import multiprocessing
import os
import random
import signal
import time
import unittest
from collections import Counter
from multiprocessing.connection import Connection as Pipe
from typing import Any

from disruptor_pipeline import BlockingConnection, Connection, ServiceError
from rig import TOKEN, Network, leader, logged_texts, start_raft, tell

SOAK_SECONDS = int(os.environ.get("SOAK_SECONDS", "40"))
GRACE_SECONDS = 4
RETRY_SECONDS = 5
CALLS_OF_A_FORK = 3
IN_DOUBT = {"outcome_unknown", "cancelled"}

Blocking = BlockingConnection[Any, Any, Any]


def call_in_fork(board: Blocking, name: str, results: Pipe) -> None:
    outcomes: dict[str, int | str] = {}
    for text in (f"{name}-{number}" for number in range(CALLS_OF_A_FORK)):
        try:
            outcomes[text] = board.call(tell(text, 0), timeout_seconds=2 * RETRY_SECONDS).sequence
        except ServiceError as error:
            outcomes[text] = error.code
        except TimeoutError:
            outcomes[text] = "cancelled"
    results.send(outcomes)


class Soak(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        self.servers = await asyncio.to_thread(start_raft, self, grace_seconds=GRACE_SECONDS)
        self.network = await Network(self).reach(*self.servers)
        self.end = time.monotonic() + SOAK_SECONDS
        # The sequence or the error's code of each call.
        self.outcomes: dict[str, int | str] = {}
        self.faults: Counter[str] = Counter()

    async def call(self, request: asyncio.Future[Any], text: str) -> None:
        try:
            async with asyncio.timeout(random.choice([0, 0.001, 0.1, 2, None, None, None])):
                self.outcomes[text] = (await request).sequence
        except ServiceError as error:
            self.outcomes[text] = error.code
        except TimeoutError:
            self.outcomes[text] = "cancelled"

    async def keep_calling(self, name: str) -> None:
        options: dict[str, Any] = {"token": TOKEN, "retry_for_seconds": RETRY_SECONDS, "renew_session": True}
        texts = (f"{name}-{number}" for number in itertools.count())
        async with Connection[Any, Any, Any](self.network.urls, "switchboard", **options) as board:
            while time.monotonic() < self.end:
                burst = itertools.islice(texts, random.randint(1, 5))
                await asyncio.gather(
                    *(self.call(asyncio.ensure_future(board.call(tell(it, 0))), it) for it in burst)
                )
                await asyncio.sleep(random.uniform(0, 1))

    async def keep_forking(self) -> None:
        context = multiprocessing.get_context("fork")
        options: dict[str, Any] = {"token": TOKEN, "retry_for_seconds": RETRY_SECONDS, "renew_session": True}
        # A fork would keep the relay's sockets open, so these clients go directly to the servers.
        board = Blocking([it.url for it in self.servers], "switchboard", **options)
        for name in (f"fork-{number}" for number in itertools.count()):
            if time.monotonic() >= self.end:
                break
            in_flight = asyncio.wrap_future(board.send(tell(name, 0)))
            results, sender = context.Pipe(duplex=False)
            fork = context.Process(target=call_in_fork, args=(board, name, sender))
            fork.start()
            sender.close()
            await self.call(in_flight, name)
            with results:
                self.outcomes |= await asyncio.to_thread(results.recv)
            await asyncio.to_thread(fork.join)
            self.faults["fork"] += 1
            await asyncio.sleep(random.uniform(0, 6))
        await asyncio.to_thread(board.close)

    async def keep_breaking(self) -> None:
        for fault in itertools.cycle(["kill", "reset", "freeze", "drop replies", "outage"]):
            await asyncio.sleep(random.uniform(0.5, 4))
            if time.monotonic() >= self.end:
                return
            self.faults[fault] += 1
            victim = random.choice([await asyncio.to_thread(leader, self.servers)] * 2 + self.servers)
            pause = asyncio.sleep(random.uniform(0, 2 * GRACE_SECONDS))
            if fault == "kill":
                victim.kill()
                await pause
                victim.start()
            elif fault == "freeze":
                victim.child.send_signal(signal.SIGSTOP)
                await pause
                victim.child.send_signal(signal.SIGCONT)
            else:
                {"reset": self.network.cut, "drop replies": self.network.drop_replies}.get(
                    fault, self.network.vanish
                )()
                await pause
                self.network.heal()

    async def test_each_answered_call_was_applied_once(self) -> None:
        await asyncio.gather(self.keep_breaking(), self.keep_forking(), *map(self.keep_calling, "ab"))
        logged = Counter(await asyncio.to_thread(logged_texts, self.servers[0]))
        self.assertLessEqual(set(logged), set(self.outcomes))
        for text, outcome in self.outcomes.items():
            allowed = {1} if isinstance(outcome, int) else {0, 1} if outcome in IN_DOUBT else {0}
            self.assertIn(logged[text], allowed, f"{text}: {outcome}")
        sequences = [it for it in self.outcomes.values() if isinstance(it, int)]
        self.assertEqual(len(sequences), len(set(sequences)))
        kinds = Counter("answered" if isinstance(it, int) else it for it in self.outcomes.values())
        self.assertTrue(kinds["answered"] and kinds["cancelled"] and self.faults["fork"], kinds)
        print(dict(kinds), dict(self.faults), end=" ")
