// The TypeScript client, in what cases.toml leaves out. test_programs.py starts the server.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { connect as dial, createServer as createRelay } from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Connection } from "disruptor-pipeline";
import puppeteer from "puppeteer-core";
import WebSocket from "ws";

/** @import { Options, ServiceError } from "disruptor-pipeline" */

const { SERVER = "", TOKEN = "", READ_TOKEN = "", PAGE_PORT } = process.env;
/** @type {(text?: string, count?: number, to?: number | bigint) => unknown} */
const tell = (text = "", count = 1, to = undefined) => ({ tell: { text, count, to } });
const range = (/** @type {number} */ length) => Array.from({ length }, (_, index) => index);

/** @param {string} path @returns {Promise<any>} */
async function post(path, token = TOKEN) {
  const headers = { Authorization: `Bearer ${token}`, Connection: "close" };
  return (await fetch(`${SERVER}/api/v1/disruptor/switchboard/${path}`, { method: "POST", headers })).json();
}
const line = async (session = -1) => (await post("query/lines")).reply[session];

/** @param {() => unknown} condition */
async function until(condition) {
  while (!(await condition())) await sleep(20);
}

/** Connects through a network that the test can break. @param {Options<any>} options */
function connect(options = {}, service = "switchboard", urls = [SERVER]) {
  const network = { isUp: true, sockets: /** @type {Socket[]} */ ([]) };
  class Socket extends WebSocket {
    isDeaf = false;
    /** @param {string} url @param {any} options */
    constructor(url, options) {
      assert(!url.includes(TOKEN));
      super(url, options);
      network.sockets.push(this);
      if (!network.isUp) queueMicrotask(() => this.terminate());
    }
    /** @override @param {string} event @param {any[]} values */
    emit(event, ...values) {
      // Through that event, the client would count the bytes that a deaf socket still receives.
      if (event === "upgrade") return false;
      return !this.isDeaf && super.emit(event, ...values);
    }
  }
  /** @type {any[]} */
  const notes = [];
  /** @type {(error: ServiceError) => void} */
  let onClose = () => {};
  /** @type {Promise<ServiceError>} */
  const ended = new Promise((resolve) => (onClose = resolve));
  const defaults = { WebSocket: Socket, token: TOKEN, retryForMillis: Infinity, onClose };
  const onMessage = (/** @type {unknown} */ note) => notes.push(note);
  /** @type {Connection<unknown, any, any>} */
  const board = new Connection(urls, service, { ...defaults, onMessage, ...options });
  const cut = () => network.sockets.forEach((it) => it.terminate());
  const deafen = () => network.sockets.forEach((it) => (it.isDeaf = true));
  return { board, notes, ended, network, cut, deafen };
}

test("more requests than the credit allows keep the order of the log", async () => {
  /** @type {string[]} */
  const seen = [];
  const { board, ended } = connect({ onMessage: (note) => seen.push(`message ${note.text}`) });
  const call = async (/** @type {number} */ it) =>
    seen.push(`reply ${(await board.call(tell(`${it}`))).reply.calls - 1}`);
  await Promise.all(range(5000).map(call));
  await until(() => seen.length === 10_000);
  assert.deepEqual(seen, range(5000).flatMap((it) => [`reply ${it}`, `message ${it}`]));
  const answers = await Promise.all(range(300).map(() => board.query("me", null, { after: "linearizable" })));
  assert(answers.every((it) => it.reply === "token:backend"));
  await board.close();
  assert.deepEqual([(await ended).reason, (await line(board.session)).closed], ["left", ["left"]]);
  await assert.rejects(board.call(tell()), { status: 410, code: "session_closed" });
});

test("a refused request leaves the others alone", async () => {
  const { board } = connect();
  await assert.rejects(board.call({ whisper: 1 }), { status: 400, code: "invalid_input" });
  await assert.rejects(board.call(new Uint8Array(20 << 20)), { status: 413, code: "too_large" });
  assert.equal((await board.call(tell())).reply.calls, 1);
  await board.close();
});

test("a refused upgrade is explained", async () => {
  await assert.rejects(connect({ token: "wrong" }).board.call(tell()), { code: "unauthorized" });
  assert.equal((await connect({ token: () => "wrong" }).ended).status, 401);
  assert.equal((await connect({}, "other").ended).code, "pipeline_not_found");
});

test("closing at once needs no server", async () => {
  const { board, ended } = connect({ token: () => new Promise(() => {}) });
  await board.close();
  assert.equal((await ended).reason, "left");
});

test("large integers are exact", async () => {
  // The switchboard has no large numbers, so the socket swaps one in for a text of the same length.
  const [text, number] = ["x".repeat(18), 2n ** 64n - 1n];
  class Socket extends WebSocket {
    /** @override @param {string} event @param {any[]} values */
    emit(event, ...values) {
      const bytes = Buffer.from(event === "message" ? values[0] : []);
      if (bytes.includes(text)) bytes.write(`${number}`, bytes.indexOf(text) - 1);
      return super.emit(event, ...values);
    }
  }
  const { board, notes } = connect({ WebSocket: Socket });
  await Promise.all([tell("", 1, number), tell(text), tell(`"${number}\\`)].map((it) => board.call(it)));
  await until(() => notes.length === 2);
  assert.deepEqual(notes.map((it) => it.text), [number, `"${number}\\`]);
  await board.close();
});

test("a value that JSON would change is refused", async () => {
  class Secret {
    #cents = 5;
    isFree = () => !this.#cents;
  }
  class Price {
    currency = "EUR";
    #cents = 5;
    get cents() {
      return this.#cents;
    }
  }
  const cycle = { next: {} };
  cycle.next = cycle;
  /** @type {[unknown, RegExp][]} */
  const cases = [
    [tell("", NaN), /^`value.tell.count` is NaN/],
    [[1, -Infinity], /^`value\[1\]` is -Infinity/],
    [{ a: new Map([["b", 1]]) }, /^`value.a` is an instance of Map.*Object.fromEntries/],
    [new Set([1]), /of Set.*Array.from/],
    [new Float64Array(1), /of Float64Array/],
    [[Buffer.from("a")], /of Buffer/],
    [new ArrayBuffer(1), /of ArrayBuffer/],
    [[undefined], /^`value\[0\]` is undefined/],
    [new Array(1), /is undefined/],
    [{ a: Symbol() }, /is a symbol/],
    [new Secret(), /^`value.isFree` is a function/],
    [new Price(), /of Price.*toJSON/],
    [new (class Empty {})(), /of Empty/],
    [Object.create({ inherited: 1 }), /would lose/],
    [new Error("a"), /of Error/],
    [Promise.resolve(1), /of Promise/],
    [new Date(NaN), /invalid Date/],
    [{ toJSON: () => [NaN] }, /is NaN/],
    ["😀".slice(0, 1), /surrogate/],
    [{ ["😀".slice(1)]: 1 }, /surrogate/],
    [cycle, /contains itself/],
  ];
  const { board } = connect();
  for (const [value, message] of cases) {
    await assert.rejects(board.call(value), { name: "TypeError", message });
    await assert.rejects(board.query("me", value), { name: "TypeError", message });
  }
  // The literal is rounded, so it would name another session.
  await assert.rejects(board.call(tell("", 1, 2 ** 60 + 1)), { code: "invalid_input" });
  assert.equal((await board.call(tell())).reply.calls, 1);
  await board.close();
});

test("instances, dates and any text arrive as they were sent", async () => {
  class Tell {
    count = 1;
    to = undefined;
    /** @param {unknown} text */
    constructor(text) {
      this.text = text;
    }
  }
  const { board, notes } = connect();
  const texts = ['"\\\n\0é😀', new Date(0)];
  for (const text of texts) await board.call(Object.assign(Object.create(null), { tell: new Tell(text) }));
  await until(() => notes.length === 2);
  assert.deepEqual(notes.map((it) => it.text), [texts[0], "1970-01-01T00:00:00.000Z"]);
  await board.close();
});

test("a signal ends the wait for the requests in flight", async () => {
  const { board, network, deafen, ended } = connect();
  await board.query("me");
  deafen();
  network.isUp = false;
  const call = assert.rejects(board.call(tell()), { code: "outcome_unknown" });
  await board.close({ signal: AbortSignal.timeout(100) });
  await call;
  assert.deepEqual([(await ended).reason, board.state.phase], ["left", "closed"]);
});

test("a slow reader is told what it has missed", async () => {
  let [handled, release] = [0, () => {}];
  const blocked = new Promise((resolve) => (release = () => resolve(undefined)));
  const { board, ended } = connect({ onMessage: (note) => (assert.equal(note.number, handled++), blocked) });
  await assert.rejects(async () => {
    for (;;) await board.call(tell("x".repeat(50_000), 20));
  }, { code: "session_closed" });
  release();
  const { reason, missed } = await ended;
  assert.deepEqual([reason, missed], ["overflow", (await line(board.session)).messages - handled]);
});

test("messages that wait for the handler aren't doubled by a reconnect", async () => {
  let release = () => {};
  const blocked = new Promise((resolve) => (release = () => resolve(undefined)));
  /** @type {number[]} */
  const numbers = [];
  const { board, cut } = connect({ onMessage: (note) => (numbers.push(note.number), blocked) });
  await board.call(tell("", 3));
  await board.call(tell("", 0));
  cut();
  await board.call(tell());
  release();
  await until(() => numbers.length >= 4);
  await board.close();
  assert.deepEqual(numbers, range(4));
});

test("a reader that keeps up never overflows", async () => {
  const { board } = connect();
  for (let calls = 0; calls < 35; calls++) await board.call(tell("x".repeat(50_000), 20));
  await board.call(tell());
  await board.close();
});

test("at most 4 MiB of calls are unanswered", async () => {
  const { board, network, deafen } = connect({ retryForMillis: 0 }), input = tell("x".repeat(50_000), 0);
  await until(() => board.session !== undefined && network.sockets.at(-1)?.readyState === WebSocket.OPEN);
  deafen();
  network.isUp = false;
  const codes = Promise.all(range(100).map(() => board.call(input).catch((error) => error.code)));
  const sent = Math.floor((4 << 20) / 50_000);
  assert.deepEqual(await codes, range(100).map((it) => (it < sent ? "outcome_unknown" : "unreachable")));
  await board.close();
  const other = connect().board;
  await Promise.all(range(100).map(() => other.call(input)));
  await other.close();
});

test("a message may take longer than the silence", async () => {
  // It holds the message back for five of the client's writes, of which three fit into the silence.
  class Socket extends WebSocket {
    /** @type {any[][]} */ held = [];
    writes = 0;
    /** @override @param {string} event @param {any[]} values */
    emit(event, ...values) {
      const bytes = Buffer.from(event === "message" ? values[0] : []);
      // A shorter silence, in the frame after the welcome, makes the test faster.
      if (bytes[4] === 129) bytes.writeUInt32LE(300, bytes.readUInt32LE(0) + 17);
      if (bytes.includes("slow") || (bytes.length && this.held.length)) return this.held.push(values) > 0;
      return super.emit(event, ...values);
    }
    /** @override @param {any} data */
    send(data) {
      super.send(data);
      if (!this.held.length || ++this.writes < 5) return;
      this.held.splice(0).forEach((values) => super.emit("message", ...values));
    }
  }
  const { board, notes } = connect({ WebSocket: Socket }), sender = connect().board;
  await board.query("me");
  await sender.call(tell("slow", 1, board.session));
  await until(() => notes.length);
  await Promise.all([board.close(), sender.close()]);
});

test("a session that isn't resumed ends", async () => {
  let token = TOKEN;
  const { board, ended, cut } = connect({ token: () => token });
  await board.query("me");
  token = READ_TOKEN;
  cut();
  assert.match((await ended).detail, /may only query/);
  await assert.rejects(board.call(tell()), { code: "session_closed", reason: "unknown" });
});

test("another server is tried first, even after a redirect", async (context) => {
  const standby = createServer(({ url }, reply) => reply.writeHead(307, { Location: SERVER + url }).end());
  await once(standby.listen(0, "127.0.0.1"), "listening");
  context.after(() => standby.close());
  const { port } = /** @type {import("node:net").AddressInfo} */ (standby.address());
  const { board, network, cut } = connect({}, "switchboard", [`http://127.0.0.1:${port}`, SERVER]);
  await board.call(tell());
  const attempts = network.sockets.length;
  cut();
  await board.call(tell());
  assert.equal(new URL(network.sockets[attempts]?.url ?? "").port, `${port}`);
  await board.close();
});

test("a program ends after it has closed its connection to a silent server", async (context) => {
  let isSilent = false;
  const relay = createRelay({ allowHalfOpen: true }, (near) => {
    const far = dial(Number(new URL(SERVER).port), "127.0.0.1");
    near.on("data", (bytes) => isSilent || far.write(bytes)).on("error", () => {});
    far.on("data", (bytes) => isSilent || near.write(bytes)).on("error", () => {});
    context.after(() => [near, far].forEach((socket) => socket.destroy()));
  });
  await once(relay.listen(0, "127.0.0.1"), "listening");
  context.after(() => relay.close());
  const script = `
    const { Connection } = await import("${import.meta.resolve("disruptor-pipeline")}");
    const url = "http://127.0.0.1:${/** @type {any} */ (relay.address()).port}";
    const board = new Connection(url, "switchboard", { token: process.env.TOKEN });
    await board.call(${JSON.stringify(tell())});
    console.log("called");
    for await (const _ of process.stdin);
    await board.close();`;
  const program = spawn(process.execPath, ["--input-type=module", "-e", script], { timeout: 120_000 });
  const exit = once(program, "exit");
  await Promise.race([once(program.stdout, "data"), exit]);
  isSilent = true;
  program.stdin.end();
  assert.deepEqual(await exit, [0, null]);
});

test("a page imports the module as it is", async (context) => {
  const script = readFileSync(new URL(import.meta.resolve("disruptor-pipeline")));
  const site = createServer(({ url }, response) => {
    response.setHeader("Content-Type", url === "/index.js" ? "text/javascript" : "text/html");
    response.end(url === "/index.js" ? script : "");
  });
  await once(site.listen(Number(PAGE_PORT), "127.0.0.1"), "listening");
  context.after(() => site.close());
  // Chromium refuses its sandbox to root.
  const args = process.getuid?.() === 0 ? ["--no-sandbox"] : [];
  const browser = await puppeteer.launch({ executablePath: process.env.CHROMIUM, args, timeout: 120_000 });
  context.after(() => browser.close());
  const page = await browser.newPage();
  await page.goto(`http://127.0.0.1:${PAGE_PORT}`, { timeout: 0 });
  /** @param {string} server @param {string} token @param {string} ticket @param {string} path */
  async function use(server, token, ticket, path) {
    const { Connection } = await import(path);
    const open = (/** @type {object} */ options) => new Connection(server, "switchboard", options);
    const refusal = (/** @type {string} */ token) => new Promise((onClose) => open({ token, onClose }));
    let onMessage;
    const note = new Promise((resolve) => (onMessage = resolve));
    const board = open({ token: async () => ticket, onMessage, retryForMillis: Infinity });
    const { reply } = await board.call({ tell: { count: 1, text: "grüß dich" } });
    const { text } = await note;
    await board.close();
    return [text, reply.caller, (await refusal(`${ticket}x`)).code, (await refusal(token)).help];
  }
  const { ticket } = await post("tickets?subject=ben");
  const seen = await page.evaluate(use, SERVER, TOKEN, ticket, "/index.js");
  assert.deepEqual(seen, ["grüß dich", "user:ben", "unauthorized", "in a browser, use a ticket"]);
});
