// Like calls.py, for the TypeScript client.
import { randomBytes } from "node:crypto";
import { on, once } from "node:events";
import { createRequire } from "node:module";

import { Connection } from "../../clients/typescript/index.js";

// Unlike `import`, this looks in NODE_PATH.
const WebSocket = createRequire(import.meta.url)("ws");

const DEPOSIT = { account: 0, amount: 1 };
const [HELLO, CALL, ACKNOWLEDGEMENT, REPLY] = [1, 2, 4, 130];
const [url = "", side] = [process.argv[2], process.argv[5]];
const [calls, inFlight] = [Number(process.argv[3]), Number(process.argv[4])];

async function throughClient() {
  const bank = new Connection(url, "bank", { WebSocket });
  const callRepeatedly = async () => {
    for (let done = 0; done < calls / inFlight; done++) await bank.call(DEPOSIT);
  };
  await Promise.all(Array.from({ length: inFlight }, callRepeatedly));
  await bank.close();
}

/** @param {number} kind @param {number} number @param {string} body */
function frame(kind, number, body = "") {
  const bytes = Buffer.allocUnsafe(13 + Buffer.byteLength(body));
  bytes.writeUInt32LE(bytes.length - 4);
  bytes.writeUInt8(kind, 4);
  bytes.writeBigUInt64LE(BigInt(number), 5);
  bytes.write(body, 13);
  return bytes;
}

async function throughSocket() {
  const socket = new WebSocket(`${url.replace("http", "ws")}/api/v1/disruptor/bank/connect`);
  const messages = on(socket, "message");
  const receive = async () => /** @type {Buffer} */ ((await messages.next()).value?.[0]);
  await once(socket, "open");
  const never = Buffer.from([0, 0, 0, 0, 0, 0, 0, 128]);
  socket.send(Buffer.concat([Buffer.from([27, 0, 0, 0, HELLO, 1, 0]), randomBytes(16), never]));
  const burst = Math.min(inFlight, (await receive()).readUInt32LE(7));
  for (let first = 0; first < calls; first += burst) {
    const length = Math.min(burst, calls - first);
    const frames = Array.from({ length }, (_, index) => frame(CALL, first + index, JSON.stringify(DEPOSIT)));
    socket.send(Buffer.concat([frame(ACKNOWLEDGEMENT, first), ...frames]));
    const replies = [];
    while (replies.length < length) {
      const message = await receive();
      for (let start = 0, end; start < message.length; start = end) {
        end = start + 4 + message.readUInt32LE(start);
        if (message[start + 4] === REPLY) replies.push(JSON.parse(message.toString("utf8", start + 23, end)));
      }
    }
  }
  socket.close();
}

const before = process.cpuUsage();
await (side === "plain" ? throughSocket() : throughClient());
const { user, system } = process.cpuUsage(before);
console.log((user + system) / 1e6);
