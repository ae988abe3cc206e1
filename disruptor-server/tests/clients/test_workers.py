"""Runs the workers of docs/server/workers.md while workers and servers are killed.

SEED chooses the order of the kills, and ROUNDS repeats them.
"""

import os
import random
import sys
import threading
import time
import unittest
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from testkit import Process, RestartableServer, until

from recorder import Exchange, Recorder, find_violations
from servers import ORDERS, PROGRAMS, serve, start_cluster

SEED = int(os.getenv("SEED", "1"))
ROUNDS = int(os.getenv("ROUNDS", "1"))
GROUP = f"{ORDERS}/groups/billing"
WORKERS = {"python": [sys.executable, PROGRAMS / "worker.py"], "node": ["node", PROGRAMS / "worker.mjs"]}
MOMENTS = ("pulled", "acking", "acked")


def start_worker(test: unittest.TestCase, language: str, urls: list[str]) -> Process:
    return test.enterContext(Process([*WORKERS[language], *urls]))


class Scenario:
    """Four workers and a publisher, which use all servers."""

    def __init__(
        self, test: unittest.TestCase, servers: dict[str, RestartableServer], consistency: str
    ) -> None:
        self.test, self.servers, self.random = test, servers, random.Random(SEED)
        self.first = next(iter(servers.values()))
        self.first.call("POST", "/api/v1/disruptor", {"name": "orders", "consistency": consistency})
        self.leader()
        self.first.call("PUT", GROUP, {"ack_wait": "1 s", "attempts": 1000})
        self.keys: dict[int, str] = {}
        self.is_done = threading.Event()
        self.recorder = test.enterContext(Recorder())
        threading.Thread(target=self.recorder.serve_forever).start()
        test.addCleanup(self.recorder.shutdown)
        self.workers: dict[str, Process] = {}
        for number, language in enumerate([*WORKERS] * 2):
            proxy = f"http://127.0.0.1:{self.recorder.server_port}/{language}-{number}"
            urls = [f"{proxy}/{server.port}" for server in servers.values()]
            # A worker uses its first server until a request fails.
            first = number % len(urls)
            urls = urls[first:] + urls[:first]
            self.workers[f"{language}-{number}"] = start_worker(test, language, urls)

    def publish(self) -> None:
        """Publish small batches with few keys, so that events often wait for their predecessors."""
        choose, number = random.Random(SEED), 0
        while not self.is_done.wait(0.03):
            key, size, number = f"key-{choose.randrange(12)}", choose.randint(1, 30), number + 1
            request = ("POST", f"{ORDERS}/events?key={key}", [number] * size, str(number))
            send = partial(lambda it: choose.choice([*self.servers.values()]).attempt(*it), request)
            last = until("the batch is published", send)[0]["sequence"]
            self.keys |= dict.fromkeys(range(last - size + 1, last + 1), key)

    def leader(self) -> str:
        """Wait until all servers vote and agree on the leader, and return the leader's name."""

        def agreed() -> str | None:
            views = [it.call("GET", "/api/v1/cluster")["pipelines"] for it in self.servers.values()]
            leaders = {it[0].get("leader") if it and len(it[0]["voters"]) == 3 else None for it in views}
            return leaders.pop() if len(leaders) == 1 else None

        return until("the cluster is whole", agreed) if len(self.servers) > 1 else next(iter(self.servers))

    def kill(self, role: str, moment: str) -> None:
        """Kill a process at the next such moment of any worker, and restart the process."""
        leader = self.leader()
        standbys = [server for name, server in self.servers.items() if name != leader]
        server = self.random.choice(standbys) if role == "standby" else self.servers[leader]
        delay_seconds = self.random.random() * 0.004 if moment == "acking" else 0
        first, killed = threading.Lock(), list[Process]()

        def hook(now: str, worker: str) -> None:
            if now == moment and first.acquire(blocking=False):
                victim = self.workers[worker] if role == "worker" else server
                time.sleep(delay_seconds)
                victim.kill()
                killed.append(victim)

        self.check_workers()
        self.recorder.hook = hook
        (victim,) = until(f"a worker reaches the moment '{moment}'", lambda: killed)
        if role == "leader" and standbys:

            def has_new_leader() -> bool:
                (pipeline,) = standbys[0].call("GET", "/api/v1/cluster")["pipelines"]
                return pipeline.get("leader") not in {None, leader}

            until("another server leads", has_new_leader)
        victim.start()
        goal = self.confirmed() + self.random.randint(100, 500)
        until("the workers make progress", lambda: self.confirmed() >= goal)

    def confirmed(self) -> int:
        self.check_workers()
        return sum(len(exchange.confirmed) for exchange in self.recorder.exchanges)

    def check_workers(self) -> None:
        for name, worker in self.workers.items():
            self.test.assertIsNone(worker.child.poll(), f"{name} has ended: {worker.output('stderr')[-999:]}")

    def run(self, roles: list[str]) -> None:
        kills = [(role, moment) for role in roles for moment in MOMENTS] * ROUNDS
        self.random.shuffle(kills)
        with ThreadPoolExecutor() as pool:
            publisher = pool.submit(self.publish)
            try:
                for role, moment in kills:
                    self.kill(role, moment)
            finally:
                self.is_done.set()
                publisher.result()
        self.judge()

    def judge(self) -> None:
        def is_finished() -> bool:
            self.check_workers()
            status = self.servers[self.leader()].call("GET", GROUP)
            self.test.assertEqual(status["dead"], 0)
            return (status["position"], status["lag"], status["pending"]) == (len(self.keys), 0, 0)

        until("every event is acknowledged", is_finished)
        exchanges = self.recorder.exchanges
        self.test.assertEqual(find_violations(exchanges, self.keys)[:10], [], f"SEED={SEED}")
        lines = [line for worker in self.workers.values() for line in worker.output().splitlines()]
        self.test.assertLessEqual({str(it) for it in self.keys}, {line.split()[0] for line in lines})
        deliveries = Counter(sequence for it in exchanges if not it.is_ack for sequence in it.sequences)
        self.test.assertGreater(deliveries.total(), len(self.keys), "no kill has caused a redelivery")
        print(f"{len(self.keys)} events, {deliveries.total()} deliveries", end=" ", file=sys.stderr)


class Workers(unittest.TestCase):
    def test_workers_and_a_single_server_are_killed(self) -> None:
        Scenario(self, {"a": serve(self)}, "local").run(["worker", "leader"] * 2)

    def test_workers_leaders_and_standbys_are_killed(self) -> None:
        Scenario(self, start_cluster(self), "quorum").run(["worker", "leader", "leader", "standby"])

    def test_a_worker_waits_for_its_server_but_ends_if_its_group_is_missing(self) -> None:
        for language in WORKERS:
            with self.subTest(language):
                self.check_errors(language)

    def check_errors(self, language: str) -> None:
        server = serve(self, "orders")
        server.call("PUT", GROUP, {})
        server.call("POST", f"{ORDERS}/events", "first")
        server.kill()
        worker = start_worker(self, language, [server.url])
        until("the worker retries", lambda: "retrying" in worker.output("stderr"))
        server.start()
        until("the event is acknowledged", lambda: server.call("GET", GROUP)["position"] == 1)
        self.assertIn("0 first\n", worker.output())
        server.call("DELETE", GROUP)
        self.assertEqual(until("the worker ends", worker.child.poll), 1)
        self.assertIn("billing", worker.output("stderr"))

    def test_the_verdict_finds_each_kind_of_violation(self) -> None:
        def verdict(*steps: str) -> list[str]:
            exchanges = []
            for time_, step in enumerate(steps):
                verb, *numbers = step.split()
                sequences = [int(number) for number in numbers]
                confirmed = set(sequences) if verb == "ack" else set()
                exchanges.append(Exchange(verb != "pull", 2 * time_, sequences, confirmed, 2 * time_ + 1))
            return find_violations(exchanges, {0: "ann", 1: "ann"})

        self.assertEqual(verdict("pull 0 1", "lost-ack 0 1", "pull 0", "ack 0", "pull 1", "ack 1"), [])
        self.assertEqual(verdict("pull 0 1", "ack 0"), ["1 was never acknowledged"])
        self.assertEqual(
            verdict("pull 0 1", "ack 0 1", "pull 1"), ["1 was delivered after its acknowledgement"]
        )
        self.assertEqual(verdict("pull 1 0", "ack 1 0"), ["1 was delivered before 0 was acknowledged"])
        self.assertEqual(
            verdict("pull 0", "lost-ack 0", "pull 1", "pull 0", "ack 1"),
            ["0 was delivered after a later event of its key"],
        )
