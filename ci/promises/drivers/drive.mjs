// Uses each part of the TypeScript client with the mailroom, and prints what it has seen as JSON.
//
// It stands for a user's program. Releases have recorded its output in `ci/released`, so it must give the
// same results without being changed. The only argument is a JSON object with URLs and credentials.

import { Connection, ServiceError } from "disruptor-pipeline";
import { WebSocket } from "ws";

const GIVEN = JSON.parse(process.argv[2] ?? "");
const RETRY_MILLIS = 3_600_000;
const CALLS_IN_FLIGHT = 20;

/** @type {Record<string, unknown>} */
const seen = {};

/** Lets a program await what a callback gets. @template T */
class Queue {
  /** @type {T[]} */
  #items = [];
  #wake = () => {};

  /** @param {T} item */
  put(item) {
    this.#items.push(item);
    this.#wake();
  }

  async take() {
    while (this.#items.length === 0) await new Promise((resolve) => (this.#wake = () => resolve(undefined)));
    return /** @type {T} */ (this.#items.shift());
  }
}

/** @type {Queue<{ data: any, sequence: number }>} */
const annasMessages = new Queue();
/** @type {Queue<ServiceError>} */
const annasEnd = new Queue();
/** @type {Connection<unknown, any, unknown>} */
const anna = new Connection(GIVEN.relay_url, "mailroom", {
  token: async () => GIVEN.user_ticket,
  onMessage: (data, sequence) => annasMessages.put({ data, sequence }),
  onClose: (error) => annasEnd.put(error),
  retryForMillis: RETRY_MILLIS,
  WebSocket,
});

/** @param {string} text @param {number} [to] */
function tell(text, to) {
  return { tell: { to, text } };
}

/**
 * Runs a step on a connection of its own, without the relay.
 * @param {string} token
 * @param {(connection: typeof anna) => Promise<unknown>} step
 */
async function connected(token, step, service = "mailroom") {
  const options = { token, retryForMillis: RETRY_MILLIS, WebSocket, json: JSON };
  const connection = new Connection([GIVEN.url], service, options);
  const result = await step(connection);
  await connection.close();
  return result;
}

/** Returns what a program may rely on in an error. @param {unknown} error */
function describe(error) {
  if (!(error instanceof ServiceError)) throw error;
  const { status, code, reason, missed, detail } = error;
  return { status, code, reason, missed, "has a detail": Boolean(detail) };
}

/** @param {Promise<unknown>} request */
function errorOf(request) {
  return request.then(() => "no error", describe);
}

/**
 * Makes a call that sends Anna one message, and returns both without the numbers that vary.
 * @param {typeof anna} sender
 * @param {unknown} command
 */
async function deliver(sender, command) {
  const { reply, sequence } = await sender.call(command);
  const message = await annasMessages.take();
  return {
    receipt: { ...reply.Ok, session: reply.Ok.session === sender.session },
    message: message.data,
    "have the same sequence": message.sequence === sequence,
  };
}

async function makeCalls() {
  seen["a call"] = await deliver(anna, tell("größe"));
  const session = anna.session;
  seen["a retry"] = await deliver(anna, tell("lose the reply"));
  seen["a heartbeat"] = await deliver(anna, tell("await a heartbeat"));
  seen["the session is the same"] = anna.session === session;
  seen["bytes"] = await deliver(anna, new TextEncoder().encode(JSON.stringify(tell("bytes"))));
  seen["a private message"] = await connected(GIVEN.token, (it) => deliver(it, tell("private", session)));
  const calls = Array.from({ length: CALLS_IN_FLIGHT }, (_, number) => anna.call(tell(String(number))));
  seen["calls in flight"] = (await Promise.all(calls)).map(({ reply }) => reply.Ok.calls);
  const texts = [];
  while (texts.length < CALLS_IN_FLIGHT) texts.push((await annasMessages.take()).data.text);
  seen["their messages"] = texts;
  seen["the service's own error"] = (await anna.call("nothing")).reply;
  seen["an invalid call"] = await errorOf(anna.call({ unknown: 1 }));
}

async function askQueries() {
  const last = await anna.call("nothing");
  const answer = await anna.query("", undefined, { after: last.sequence });
  seen["a query"] = { reply: answer.reply, "includes the call": answer.sequence >= last.sequence };
  seen["a named query"] = (await anna.query("echo", "größe", { after: "linearizable" })).reply;
  seen["an invalid query"] = await errorOf(anna.query("echo", 1));
  seen["an unknown query"] = await errorOf(anna.query("unknown"));
}

async function useOtherCredentials() {
  const ask = async (/** @type {typeof anna} */ page) => (await page.query("echo", "")).reply;
  const fail = (/** @type {typeof anna} */ page) => errorOf(page.call("nothing"));
  seen["a ticket to connect"] = await connected(GIVEN.connect_ticket, ask);
  seen["a ticket to read"] = await connected(GIVEN.read_ticket, fail);
  seen["a wrong token"] = await connected("wrong", fail);
  seen["an unknown service"] = await connected(GIVEN.token, fail, "unknown");
}

await makeCalls();
await askQueries();
await anna.close();
seen["the close"] = describe(await annasEnd.take());
seen["a call after the close"] = await errorOf(anna.call("nothing"));
await useOtherCredentials();
console.log(JSON.stringify(seen));
