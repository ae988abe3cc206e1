"""The Python client, in what cases.toml leaves out."""

import asyncio
import copy
import gc
import multiprocessing
import os
import ssl
import subprocess
import sys
import tempfile
import unittest
import zlib
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

from testkit import RestartableServer, free_port

from conformance import Certificates
from disruptor_pipeline import BlockingConnection, Connection, ServiceError, State
from rig import (
    BANK,
    FOREVER_SECONDS,
    READ_TOKEN,
    SERVICE,
    TOKEN,
    Board,
    Network,
    Proxy,
    SlowNetwork,
    eventually,
    hang_disk,
    leader,
    lines,
    logged_texts,
    start,
    start_banks,
    start_raft,
    tell,
)


class ClientTest(unittest.IsolatedAsyncioTestCase):
    service = "switchboard"

    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)

    def connect(self, urls: str | list[str], **options: Any) -> Board:  # noqa: ANN401
        return Connection(
            urls, self.service, **{"token": TOKEN, "retry_for_seconds": FOREVER_SECONDS, **options}
        )

    async def fails(self, request: Awaitable[object], code: str) -> ServiceError:
        with self.assertRaises(ServiceError) as raised:
            await request
        self.assertEqual(raised.exception.code, code, raised.exception)
        return raised.exception


class Python(ClientTest):
    async def test_more_requests_than_the_credit_allows_keep_their_order(self) -> None:
        server = start(self)
        async with self.connect(server.url) as board:
            replies = await asyncio.gather(*(board.call(tell(str(it))) for it in range(5000)))
            self.assertEqual([it.reply["calls"] for it in replies], list(range(1, 5001)))
            for number, replied in enumerate(replies):
                message = await anext(board)
                self.assertEqual((message.sequence, message.data["text"]), (replied.sequence, str(number)))
            answers = await asyncio.gather(*(board.query("me", after="linearizable") for _ in range(300)))
            self.assertEqual({it.reply for it in answers}, {"token:backend"})
        self.assertEqual([it async for it in board], [])
        self.assertEqual([it["closed"] for it in lines(server).values()], [["left"]])
        self.assertEqual((await self.fails(board.call(tell()), "session_closed")).reason, "left")

    async def test_a_refused_request_leaves_the_others_alone(self) -> None:
        async with self.connect(start(self).url) as board:
            self.assertEqual((await self.fails(board.call({"whisper": 1}), "invalid_input")).status, 400)
            await self.fails(board.call(tell("x" * (20 << 20))), "too_large")
            with self.assertRaises(TypeError):
                await board.call(object())
            self.assertEqual((await board.call(tell())).reply["calls"], 1)

    async def test_credentials(self) -> None:
        server = start(self)
        await self.fails(self.connect(server.url, token=TOKEN[1:]).call(tell()), "unauthorized")
        await self.fails(anext(self.connect(server.url, token=lambda: "wrong")), "unauthorized")
        await self.fails(Connection(server.url, "other", token=TOKEN).query(), "pipeline_not_found")
        plain = server.call("POST", f"{SERVICE}/tickets?connect=true")["ticket"]
        async with self.connect(server.url, token=plain) as board:
            self.assertEqual((await board.query("me")).reply, "token:backend")

    async def test_a_slow_reader_is_told_what_it_has_missed(self) -> None:
        server = start(self)
        async with self.connect(server.url) as board, self.connect(server.url) as sender:
            await board.call(tell())
            while not lines(server)[board.session or 0]["closed"]:
                await sender.call(tell("x" * 50_000, 20, board.session))
            error = await self.fails(board.call(tell()), "session_closed")
            numbers = []
            with self.assertRaises(ServiceError) as raised:
                async for message in board:
                    numbers.append(message.data["number"])  # noqa: PERF401
        sent, end = lines(server)[board.session or 0]["messages"], raised.exception
        self.assertEqual(numbers, list(range(len(numbers))))
        self.assertEqual((error.status, end.reason, end.missed), (410, "overflow", sent - len(numbers)))

    async def test_a_reader_that_keeps_up_never_overflows(self) -> None:
        async with self.connect(start(self).url) as board:
            for first in range(0, 700, 20):
                await board.call(tell("x" * 50_000, 20))
                for number in range(first, first + 20):
                    self.assertEqual((await anext(board)).data["number"], number)

    async def test_at_most_4_mib_of_calls_are_unanswered(self) -> None:
        server = start(self)
        network = await Network(self).reach(server)
        async with self.connect(network.urls, retry_for_seconds=0) as board:
            await eventually("it has a session", lambda: board.session is not None)
            network.drop_replies()
            calls = [asyncio.create_task(board.call(tell("x" * 50_000, 0))) for _ in range(100)]
            await eventually("one is applied", lambda: lines(server)[board.session or 0]["calls"])
            network.cut()
            for number, call in enumerate(calls):
                await self.fails(call, "outcome_unknown" if number < (4 << 20) // 50_000 else "unreachable")
        async with self.connect(server.url) as board:
            await asyncio.gather(*(board.call(tell("x" * 50_000, 0)) for _ in range(100)))

    async def test_a_message_may_take_longer_than_the_silence(self) -> None:
        network = await SlowNetwork(self).reach(start(self, limits={"read_timeout": "1 s"}))
        async with self.connect(network.urls) as board:
            await board.call(tell("slow"))
            self.assertEqual((await anext(board)).data["text"], "slow")

    async def test_a_session_that_is_not_resumed_ends(self) -> None:
        network, token = await Network(self).reach(start(self)), TOKEN
        async with self.connect(network.urls, token=lambda: token) as board:
            await board.query("me")
            token = READ_TOKEN
            network.cut()
            self.assertIn("may only query", (await self.fails(anext(board), "session_closed")).detail)

    async def test_another_server_is_tried_first_even_after_a_redirect(self) -> None:
        network, redirects = await Network(self).reach(start(self)), []

        async def redirect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            redirects.append(await reader.readuntil(b"\r\n\r\n"))
            location = f"Location: {network.urls[0]}{SERVICE}/connect"
            writer.write(f"HTTP/1.1 307 Moved\r\n{location}\r\nContent-Length: 0\r\n\r\n".encode())
            writer.close()

        standby = await asyncio.start_server(redirect, "127.0.0.1", 0)
        self.addCleanup(standby.close)
        urls = [f"http://127.0.0.1:{standby.sockets[0].getsockname()[1]}", *network.urls]
        async with self.connect(urls) as board:
            await board.call(tell())
            redirects.clear()
            network.cut()
            await board.call(tell())
            self.assertTrue(redirects)

    async def test_an_idle_client_leaves_a_leader_whose_disk_hangs(self) -> None:
        servers = start_raft(self, read_timeout="4 s")
        old = leader(servers)
        others = [it.url for it in servers if it is not old]
        async with self.connect([old.url, *others]) as idle, self.connect(others) as busy:
            await asyncio.gather(idle.call(tell(count=0)), busy.call(tell(count=0)))
            hang_disk(self, old)
            await busy.call(tell(count=0))
            await asyncio.to_thread(leader, [it for it in servers if it is not old])
            await busy.call(tell("moved", to=idle.session))
            self.assertEqual((await anext(idle)).data["text"], "moved")

    async def test_a_timeout_around_the_connection_ends_it_at_once(self) -> None:
        server = start(self)
        network = await Network(self).reach(server)
        with self.assertRaises(TimeoutError):
            async with asyncio.timeout(None) as timeout, self.connect(network.urls) as board:
                await board.query("me")
                network.drop_replies()
                network.refuse()
                call = asyncio.create_task(board.call(tell()))
                await eventually("it is applied", lambda: lines(server)[board.session or 0]["calls"])
                timeout.reschedule(0)
                await asyncio.Future()
        await self.fails(call, "outcome_unknown")
        self.assertEqual(board.state.phase, "closed")

    async def test_loopback_goes_past_a_proxy(self) -> None:
        server = start(self)
        with mock.patch.dict(os.environ, http_proxy=f"http://127.0.0.1:{free_port()}", no_proxy=""):
            async with self.connect(server.url, retry_for_seconds=60) as board:
                await board.query("me")

    async def test_no_error_shows_a_password(self) -> None:
        for user in "anna:hunter2", "hunter2":
            board = self.connect(f"http://{user}@127.0.0.1:{free_port()}", token=None, retry_for_seconds=0)
            self.assertNotIn("hunter2", repr(await self.fails(board.query(), "unreachable")))

    async def test_a_login_may_take_longer_than_an_attempt(self) -> None:
        login = asyncio.get_running_loop().create_future()

        def finish_login(state: State) -> None:
            if state.error and not login.done():
                login.set_result(TOKEN)

        async with self.connect(start(self).url, token=lambda: login, on_state=finish_login) as board:
            await board.query("me")

    async def test_a_reply_of_another_type_says_that_its_call_was_applied(self) -> None:
        async with self.connect(start(self).url, reply_type=list[int] | None) as board:
            self.assertIn("was applied", (await self.fails(board.call(tell()), "wrong_type")).detail)
            lines = await board.query("lines", answer_type=dict[int, dict[str, Any]])
            self.assertEqual(list(lines.reply), [board.session])


class OutsideOfOneEventLoop(unittest.TestCase):
    def setUp(self) -> None:
        self.server = start(self)
        self.options: dict[str, Any] = {"token": TOKEN, "retry_for_seconds": FOREVER_SECONDS}

    def test_a_second_event_loop_continues_the_session(self) -> None:
        board = Board(self.server.url, "switchboard", **self.options)
        self.assertEqual([asyncio.run(board.call(tell())).reply["calls"] for _ in range(3)], [1, 2, 3])
        self.assertEqual(asyncio.run(board.__anext__()).data["number"], 0)
        asyncio.run(board.close())
        self.assertEqual([it["closed"] for it in lines(self.server).values()], [["left"]])

    def test_another_thread_and_a_copy_are_refused(self) -> None:
        async def use() -> None:
            async with Board(self.server.url, "switchboard", **self.options) as board:
                with self.assertRaisesRegex(RuntimeError, "another event loop"):
                    await asyncio.to_thread(asyncio.run, board.call(tell()))
                with self.assertRaisesRegex(TypeError, "can't be copied"):
                    copy.copy(board)
                self.assertEqual((await board.call(tell())).reply["calls"], 1)

        asyncio.run(use())

    def test_threads_share_a_blocking_connection(self) -> None:
        board = BlockingConnection[Any, Any, Any](self.server.url, "switchboard", **self.options)
        with board, ThreadPoolExecutor(8) as threads:
            with self.assertRaises(TimeoutError):
                board.receive(timeout_seconds=0.01)
            calls = threads.map(lambda _: board.call(tell()).reply["calls"], range(100))
            self.assertEqual(sorted(calls), list(range(1, 101)))
            board.query("me")
        self.assertEqual([it.data["number"] for it in board], list(range(100)))

    def test_a_value_may_change_once_it_is_sent(self) -> None:
        fields = {"count": 0, "text": ""}
        with BlockingConnection[Any, Any, Any](self.server.url, "switchboard", **self.options) as board:
            for fields["text"] in "abc":
                board.send({"tell": fields})
        self.assertEqual(logged_texts(self.server), list("abc"))

    def test_a_thread_connects_after_the_main_thread_has_returned(self) -> None:
        program = f"""if True:
            import threading, disruptor_pipeline as client
            def work():
                threading.main_thread().join()
                board = client.BlockingConnection("{self.server.url}", "switchboard", token=lambda: "{TOKEN}")
                print(board.query("me").reply)
            threading.Thread(target=work).start()
        """
        self.assertEqual(subprocess.check_output([sys.executable, "-c", program]), b"token:backend\n")

    def test_each_fork_is_a_new_client_and_leaves_the_parent_alone(self) -> None:
        board = Board(self.server.url, "switchboard", **self.options)
        blocking = BlockingConnection[Any, Any, Any](self.server.url, "switchboard", **self.options)
        asyncio.run(board.call(tell("parent")))
        blocking.call(tell("parent"))

        def work() -> None:
            # The server couldn't tell these calls from the parent's next ones.
            asyncio.run(board.call(tell("same")))
            blocking.call(tell("same"))

        for _ in range(3):
            fork = multiprocessing.get_context("fork").Process(target=work)
            fork.start()
            fork.join()
            self.assertEqual(fork.exitcode, 0)
        work()
        self.assertEqual(logged_texts(self.server), ["parent"] * 2 + ["same"] * 8)
        self.assertEqual(lines(self.server)[blocking.session or 0]["calls"], 2)
        blocking.close()


def transfer(source: str, target: str, cents: int = 1) -> object:
    return {"from": source, "to": target, "cents": cents}


class Partitions(ClientTest):
    service = "bank"

    async def check_money(self, server: RestartableServer, balances: dict[str, int]) -> None:
        """Wait until all credits have arrived, and check that none has arrived twice."""

        def balance(account: str) -> int:
            return sum(server.call("POST", f"{BANK}/query", account)["reply"])

        await eventually("the money has arrived", lambda: all(balance(it) >= balances[it] for it in balances))
        self.assertEqual({it: balance(it) for it in balances}, balances)
        async with self.connect(server.url) as bank:
            self.assertEqual(sum((await bank.query("total")).reply), 0)

    async def test_each_key_reaches_its_partition(self) -> None:
        server = start(self, program="bank")
        accounts = [*map(str, range(-10, 20)), "zoë", "日本", "😀", ""]
        async with self.connect(server.url) as bank:
            parts = await asyncio.gather(*map(bank.partition, accounts))
            self.assertEqual(len(set(parts)), 6)
            for account, part in zip(accounts, parts, strict=True):
                self.assertEqual((await part.call(transfer(account, "ann", 0))).reply, {"Ok": None})
            fourth = await bank.partition(123456789)
            self.assertIs(await bank.partition("123456789"), fourth)
            self.assertIs(await bank.partition(-7), await bank.partition("-7"))
            self.assertIs(await fourth.partition("any"), fourth)
            await self.fails(fourth.call(transfer("", "ann")), "invalid_input")
            wrong_keys: list[Any] = [1.5, True, None, b"ann"]
            for key in wrong_keys:
                with self.assertRaises(TypeError):
                    await bank.partition(key)
            await fourth.close()
            self.assertEqual((await (await bank.partition(123456789)).query("total")).reply, 0)
            last = asyncio.ensure_future((await bank.partition("bank")).call(transfer("bank", "ann", 5)))
            await asyncio.sleep(0)
        self.assertEqual((await last).reply, {"Ok": None})
        self.assertEqual({it.state.phase for it in [bank, *parts]}, {"closed"})
        await self.fails(bank.partition("ann"), "session_closed")
        await self.check_money(server, {"ann": 5, "bank": -5})

    async def test_a_service_without_partitions_is_its_own_partition(self) -> None:
        async with Connection[Any, Any, Any](start(self).url, "switchboard", token=TOKEN) as board:
            self.assertIs(await board.partition("ann"), board)
            self.assertEqual((await board.call(tell())).reply["calls"], 1)

    async def test_finding_a_partition_fails_like_a_request(self) -> None:
        async with self.connect(f"http://127.0.0.1:{free_port()}", retry_for_seconds=0) as bank:
            await self.fails(bank.partition("ann"), "unreachable")
        wrong = self.connect(start(self, program="bank").url, token="wrong")  # noqa: S106
        await self.fails(wrong.partition("ann"), "unauthorized")

    async def test_requests_without_a_key_keep_their_order_and_their_errors(self) -> None:
        server = start(self, program="bank")
        async with self.connect([f"http://127.0.0.1:{free_port()}", server.url]) as bank:
            replies = await asyncio.gather(*(bank.call(transfer("bank", "ann")) for _ in range(30)))
            sequences = [it.sequence for it in replies]
            self.assertEqual(sequences, sorted(set(sequences)))
            await self.fails(bank.call({"to": "ann"}), "invalid_input")
            await self.fails(bank.call(transfer("bank", "x" * (2 << 20))), "too_large")
            await self.fails(bank.query("total", after=3), "invalid_parameter")
            self.assertIn("a/b?", str(await self.fails(bank.query("a/b?"), "not_found")))
            answer = await bank.query("", "bank", after="stale", answer_type=list[int])
            self.assertEqual((answer.sequence, sorted(answer.reply)), (-1, [-30, 0, 0, 0, 0, 0]))
            self.assertIn("partition(key)", str(await self.fails(anext(bank), "partitioned")))
        async with self.connect(server.url, token=READ_TOKEN) as reader:
            await self.fails(reader.call(transfer("bank", "ann")), "forbidden")
            self.assertEqual(len((await reader.query("total")).reply), 6)
        await self.check_money(server, {"ann": 30, "bank": -30})

    async def test_a_call_without_a_key_is_applied_once_although_its_replies_are_lost(self) -> None:
        server = start(self, program="bank")
        proxy = Proxy(self, server)
        await proxy.reach(server)
        doubt = b'{"status":504,"code":"outcome_unknown","detail":"no reply yet"}'
        proxy.lost_replies = [
            b"",
            b"HTTP/1.1 200 OK\r\n\r\n<h1>Login</h1>",
            b"HTTP/1.1 504 No\r\n\r\n" + doubt,
        ]
        async with self.connect(proxy.urls) as bank:
            self.assertEqual((await bank.call(transfer("bank", "ann"))).reply, {"Ok": None})
        self.assertEqual(proxy.lost_replies, [])
        await self.check_money(server, {"ann": 1, "bank": -1})

        async with self.connect(proxy.urls, retry_for_seconds=0, silence_seconds=FOREVER_SECONDS) as bank:
            proxy.lost_replies = [b""]
            await self.fails(bank.call(transfer("bank", "ann")), "outcome_unknown")
        await self.check_money(server, {"ann": 2, "bank": -2})
        async with self.connect(server.url, retry_for_seconds=0, silence_seconds=FOREVER_SECONDS) as bank:
            await bank.query("total")
            server.kill()
            await self.fails(bank.call(transfer("bank", "ann")), "unreachable")

    async def test_a_call_without_a_key_leaves_a_silent_server_and_uses_tls(self) -> None:
        server = start(self, program="bank")
        certificates = Certificates(Path(self.enterContext(tempfile.TemporaryDirectory())))
        first, second = [await Network(self).reach(server, tls=certificates.context("trusted")) for _ in "ab"]
        tls = ssl.create_default_context(cafile=certificates.authority)
        async with self.connect(first.urls + second.urls, tls=tls) as bank:
            await bank.call(transfer("bank", "ann"))
            first.ignore()
            await bank.call(transfer("bank", "ann"))
            first.cut()
        await self.check_money(server, {"ann": 2, "bank": -2})

    async def test_tickets_are_valid_for_all_partitions(self) -> None:
        server = start(self, program="bank")
        for purpose in ["subject=ann", "connect=true"]:
            ticket = server.call("POST", f"{BANK}/tickets?{purpose}")["ticket"]
            async with self.connect(server.url, token=ticket) as bank:
                await (await bank.partition("bank")).call(transfer("bank", "ann"))
                if purpose == "connect=true":
                    await self.fails(bank.query("total"), "unauthorized")
                else:
                    await bank.call(transfer("bank", "ann"))
        await self.check_money(server, {"ann": 3, "bank": -3})

    async def test_a_leader_that_is_out_of_reach_is_relayed(self) -> None:
        server = start(self, program="bank")
        proxy = Proxy(self, server)
        await proxy.reach(server)
        silent = await Network(self).reach(server)
        silent.ignore()
        for proxy.leader_url in [f"http://127.0.0.1:{free_port()}", *silent.urls]:
            async with self.connect(proxy.urls) as bank:
                part = await bank.partition("bank")
                await part.call(transfer("bank", "ann"))
                self.assertEqual(part.state.server, proxy.urls[0])
                self.assertEqual(["direct=true" in it for it in proxy.heads[-2:]], [True, False])

    async def test_a_partition_goes_to_its_leader_and_survives_its_death(self) -> None:
        servers = start_banks(self)
        name = f"bank-{zlib.crc32(b'bank') * 6 >> 32}"
        pipelines = servers[0].call("GET", "/api/v1/cluster")["pipelines"]
        url = next(it["url"] for it in pipelines if it["name"] == name)
        first = next(it for it in servers if it.url == url)
        others = [it for it in servers if it is not first]
        async with (
            self.connect([it.url for it in others]) as bank,
            self.connect([url, others[0].url]) as whole,
        ):
            part = await bank.partition("bank")
            await part.call(transfer("bank", "ann"))
            self.assertEqual(part.state.server, url)
            keyed = [asyncio.ensure_future(part.call(transfer("bank", "ann"))) for _ in range(500)]
            keyless = [asyncio.ensure_future(whole.call(transfer("bank", "ben"))) for _ in range(20)]
            await keyless[0]
            first.kill()
            await asyncio.gather(*keyed, *keyless, part.call(transfer("bank", "ann")))
        await self.check_money(others[0], {"ann": 502, "ben": 20, "bank": -522})

    async def test_a_blocking_partition_keeps_its_parent(self) -> None:
        server = start(self, program="bank")
        with BlockingConnection[Any, Any, Any](server.url, "bank", token=TOKEN) as bank:
            part = bank.partition("bank")
            self.assertIs(bank.partition("bank"), part)
            self.assertIs(part.partition("ann"), part)
            part.call(transfer("bank", "ann"))
            sent = [bank.send(transfer("bank", "ann")) for _ in range(10)]
            sequences = [it.result().sequence for it in sent]
            self.assertEqual(sequences, sorted(set(sequences)))
            with self.assertRaisesRegex(ServiceError, r"partition\(key\)"):
                bank.receive()
        self.assertEqual(part.state.phase, "closed")
        part = BlockingConnection[Any, Any, Any](server.url, "bank", token=TOKEN).partition("bank")
        gc.collect()
        part.call(transfer("bank", "ann"))
        part.close()
        await self.check_money(server, {"ann": 12, "bank": -12})
