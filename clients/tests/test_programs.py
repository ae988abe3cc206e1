"""Runs the TypeScript tests, the manual's programs, and clients that are generated from a contract."""

import json
import os
import subprocess
import sys
import unittest
from pathlib import Path

from testkit import free_port

from rig import PROGRAMS, READ_TOKEN, SERVICE, TOKEN, start, start_banks, start_raft

GENERATED_PYTHON = """
import os, sys
from disruptor_pipeline import BlockingConnection
from switchboard import AuthenticatedClient, models
from switchboard.api.default import call, query_lines

client = AuthenticatedClient(sys.argv[1], token=os.environ["TOKEN"])
replied = call.sync(client=client, body=models.CommandShout(models.CommandShoutShout("hello")))
lines = query_lines.sync(client=client, linearizable=True)
assert isinstance(replied, models.CallResponse200) and isinstance(lines, models.QueryLinesResponse200)
print(replied.reply.caller, {it.calls for it in lines.reply.additional_properties.values()})

board = BlockingConnection[models.CommandShout, models.Reply, models.Note](
    sys.argv[1], "switchboard", token=os.environ["TOKEN"], reply_type=models.Reply, message_type=models.Note
)
with board:
    calls = board.call(models.CommandShout(models.CommandShoutShout("typed"))).reply.calls
    own = board.query("lines", answer_type=models.Lines).reply[str(board.session)]
    print(calls, next(board).data.text, own.messages)
"""
GENERATED_TYPESCRIPT = """
import createClient from "openapi-fetch";
import { Connection, type QueriesOf } from "disruptor-pipeline";
import type { components, paths } from "./switchboard.js";

const headers = { Authorization: `Bearer ${process.env.TOKEN}` };
const client = createClient<paths>({ baseUrl: process.argv[2], headers });
const CALL = "/api/v1/disruptor/switchboard/call";
const { data } = await client.POST(CALL, { body: { shout: { text: "hello" } } });
console.log(data?.reply.caller);
// @ts-expect-error A text is no number.
void (() => client.POST(CALL, { body: { shout: { text: 1 } } }));

type Types = components["schemas"];
type Board = Connection<Types["Command"], Types["Reply"], Types["Note"], QueriesOf<paths>>;
void (async (board: Board, plain: Connection) => {
  const calls: number | undefined = (await board.query("lines")).reply["0"]?.calls;
  await board.call({ tell: { to: 2n ** 60n, count: calls ?? 0, text: "" } });
  // @ts-expect-error There is no such query.
  await board.query("line");
  // @ts-expect-error A caller is no number.
  const caller: number = (await board.query("me")).reply;
  const text: string = (await plain.query<string>("anything", caller)).reply;
  return [text, await plain.query()];
});
"""


class Programs(unittest.TestCase):
    def execute(self, *command: str, **variables: str) -> str:
        environment = {**os.environ, "TOKEN": TOKEN, "READ_TOKEN": READ_TOKEN, **variables}
        done = subprocess.run(
            command, cwd=PROGRAMS, env=environment, capture_output=True, text=True, check=False
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return done.stdout

    def test_typescript(self) -> None:
        port = free_port()
        server = start(self, origins=[f"http://127.0.0.1:{port}"], limits={"read_timeout": "2 s"})
        programs = sorted(Path(__file__).parent.glob("*.test.mjs"))
        self.assertTrue(programs)
        for program in programs:
            variables = {"SERVER": server.url, "PAGE_PORT": str(port)}
            if program.name == "partitions.test.mjs":
                variables["BANK"] = start(self, program="bank", origins=[f"http://127.0.0.1:{port}"]).url
                variables["BANKS"] = json.dumps({it.url: it.child.pid for it in start_banks(self)})
            self.execute("node", "--test-reporter=spec", program.name, **variables)

    def test_the_manual_and_generated_clients(self) -> None:
        servers = start_raft(self, redirect=True)
        contract = servers[0].call("GET", f"{SERVICE}/openapi.json")
        (PROGRAMS / "openapi.json").write_text(json.dumps(contract))
        (PROGRAMS / "generated.py").write_text(GENERATED_PYTHON)
        (PROGRAMS / "generated.mts").write_text(GENERATED_TYPESCRIPT)
        self.execute("openapi-typescript", "openapi.json", "--output=switchboard.d.ts")
        options = [
            "--ignoreConfig",
            "--strict",
            "--target",
            "esnext",
            "--module",
            "nodenext",
            "--types",
            "node",
        ]
        self.execute("tsc", *options, "manual.mts", "generated.mts")
        # Two of the servers redirect to the leader, and the first URL is dead.
        dead = f"http://127.0.0.1:{free_port()}"
        for server in servers:
            self.assertEqual(self.execute("node", "manual.mjs", dead, server.url), "1\nhello\n")
            self.assertEqual(self.execute(sys.executable, "manual.py", dead, server.url), "1\nhello\n")

        server = start(self)
        self.execute(sys.executable, "manual.py", server.url)
        self.assertEqual(self.execute("node", "generated.mjs", server.url), "token:backend\n")
        generate = ["generate", "--path=openapi.json", "--meta=none", "--output-path=switchboard"]
        self.execute("openapi-python-client", *generate, "--fail-on-warning")
        # The generator's fixed template of `Client.__exit__` doesn't pass mypy, whatever the API is.
        (PROGRAMS / "mypy.ini").write_text(
            "[mypy]\nstrict = True\n[mypy-switchboard.client]\ndisable_error_code = arg-type\n"
        )
        self.execute("mypy", "--cache-dir=../../mypy/sessions", "manual.py", "generated.py")
        self.assertEqual(
            self.execute(sys.executable, "generated.py", server.url), "token:backend {1}\n1 typed 1\n"
        )
