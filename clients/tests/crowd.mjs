// The TypeScript clients of test_crowd.py. They call until the standard input ends, and then report.
import { setTimeout as sleep } from "node:timers/promises";
import { Connection, ServiceError } from "disruptor-pipeline";
import WebSocket from "ws";

const MAX_PAUSE_MILLIS = 2000;
/** @type {{ urls: string[], tokens: string[] }} */
const { urls, tokens } = JSON.parse(process.argv[2] ?? "");
/** @type {(number | undefined)[]} */
const sessions = [];
process.stdin.resume();

/** @param {string} token @param {number} index */
async function visit(token, index) {
  const /** @type {unknown[]} */ replies = [], /** @type {unknown[]} */ notes = [];
  /** @type {(error: ServiceError) => void} */
  let onClose = () => {};
  /** @type {Promise<ServiceError>} */
  const ended = new Promise((resolve) => (onClose = resolve));
  // Half of the handlers are slow, so that reconnects find unhandled messages.
  const onMessage = (/** @type {unknown} */ note) => notes.push(note) && index % 2 && sleep(100);
  const options = { WebSocket, token, onMessage, onClose, retryForMillis: Infinity };
  const board = new Connection(urls, "switchboard", options);
  async function call() {
    const to = sessions[Math.floor(Math.random() * sessions.length)];
    replies.push((await board.call({ tell: { to, count: 2, text: token } })).reply);
  }
  try {
    await call();
    sessions.push(board.session);
    while (!process.stdin.readableEnded) {
      await sleep(Math.random() * MAX_PAUSE_MILLIS);
      await Promise.all([call(), call()]);
    }
  } catch (error) {
    if (!(error instanceof ServiceError && error.code === "session_closed")) throw error;
  }
  await board.close();
  const { reason, missed } = await ended;
  return { token, session: board.session, replies, notes, reason, missed };
}

console.log(JSON.stringify(await Promise.all(tokens.map(visit))));
