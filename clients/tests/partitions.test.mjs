// The TypeScript client, with the example `bank` on one server and on three. test_programs.py starts them.
import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { connect as dial, createServer as createRelay } from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { crc32 } from "node:zlib";
import { Connection } from "disruptor-pipeline";
import puppeteer from "puppeteer-core";
import WebSocket from "ws";

/** @import { Options } from "disruptor-pipeline" */
/** @import { Socket } from "node:net" */
/** @import { TestContext } from "node:test" */

const { SERVER = "", BANK = "", BANKS = "{}", TOKEN = "", READ_TOKEN = "", PAGE_PORT } = process.env;
const headers = { Authorization: `Bearer ${TOKEN}` };
/** @type {(to: string, cents?: number, from?: string) => unknown} */
const transfer = (to, cents = 1, from = "bank") => ({ from, to, cents });
const range = (/** @type {number} */ length) => Array.from({ length }, (_, index) => index);
const sum = (/** @type {number[]} */ numbers) => numbers.reduce((sum, it) => sum + it);

/** @param {TestContext} context @param {string | string[]} urls @param {Options<any>} options */
function connect(context, urls = BANK, options = {}) {
  /** @type {Connection<unknown, any, any>} */
  const bank = new Connection(urls, "bank", { token: TOKEN, retryForMillis: Infinity, ...options });
  context.after(() => bank.close({ signal: AbortSignal.abort() }));
  return bank;
}

/**
 * Waits until all credits have arrived, and checks that none has arrived twice.
 * @param {TestContext} context @param {string} account @param {number} cents
 */
async function checkMoney(context, account, cents, url = BANK) {
  const bank = connect(context, url);
  /** @type {(name: string, body?: string) => Promise<number>} */
  const ask = async (name, body) => sum(/** @type {number[]} */ ((await bank.query(name, body)).reply));
  while ((await ask("total")) !== 0) await sleep(20);
  assert.equal(await ask("", account), cents);
}

/**
 * Starts a proxy before the single bank. `intercept` sees each request, and says whether it has handled it.
 * @param {TestContext} context
 * @param {(head: string, near: Socket, far: Socket) => unknown} intercept
 */
async function startProxy(context, intercept) {
  const proxy = createRelay((near) => {
    const far = dial(Number(new URL(BANK).port), "127.0.0.1");
    for (const socket of [near, far]) {
      socket.on("error", () => {});
      context.after(() => socket.destroy());
    }
    near.once("data", (head) => {
      // Each request then has a socket of its own.
      far.write(String(head).replace("keep-alive\r\n", "close\r\n"));
      near.pipe(far);
      if (!intercept(String(head), near, far)) far.pipe(near);
    });
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  const { port } = /** @type {import("node:net").AddressInfo} */ (proxy.address());
  context.after(() => proxy.close());
  return { url: `http://127.0.0.1:${port}`, stop: () => proxy.close() };
}

for (const [name, options] of Object.entries({ standard: {}, ws: { WebSocket } })) {
  test(`each key reaches its partition, with the WebSocket ${name}`, async (context) => {
    const bank = connect(context, BANK, options);
    const accounts = [...range(30).map((it) => `${it - 10}`), "zoë", "日本", "😀", "", "long".repeat(2000)];
    const parts = await Promise.all(accounts.map((it) => bank.partition(it)));
    assert.equal(new Set(parts).size, 6);
    for (const [index, part] of parts.entries()) {
      assert.deepEqual((await part.call(transfer("ann", 0, accounts[index]))).reply, { Ok: null });
    }
    const fourth = await bank.partition(123456789);
    assert.equal(await bank.partition("123456789"), fourth);
    assert.equal(await bank.partition(2n ** 70n), await bank.partition(`${2n ** 70n}`));
    assert.equal(await fourth.partition("any"), fourth);
    await assert.rejects(fourth.call(transfer("ann", 0, "")), { code: "invalid_input" });
    for (const key of /** @type {any[]} */ ([1.5, 2 ** 53, null, undefined, {}, "\ud800"])) {
      await assert.rejects(bank.partition(key), TypeError);
    }
    await fourth.close();
    await (await bank.partition(123456789)).query("total");
    const last = (await bank.partition("bank")).call(transfer(name));
    await bank.close();
    assert.deepEqual((await last).reply, { Ok: null });
    assert.deepEqual(new Set([bank, ...parts].map((it) => it.state.phase)), new Set(["closed"]));
    await assert.rejects(bank.partition("ann"), { code: "session_closed" });
    await checkMoney(context, name, 1);
  });

  test(`a leader that is out of reach is relayed, with the WebSocket ${name}`, async (context) => {
    const dead = await startProxy(context, () => false), silent = await startProxy(context, () => true);
    dead.stop();
    for (const leader of [dead.url, silent.url]) {
      let redirects = 0;
      const { url } = await startProxy(context, (head, near) => {
        if (!head.includes("direct=true")) return false;
        redirects++;
        const location = leader + head.split(" ")[1];
        return near.end(`HTTP/1.1 307 Go\r\nLocation: ${location}\r\nConnection: close\r\n\r\n`);
      });
      const part = await connect(context, url, options).partition("ann");
      await part.query("total");
      assert.equal(part.state.server, url);
      assert(redirects > 0);
    }
  });
}

test("a service without partitions is its own partition, and gets the callbacks", async () => {
  const board = new Connection(SERVER, "switchboard", { token: TOKEN });
  const { promise, resolve } = Promise.withResolvers();
  assert.equal(await board.partition("ann", { onMessage: resolve }), board);
  await board.call({ tell: { text: "hello", count: 1 } });
  assert.equal((await promise).text, "hello");
  await board.close();
});

test("finding a partition fails like a request", async (context) => {
  const { url, stop } = await startProxy(context, () => false);
  stop();
  await assert.rejects(connect(context, url, { retryForMillis: 0 }).partition(1), { code: "unreachable" });
  await assert.rejects(connect(context, BANK, { token: "wrong" }).partition(1), { status: 401 });
  const signal = AbortSignal.timeout(1);
  await assert.rejects(connect(context, url).partition(1, { signal }), { name: "TimeoutError" });
});

test("the whole service has no session", async (context) => {
  const { promise, resolve } = Promise.withResolvers();
  const bank = connect(context, BANK, { onMessage() {}, onClose: resolve });
  await assert.rejects(bank.call(transfer("ann")), { code: "partitioned", message: /partition\(key\)/ });
  assert.equal((await promise).code, "partitioned");
});

test("requests without a key keep their order and their errors", async (context) => {
  const dead = await startProxy(context, () => false);
  dead.stop();
  const bank = connect(context, [dead.url, BANK]);
  const replies = await Promise.all(range(30).map(() => bank.call(transfer("ordered"))));
  assert(replies.every((it, index) => it.sequence > (replies[index - 1]?.sequence ?? -1)));
  await assert.rejects(bank.call({ to: "ann" }), { code: "invalid_input" });
  await assert.rejects(bank.call(transfer("x".repeat(2 << 20))), { code: "too_large" });
  await assert.rejects(bank.query("total", null, { after: 3 }), { code: "invalid_parameter" });
  await assert.rejects(bank.query("a/b?"), { status: 404, message: /a\/b\?/ });
  const answer = await bank.query("", "nobody", { after: "stale" });
  assert.deepEqual(answer, { sequence: -1, reply: [0, 0, 0, 0, 0, 0] });
  const reader = connect(context, BANK, { token: READ_TOKEN });
  await assert.rejects(reader.call(transfer("ordered")), { code: "forbidden" });
  await reader.query("total");
  await checkMoney(context, "ordered", 30);
});

test("a call without a key is applied once although its replies are lost", async (context) => {
  const doubt = '{"status":504,"code":"outcome_unknown","detail":"no reply yet"}';
  const lost = ["", "HTTP/1.1 200 OK\r\n\r\n<h1>Login</h1>", `HTTP/1.1 504 No\r\n\r\n${doubt}`];
  const { url, stop } = await startProxy(context, (head, near, far) => {
    return head.includes("/call ") && lost.length && far.once("data", () => near.end(`${lost.pop()}`));
  });
  assert.deepEqual((await connect(context, url).call(transfer("once"))).reply, { Ok: null });
  assert.equal(lost.length, 0);
  await checkMoney(context, "once", 1);

  const bank = connect(context, url, { retryForMillis: 0, silenceMillis: 3_600_000 });
  lost.push("");
  await assert.rejects(bank.call(transfer("once")), { code: "outcome_unknown" });
  stop();
  await assert.rejects(bank.call(transfer("once")), { code: "unreachable" });
  await checkMoney(context, "once", 2);
});

test("a call without a key leaves a silent server", async (context) => {
  const silent = await startProxy(context, (head) => head.includes("/call "));
  await connect(context, [silent.url, BANK]).call(transfer("patient"));
  await checkMoney(context, "patient", 1);
});

test("a page uses partitions with a user's ticket", async (context) => {
  const site = createServer(({ url }, response) => {
    const isScript = url === "/index.js";
    response.setHeader("Content-Type", isScript ? "text/javascript" : "text/html");
    response.end(isScript ? readFileSync(new URL(import.meta.resolve("disruptor-pipeline"))) : "");
  });
  await once(site.listen(Number(PAGE_PORT), "127.0.0.1"), "listening");
  context.after(() => site.close());
  // Chromium refuses its sandbox to root.
  const args = process.getuid?.() === 0 ? ["--no-sandbox"] : [];
  const browser = await puppeteer.launch({ executablePath: process.env.CHROMIUM, args, timeout: 120_000 });
  context.after(() => browser.close());
  const page = await browser.newPage();
  await page.goto(`http://127.0.0.1:${PAGE_PORT}`, { timeout: 0 });
  const tickets = `${BANK}/api/v1/disruptor/bank/tickets?subject=ann`;
  const issued = await fetch(tickets, { method: "POST", headers });
  /** @type {(script: string, url: string, token: string, input: unknown) => Promise<void>} */
  const pay = async (script, url, token, input) => {
    const bank = new (await import(script)).Connection(url, "bank", { token, retryForMillis: Infinity });
    await bank.call(input);
    await (await bank.partition("bank")).call(input);
    await bank.close();
  };
  await page.evaluate(pay, "/index.js", BANK, (await issued.json()).ticket, transfer("page"));
  await checkMoney(context, "page", 2);
});

test("a partition goes to its leader, and survives its death", async (context) => {
  /** @type {Record<string, number>} */
  const processes = JSON.parse(BANKS);
  const urls = Object.keys(processes), name = `bank-${Math.floor((crc32("bank") * 6) / 2 ** 32)}`;
  let leader = "", others = urls, part;
  // On a busy machine, the leader may change meanwhile.
  while (!part || part.state.server !== leader) {
    const { pipelines } = await (await fetch(`${urls[0]}/api/v1/cluster`, { headers })).json();
    leader = pipelines.find((/** @type {{ name: string }} */ it) => it.name === name).url;
    others = urls.filter((it) => it !== leader);
    part = await connect(context, others).partition("bank");
    await part.query("total");
  }
  const whole = connect(context, [leader, ...others]), keyed = part;
  const keyless = range(20).map(() => whole.call(transfer("ben")));
  await keyless[0];
  const calls = range(500).map(() => keyed.call(transfer("ann")));
  await calls[0];
  process.kill(/** @type {number} */ (processes[leader]), "SIGKILL");
  await Promise.all([...calls, ...keyless, keyed.call(transfer("ann"))]);
  await checkMoney(context, "ann", 501, others[0]);
  await checkMoney(context, "ben", 20, others[0]);
});
