// A client for a service's connection. docs/reference/protocol.md describes the frames and the rules.
// It is one file, so that a page can import it as it is. Its parts are errors, JSON, frames, the requests in
// flight, the session, one socket, and the connection that joins them.

const VERSION = 2;
const HELLO = 1, CALL = 2, QUERY = 3, ACKNOWLEDGEMENT = 4, RESUME = 5, RECEIVED = 6;
const LEAVE = 7, CANCEL = 8;
const WELCOME = 129, REPLY = 130, ANSWER = 131, ERROR = 132;
const SESSION = 133, MESSAGE = 134, HEARTBEAT = 135, CLOSED = 136;
const NEVER = -(2n ** 63n), NONE = 2n ** 64n - 1n, AFTER = { linearizable: -2, stale: -1 };
// Every server takes a message of this size.
const BATCH_BYTES = 64 << 10;
// With more queries in flight, the server would stop reading the answers to its heartbeats.
const MAX_QUERIES = 256;
// The acknowledgements of messages queue behind the calls, so more calls could make the session overflow.
const MAX_UNANSWERED_BYTES = 4 << 20;
const QUERY_TIMEOUT_MILLIS = 20_000;
// Servers send no more heartbeats than this silence needs.
const MIN_SILENCE_MILLIS = 500;
// Time is counted in ticks, so that a page that was frozen doesn't take that for a silent server.
const TICKS_PER_SILENCE = 8, MAX_TICK_MILLIS = 250;
// The time to connect doubles up to this. It is also the silence of a server that sends no heartbeats.
const MAX_TIMEOUT_MILLIS = 30_000;
const MIN_DELAY_MILLIS = 50, MAX_DELAY_MILLIS = 1_000;
// A function may return a ticket that is just expiring, so it gets further chances.
const MAX_REFUSED_TOKENS = 3;
// A server without tokens issues the ticket `unused`.
const TICKET = /^(unused|\d+\.[0-9a-f]{8}\.[\w-]{43}(\.[\w-]+)?)$/;
// After these, the next attempt may succeed: with another token, at another server, or later.
const RETRIED_STATUSES = [401, 408, 429, 502, 503, 504];
// A service may forget an idempotency key after an hour.
const MAX_HTTP_RETRY_MILLIS = 1_800_000;
// The length, the kind and the number of a request.
const HEAD_BYTES = 13;
const encoder = new TextEncoder(), decoder = new TextDecoder();

/** @template T @typedef {{ sequence: number, reply: T }} Replied */
/**
 * A type whose numbers may be `bigint`, as integers beyond 2⁵³ are.
 * @template T
 * @typedef {T extends number ? number extends T ? number | bigint : T
 *   : T extends Uint8Array ? T : T extends object ? { [Key in keyof T]: Wide<T[Key]> } : T} Wide
 */
/**
 * The body and the answer of each query, from the type `paths` that openapi-typescript makes of a contract.
 * @template Paths
 * @typedef {{ [Path in keyof Paths as Path extends `${string}/query/${infer Name}` ? Name
 *   : Path extends `${string}/query` ? "" : never]: {
 *     body: Paths[Path] extends { post: { requestBody: { content: { "application/json": infer Body } } } }
 *       ? Body : unknown,
 *     answer: Paths[Path] extends { post: { responses: { 200: { content: infer Content } } } }
 *       ? Content extends { "application/json": { reply: infer Answer } } ? Answer : unknown : unknown,
 *   } }} QueriesOf
 */
/**
 * @typedef {object} State
 * @property {"idle" | "connecting" | "connected" | "closed"} phase `idle` means that there is no session, and
 *   that the next request connects.
 * @property {string} [server] The origin of the server, while the client is connected.
 * @property {number} [session]
 * @property {ServiceError} [error] Why the last attempt, connection or session has ended.
 */
/**
 * @template Message
 * @typedef {object} Options
 * @property {string | (() => string | Promise<string>)} [token] A function runs for each attempt to connect.
 * @property {(message: Message, sequence: number) => unknown} [onMessage] Its promise delays the next one.
 * @property {(error: ServiceError) => void} [onClose] Runs once, after the last message.
 * @property {(state: State) => void} [onState] Gets each change of the state.
 * @property {boolean} [renewSession] Whether to open a new session when the service has closed one.
 * @property {number} [retryForMillis] For how long a request is retried.
 * @property {number} [silenceMillis] After how long without a heartbeat the client tries another server.
 * @property {new (url: string, options?: any) => any} [WebSocket] The default is the global one.
 * @property {object} [socketOptions] Further options for the `WebSocket` of the package `ws`, such as `ca`.
 * @property {{ parse(text: string): any, stringify(value: any): string }} [json] The default knows `bigint`.
 */
/**
 * @typedef {object} QueryOptions
 * @property {number | bigint | "linearizable" | "stale"} [after] A sequence that the state must include. By
 *   default, the state includes every call that was answered before.
 * @property {AbortSignal} [signal]
 */

// Errors

/** A refusal by the server, or a failure of the connection. Match on `code`. */
export class ServiceError extends Error {
  /** @type {string | undefined} Why it has closed: `left`, `expired`, `overflow`, `lost` or `unknown`. */
  reason;
  /** @type {number | undefined} How many messages the closed session didn't get, if the service can tell. */
  missed;

  /** @param {{ status: number, code: string, detail: string, help?: string, known?: string[] }} problem */
  constructor({ status, code, detail, help, known }) {
    super(help ? `${detail}; ${help}` : detail);
    this.name = "ServiceError";
    /** As in HTTP, or 0 if no server has responded. */
    this.status = status;
    this.code = code;
    this.detail = detail;
    this.help = help;
    /** The valid names, if the request has used another one. */
    this.known = known;
  }
}

/** A response that no server of ours has written, such as the error page of a proxy. */
class ForeignResponse extends ServiceError {}

/** @type {(status: number, code: string, detail: string, help?: string) => ServiceError} */
const failure = (status, code, detail, help) => new ServiceError({ status, code, detail, help });

/** @param {URL} url @param {string} cause */
function unreachable(url, cause, help = "check the URL, and that the server runs") {
  return failure(0, "unreachable", `no connection to ${url.origin}: ${cause}`, help);
}

/** @param {ServiceError} cause */
function inDoubt(cause) {
  const help = "query the service to learn whether it has applied the call";
  return failure(504, "outcome_unknown", `the call may have been applied: ${cause.detail}`, help);
}

/** @param {string} reason @param {number} [missed] */
function closed(reason, missed) {
  const error = failure(410, "session_closed", `the session has closed: ${reason}`, "open a new session");
  return Object.assign(error, { reason, missed });
}

function notResumed() {
  const detail = "the session can't be resumed: the token may only query, or the service has no sessions now";
  const error = failure(410, "session_closed", detail, "check the token's role, and open a new session");
  return Object.assign(error, { reason: "unknown" });
}

/** Returns the error that a server has described. @param {string} text @param {number} status */
function problem(text, status) {
  try {
    const fields = JSON.parse(text);
    if (Number.isInteger(fields.status) && fields.code && fields.detail) return new ServiceError(fields);
  } catch {
    // It isn't JSON.
  }
  const detail = `a proxy or another program responds with the status ${status}`;
  const help = "check the URL, and any proxy in between";
  return new ForeignResponse({ status, code: "unknown", detail, help });
}

/** Returns the innermost cause, which says more than "fetch failed". @param {any} error @returns {string} */
function describe(error) {
  const inner = error?.cause ?? error?.errors?.[0];
  return inner ? describe(inner) : String(error?.message || error);
}

// JSON

const UNPLAIN_TEXT = /["\\]|[^ -\ud7ff]/, LONE_SURROGATE = /\p{Surrogate}/u;
// No server reads JSON that is nested this deeply, and the stack is far from its end.
const MAX_DEPTH = 500;

/** @typedef {(string | number)[]} Path The keys that lead to a part of a value. */

/** @param {Path} path @param {string} cause @param {string} help */
function unsendable(path, cause, help) {
  const place = path.map((key) => (typeof key === "number" ? `[${key}]` : `.${key}`)).join("");
  return new TypeError(`\`value${place}\` ${cause}; ${help}`);
}

/** @param {string} text @param {Path} path */
function writeText(text, path) {
  if (!UNPLAIN_TEXT.test(text)) return `"${text}"`;
  if (!LONE_SURROGATE.test(text)) return JSON.stringify(text);
  throw unsendable(path, "has half of a surrogate pair, which UTF-8 lacks", "cut text between characters");
}

/** @param {number} number @param {Path} path */
function writeNumber(number, path) {
  if (Math.abs(number) <= Number.MAX_SAFE_INTEGER) return `${number}`;
  // It may be a rounded integer. In this form a float takes it as it is, and an integer refuses it.
  if (Number.isFinite(number)) return number.toExponential();
  throw unsendable(path, `is ${number}, which JSON would turn into null`, "send a finite number, or null");
}

/** @type {WeakMap<object, boolean>} */
const onlyMethods = new WeakMap();

/** Whether objects inherit no data from it. @param {object | null} prototype @returns {boolean} */
function hasOnlyMethods(prototype) {
  // A frame or a `vm` context has an `Object.prototype` of its own.
  if (!prototype || Object.hasOwn(prototype, "isPrototypeOf")) return true;
  let result = onlyMethods.get(prototype);
  if (result === undefined) {
    const members = Object.values(Object.getOwnPropertyDescriptors(prototype));
    result = members.every((it) => typeof it.value === "function");
    result &&= hasOnlyMethods(Object.getPrototypeOf(prototype));
    onlyMethods.set(prototype, result);
  }
  return result;
}

/** Throws unless its own fields are all the data of an instance. @param {object} value @param {Path} path */
function checkInstance(value, path) {
  const tag = Object.prototype.toString.call(value).slice(8, -1), name = value.constructor?.name ?? tag;
  // Without any field, a class keeps its data in private ones.
  const hasFields = name === "Object" || Object.keys(value).length > 0;
  if (tag === "Object" && hasFields && hasOnlyMethods(Object.getPrototypeOf(value))) return;
  let help = "send a plain object, or give the class a method `toJSON`";
  if (tag === "Map") help = "send `Object.fromEntries(it)`";
  else if (Symbol.iterator in value) help = "send `Array.from(it)`";
  throw unsendable(path, `is an instance of ${name}, whose data JSON would lose`, help);
}

/** @param {any} value @param {Path} path */
function writeObject(value, path) {
  if (path.length > MAX_DEPTH) {
    throw unsendable(path.slice(0, 8), "contains itself, or is nested too deeply", "refer to parts by ids");
  }
  let text = "";
  if (Array.isArray(value)) {
    for (let index = 0; index < value.length; index++) {
      path.push(index);
      text += (text && ",") + write(value[index], path);
      path.pop();
    }
    return `[${text}]`;
  }
  if (Object.getPrototypeOf(value) !== Object.prototype) checkInstance(value, path);
  for (const key of Object.keys(value)) {
    const field = value[key];
    // That is how TypeScript leaves out an optional field.
    if (field === undefined) continue;
    path.push(key);
    text += `${text && ","}${writeText(key, path)}:${write(field, path)}`;
    path.pop();
  }
  return `{${text}}`;
}

/**
 * Returns JSON, or throws if that would be another value.
 * @param {any} value @param {Path} path @returns {string}
 */
function write(value, path) {
  const mayConvert = typeof value === "object" || typeof value === "bigint";
  // The `toJSON` of a `Buffer` makes an object that only Node.js knows.
  if (mayConvert && typeof value?.toJSON === "function" && !ArrayBuffer.isView(value)) {
    if (value instanceof Date && Number.isNaN(value.getTime())) {
      throw unsendable(path, "is an invalid Date, which JSON would turn into null", "send a valid one");
    }
    value = value.toJSON(`${path.at(-1) ?? ""}`);
  }
  if (typeof value === "string") return writeText(value, path);
  if (typeof value === "number") return writeNumber(value, path);
  if (typeof value === "boolean" || typeof value === "bigint" || value === null) return `${value}`;
  if (typeof value === "object") return writeObject(value, path);
  const what = value === undefined ? "undefined" : `a ${typeof value}`;
  throw unsendable(path, `is ${what}, which JSON lacks`, "remove it, or send null");
}

/** @type {NonNullable<Options<unknown>["json"]>} */
const exactJson = {
  parse(text) {
    if (!/\d{16}/.test(text)) return JSON.parse(text);
    return JSON.parse(text, (_, it, /** @type {any} */ context = undefined) => {
      const isLarge = typeof it === "number" && !Number.isSafeInteger(it) && /^-?\d+$/.test(context.source);
      return isLarge ? BigInt(context.source) : it;
    });
  },
  stringify: (value) => write(value, []),
};

// Frames

/** @param {Uint8Array[]} parts */
function join(parts) {
  const joined = new Uint8Array(parts.reduce((bytes, part) => bytes + part.length, 0));
  let at = 0;
  for (const part of parts) {
    joined.set(part, at);
    at += part.length;
  }
  return joined;
}

// A small array lives on the engine's heap, unless it gets an `ArrayBuffer`, which costs as much as a whole
// call. So values are written here, and copied out.
const scratch = new Uint8Array(4 << 10), scratchView = new DataView(scratch.buffer);

/** @param {number} bytes @param {number | bigint} value */
function int(bytes, value) {
  scratchView.setBigInt64(0, BigInt(value), true);
  return scratch.slice(0, bytes);
}

/** @param {string} text */
function utf8(text) {
  // A code unit takes at most three bytes.
  if (3 * text.length > scratch.length) return encoder.encode(text);
  return scratch.slice(0, encoder.encodeInto(text, scratch).written);
}

/** @type {(kind: number, ...fields: Uint8Array[]) => Uint8Array<ArrayBuffer>} */
const frame = (kind, ...fields) =>
  join([int(4, fields.reduce((bytes, it) => bytes + it.length, 1)), int(1, kind), ...fields]);

/** @typedef {{ kind: number, fields: DataView }} Frame */

/** @param {ArrayBuffer} message @returns {Frame[]} */
function split(message) {
  const frames = [], heads = new DataView(message);
  for (let at = 0; at < message.byteLength; ) {
    const fields = new DataView(message, at + 5, heads.getUint32(at, true) - 1);
    frames.push({ kind: heads.getUint8(at + 4), fields });
    at += 5 + fields.byteLength;
  }
  return frames;
}

/** @param {DataView} fields @param {number} offset */
function textFrom({ buffer, byteOffset, byteLength }, offset) {
  return decoder.decode(new Uint8Array(buffer, byteOffset + offset, byteLength - offset));
}

// The requests in flight

/**
 * @typedef {object} Pending A call or a query that has no outcome yet.
 * @property {number} number
 * @property {boolean} isCall
 * @property {Uint8Array} bytes
 * @property {number} offset The bytes of all earlier calls.
 * @property {(replied: Replied<any>) => void} resolve
 * @property {(error: unknown) => void} reject
 * @property {bigint} [since] The last sequence that the client had seen when it first sent this call.
 * @property {number} [failingSince] Since when connections have failed without a success in between.
 * @property {number} [postponedSince] Since when a server has asked to try this query later.
 * @property {boolean} [isSent]
 */
/**
 * What a welcome allows, and what was sent since.
 * @typedef {object} Link
 * @property {number} credit
 * @property {number} maxBytes
 * @property {number} unsent
 * @property {number} acknowledged
 * @property {number[]} cancelled The queries that were sent, and that no caller waits for.
 */

/** Returns the route and the body that mean the same as a request's frame. @param {Pending} request */
function toHttp({ isCall, bytes }) {
  const body = bytes.slice(HEAD_BYTES), fields = new DataView(body.buffer);
  if (isCall) return { route: "call", body };
  const after = fields.getBigInt64(0, true), end = 14 + fields.getUint16(12, true);
  const name = encodeURIComponent(decoder.decode(body.subarray(14, end)));
  const search = Number(after) === AFTER.linearizable ? "" : `?after=${after}`;
  return { route: `query${name && "/"}${name}${search}`, body: body.subarray(end) };
}

/** Decides what to send, and when to give up. */
class Requests {
  /** @type {Map<number, Pending>} */ calls = new Map();
  /** @type {Map<number, Pending>} */ queries = new Map();
  /** The last sequence in a welcome, a reply or a heartbeat. */ seen = NEVER;
  #firstCall = 0;
  #nextCall = 0;
  #nextQuery = 0;
  #callBytes = 0;

  /** @param {number} retryForMillis */
  constructor(retryForMillis) {
    this.retryForMillis = retryForMillis;
  }

  get size() {
    return this.calls.size + this.queries.size;
  }

  all() {
    return [...this.calls.values(), ...this.queries.values()];
  }

  /**
   * @param {boolean} isCall @param {Uint8Array[]} fields
   * @param {Pick<Pending, "resolve" | "reject">} caller
   */
  add(isCall, fields, { resolve, reject }) {
    const number = isCall ? this.#nextCall++ : this.#nextQuery++;
    const bytes = frame(isCall ? CALL : QUERY, int(8, number), ...fields);
    /** @type {Pending} */
    const request = { number, isCall, bytes, offset: this.#callBytes, resolve, reject };
    (isCall ? this.calls : this.queries).set(number, request);
    if (isCall) this.#callBytes += bytes.length;
    return request;
  }

  /** @param {Pending} request */
  remove(request) {
    (request.isCall ? this.calls : this.queries).delete(request.number);
  }

  /** @param {ServiceError} error */
  giveUp(error, requests = this.all()) {
    for (const request of requests) {
      this.remove(request);
      request.reject(request.since === undefined ? error : inDoubt(error));
    }
  }

  oldest() {
    const [call] = this.calls.values(), [query] = this.queries.values();
    return call && (!query || call.offset < query.offset) ? call : query;
  }

  /** A probe is a query without fields. It waits for a server like any request, but is never sent. */
  settleProbes() {
    for (const query of this.queries.values()) {
      if (query.bytes.length > HEAD_BYTES) continue;
      this.remove(query);
      query.resolve({ sequence: 0, reply: null });
    }
  }

  sentCalls() {
    return [...this.calls.values()].filter((call) => call.since !== undefined);
  }

  /**
   * Notes that there is no connection, and fails the requests that have had none for too long.
   * @param {ServiceError} error
   */
  giveUpOverdue(error) {
    const now = performance.now(), requests = this.all();
    for (const request of requests) request.failingSince ??= now;
    const overdue = requests.filter(({ failingSince = now }) => now - failingSince >= this.retryForMillis);
    this.giveUp(error, overdue);
  }

  renewPatience() {
    for (const request of this.all()) request.failingSince = undefined;
  }

  /** @param {Pending} query */
  mayPostpone(query) {
    query.postponedSince ??= performance.now();
    return performance.now() - query.postponedSince < this.retryForMillis;
  }

  /** Returns what the link hasn't sent, as far as the limits allow. @param {Link} link */
  dueFrames(link) {
    /** @type {Uint8Array[]} */
    const frames = link.cancelled.splice(0).map((number) => frame(CANCEL, int(8, number)));
    while (this.#firstCall < this.#nextCall && !this.calls.has(this.#firstCall)) this.#firstCall++;
    if (link.acknowledged < this.#firstCall) {
      link.acknowledged = this.#firstCall;
      frames.push(frame(ACKNOWLEDGEMENT, int(8, link.acknowledged)));
    }
    for (const request of [...this.#dueCalls(link), ...this.#dueQueries()]) {
      if (request.bytes.length > link.maxBytes) {
        const detail = `the request has ${request.bytes.length} bytes, and the limit is ${link.maxBytes}`;
        this.giveUp(failure(413, "too_large", detail, "send less data"), [request]);
        continue;
      }
      if (request.isCall) request.since ??= this.seen;
      request.isSent = true;
      frames.push(request.bytes);
    }
    return frames;
  }

  /**
   * Yields the unsent calls that the credit and the limit of bytes allow. The oldest always goes.
   * @param {Link} link
   */
  *#dueCalls(link) {
    const first = this.#firstCall, end = Math.min(this.#nextCall, first + link.credit);
    const maxOffset = (this.calls.get(first)?.offset ?? 0) + MAX_UNANSWERED_BYTES;
    for (link.unsent = Math.max(link.unsent, first); link.unsent < end; link.unsent++) {
      const call = this.calls.get(link.unsent);
      if (!call) continue;
      if (call.number > first && call.offset + call.bytes.length > maxOffset) return;
      yield call;
    }
  }

  *#dueQueries() {
    let count = 0;
    for (const query of this.queries.values()) {
      if (++count > MAX_QUERIES) return;
      if (!query.isSent) yield query;
    }
  }
}

// The session

/** @typedef {{ sequence: number, time: bigint, text: string }} Arrival */

/** Where the client stands in its session, or in one after the other if they are renewed. */
class Session {
  /** @type {bigint | undefined} */ id;
  /** @type {number | undefined} For how long the server lets this client be silent. */ silenceMillis;
  /** True from the first hello until a welcome shows that there is no session. */ mayExist = false;
  isLeaving = false;
  /** @type {ServiceError | undefined} Why the last session has ended, until the program is told. */ renewal;
  /** @type {ServiceError | undefined} */ end;
  #renews;
  /** @type {Arrival[]} The server closes a session before this grows large. */ #inbox = [];
  /** @type {Arrival[]} Messages of sessions that are over. They need no acknowledgement. */ #leftovers = [];
  #received = 0;
  #receivedTime = 0n;
  /** Between a hello and its answer the messages wait, because the hello has said where to continue. */
  #isAttached = false;
  #receivedAtHello = 0;
  #acknowledged = 0;
  #acknowledgedAt = 0;
  #hasSentLeave = false;

  /** @param {boolean} renews */
  constructor(renews) {
    this.#renews = renews;
  }

  /** Returns the frame that follows a hello. */
  resume() {
    this.mayExist = true;
    this.#isAttached = false;
    this.#receivedAtHello = this.#received;
    this.#acknowledged = this.#received;
    this.#acknowledgedAt = performance.now();
    this.#hasSentLeave = false;
    return frame(RESUME, int(8, this.id ?? NONE), int(8, this.#received), int(8, this.#receivedTime));
  }

  /** @param {bigint} id @param {number} silenceMillis */
  attach(id, silenceMillis) {
    this.id = id;
    this.silenceMillis = silenceMillis;
    this.#isAttached = true;
    this.#inbox = []; // The server repeats the messages that weren't taken.
  }

  /** Notes a welcome that comes without a session. */
  goWithout() {
    this.mayExist = false;
    if (this.id !== undefined) this.close(notResumed());
  }

  /** @param {Arrival} message */
  push(message) {
    this.#inbox.push(message);
  }

  take() {
    if (this.#leftovers.length) return this.#leftovers.shift();
    const message = this.#isAttached ? this.#inbox.shift() : undefined;
    if (message) {
      this.#received++;
      this.#receivedTime = message.time;
    }
    return message;
  }

  /** @param {number} missedSinceHello */
  countMissed(missedSinceHello) {
    return Math.max(0, missedSinceHello - (this.#received + this.#inbox.length - this.#receivedAtHello));
  }

  /** Notes that the service has closed the session. @param {ServiceError} error */
  close(error) {
    if (!this.#renews || this.isLeaving || this.end) return this.finish(error);
    // Each session may leave its limit of messages behind, so those of the one before are dropped.
    if (error.missed !== undefined) error.missed += this.#leftovers.length;
    this.#leftovers = [];
    this.#keepLeftovers();
    this.renewal = error;
    this.id = undefined;
    this.silenceMillis = undefined;
    this.#received = 0;
    this.#receivedTime = 0n;
  }

  /** Ends the session for good. The first reason stays. @param {ServiceError} error */
  finish(error) {
    this.end ??= error;
    this.#keepLeftovers();
  }

  #keepLeftovers() {
    this.#leftovers = this.#leftovers.concat(this.#inbox);
    this.#inbox = [];
    this.#isAttached = false;
  }

  /**
   * Returns what the server must hear. It needs a sign of life even before its welcome.
   * @param {boolean} mayLeave
   */
  dueFrames(mayLeave) {
    if (this.silenceMillis === undefined || this.end) return [];
    const frames = [], now = performance.now();
    if (this.#acknowledged < this.#received || now - this.#acknowledgedAt >= this.silenceMillis / 4) {
      this.#acknowledged = this.#received;
      this.#acknowledgedAt = now;
      frames.push(frame(RECEIVED, int(8, this.#received)));
    }
    if (mayLeave && this.isLeaving && this.#isAttached && !this.#hasSentLeave) {
      this.#hasSentLeave = true;
      frames.push(frame(LEAVE));
    }
    return frames;
  }
}

// One socket

/** @typedef {{ error?: ServiceError, redirect?: URL }} Ended */
/**
 * A standard WebSocket, or one of the package `ws`.
 * @typedef {WebSocket & { terminate?(): void, on?(event: string, listener: (...values: any[]) => void): void
 *   }} AnySocket
 */

/** @typedef {{ bytesRead: number, alpnProtocol?: unknown, destroy(): void, unref(): void }} Tcp */

/**
 * Node.js's built-in WebSocket has no `terminate`, and shows its TCP socket only on this channel.
 * @type {{ subscribe(listener: Function): void, unsubscribe(listener: Function): void } | undefined}
 */
const SENT_HEADERS = /** @type {any} */ (globalThis).process?.getBuiltinModule?.("node:diagnostics_channel")
  ?.channel("undici:client:sendHeaders");

/** One attempt to connect, and its socket, or one request over HTTP. */
class Attempt {
  /** @type {"token" | "upgrade" | "open" | "over"} */ step = "token";
  /** @type {Promise<Ended>} */ ended;
  /** @type {(ended: Ended) => void} */ #resolve = () => {};
  /** @type {AnySocket | undefined} */ #socket;
  #aborter = new AbortController();
  #token = "";
  /** @type {Tcp | undefined} A browser doesn't show it. */ #tcp;
  #bytesRead = 0;

  /** @param {URL} url */
  constructor(url) {
    this.url = url;
    this.ended = new Promise((resolve) => (this.#resolve = resolve));
  }

  /** @param {Ended} ended */
  end(ended = {}) {
    if (this.step === "over") return;
    this.step = "over";
    this.#aborter.abort();
    const socket = this.#socket;
    if (socket) Object.assign(socket, { onopen: null, onmessage: null, onclose: null, onerror() {} });
    // A closing handshake with a silent server would keep Node.js running.
    (socket?.terminate ?? socket?.close)?.call(socket);
    // With HTTP/2, other requests share the socket.
    if (this.#tcp?.alpnProtocol === "h2") this.#tcp.unref();
    else this.#tcp?.destroy();
    this.#resolve(ended);
  }

  /** @param {unknown} cause */
  fail(cause) {
    if (cause instanceof ServiceError) return this.end({ error: cause });
    // The errors of `fetch` may quote the URL.
    let text = describe(cause).replaceAll(/\w+:\/\/\S+/g, this.url.origin);
    if (this.#token) text = text.replaceAll(this.#token, "***");
    const help = "for a private certificate authority, set `socketOptions.ca` or NODE_EXTRA_CA_CERTS";
    this.end({ error: unreachable(this.url, text, /certificate/i.test(text) ? help : undefined) });
  }

  /** Whether a part of a message has arrived since the last call, as far as the socket tells. */
  hasNewBytes() {
    const before = this.#bytesRead;
    this.#bytesRead = this.#tcp?.bytesRead ?? 0;
    return this.#bytesRead > before;
  }

  /** @param {Uint8Array[]} frames */
  send(frames) {
    if (this.#socket?.readyState !== 1) return;
    let /** @type {Uint8Array[]} */ batch = [], bytes = 0;
    for (const frame of frames) {
      if (batch.length && bytes + frame.length > BATCH_BYTES) {
        this.#socket.send(join(batch));
        batch = [];
        bytes = 0;
      }
      batch.push(frame);
      bytes += frame.length;
    }
    if (batch.length) this.#socket.send(join(batch));
  }

  /**
   * Gets the token, and continues unless the attempt has ended.
   * @param {Options<any>["token"]} token @param {() => unknown} go
   */
  async begin(token, go) {
    this.#token = await this.#fetchToken(token);
    if (this.step === "over") return;
    this.step = "upgrade";
    await go();
  }

  /** Puts a ticket into the URL, or returns the header for a token. @param {URL} url */
  #authorize(url) {
    const isTicket = TICKET.test(this.#token);
    if (isTicket) url.searchParams.set("ticket", this.#token);
    return this.#token && !isTicket ? { Authorization: `Bearer ${this.#token}` } : undefined;
  }

  /** @param {Pending} request @param {string} key */
  async post(request, key) {
    const { route, body } = toHttp(request), url = new URL(route, this.url), { signal } = this.#aborter;
    const headers = new Headers({ "Content-Type": "application/octet-stream", ...this.#authorize(url) });
    if (request.isCall) headers.set("Idempotency-Key", key);
    const response = await fetch(url, { method: "POST", headers, body, signal, redirect: "manual" });
    return { status: response.status, text: await response.text() };
  }

  /**
   * @param {Options<any> & Required<Pick<Options<any>, "WebSocket">>} options
   * @param {() => void} onOpen @param {(message: ArrayBuffer) => void} onMessage
   */
  open(options, onOpen, onMessage) {
    const url = new URL(this.url), headers = this.#authorize(url);
    const isBuiltIn = SENT_HEADERS && options.WebSocket === globalThis.WebSocket;
    const socket = this.#create(options, url, isBuiltIn ? { ...headers, ...this.#findTcp() } : headers);
    this.#socket = socket;
    socket.binaryType = "arraybuffer";
    // Some implementations report a failed upgrade only as an error, and others also as a close.
    socket.onerror = socket.onclose = (/** @type {any} */ event) => {
      socket.onerror = socket.onclose = () => {};
      // The package `ws` has the cause, and has shown any response.
      if (socket.on && event?.error) this.fail(event.error);
      else this.#askWhy(url, headers).catch((error) => this.fail(error));
    };
    socket.on?.("unexpected-response", (_, response) => {
      this.#readRefusal(response).catch((error) => this.fail(error));
    });
    socket.on?.("upgrade", (response) => (this.#tcp = response.socket));
    socket.onopen = () => {
      this.step = "open";
      socket.onerror = socket.onclose = () => this.fail("it has closed the connection");
      onOpen();
    };
    socket.onmessage = ({ data }) => {
      try {
        onMessage(data);
      } catch (error) {
        this.fail(error);
      }
    };
  }

  /** Returns a header, and takes the TCP socket of the request that has this header. */
  #findTcp() {
    const mark = crypto.randomUUID();
    const listener = (/** @type {{ headers: string, socket: Tcp }} */ { headers, socket }) => {
      if (headers.includes(mark)) this.#tcp = socket;
    };
    SENT_HEADERS?.subscribe(listener);
    this.#aborter.signal.addEventListener("abort", () => SENT_HEADERS?.unsubscribe(listener));
    return { "Disruptor-Attempt": mark };
  }

  /** @param {Options<any>["token"]} given */
  async #fetchToken(given) {
    let token;
    try {
      token = (typeof given === "function" ? await given() : given) ?? "";
    } catch (error) {
      if (error instanceof ServiceError) throw error;
      const cause = `the function for the token has failed: ${describe(error)}`;
      throw unreachable(this.url, cause, "check that function");
    }
    // A token from a file ends with a line break.
    if (typeof token === "string" && /^[ -~]*$/.test(token.trim())) return token.trim();
    const detail = "the token isn't a string of printable ASCII characters";
    throw failure(400, "bad_request", detail, "check where the program reads its token");
  }

  /**
   * @param {Options<any> & Required<Pick<Options<any>, "WebSocket">>} options
   * @param {URL} url @param {Record<string, string> | undefined} headers
   * @returns {AnySocket}
   */
  #create({ WebSocket, socketOptions }, url, headers) {
    const given = /** @type {{ headers?: object } | undefined} */ (socketOptions);
    const options = headers ? { ...given, headers: { ...given?.headers, ...headers } } : given;
    try {
      return new WebSocket(url.href.replace("http", "ws"), options);
    } catch {
      const help = headers ? "in a browser, use a ticket" : "a page on HTTPS needs a server on HTTPS";
      throw failure(400, "bad_request", `this WebSocket refuses to connect to ${url.origin}`, help);
    }
  }

  /** @param {any} response Of the module `node:http`. */
  async #readRefusal(response) {
    let text = "";
    for await (const chunk of response.setEncoding("utf8")) text += chunk;
    this.#refuse(response.statusCode, response.headers.location, text);
  }

  /**
   * A standard WebSocket hides why its upgrade has failed, so this asks over HTTP.
   * @param {URL} url @param {Record<string, string> | undefined} headers
   */
  async #askWhy(url, headers) {
    const { signal } = this.#aborter, isBrowser = "origin" in globalThis;
    let response;
    try {
      response = await fetch(url, { headers, signal, redirect: "manual", cache: "no-store" });
    } catch (error) {
      if (!isBrowser) throw error;
      throw await this.#guessWhy();
    }
    const text = await response.text();
    // This request is no upgrade, so a server that has no other objection calls it bad.
    if (response.status === 400 && problem(text, 400).code === "bad_request") {
      const help = "a proxy must use HTTP/1.1, and forward the Upgrade and Connection headers";
      throw unreachable(url, "it responds over HTTP, but the upgrade to a WebSocket has failed", help);
    }
    this.#refuse(response.status, response.headers.get("Location") ?? undefined, text);
  }

  /** A browser tells a page only whether anything responds. */
  async #guessWhy() {
    try {
      await fetch(this.url, { signal: this.#aborter.signal, mode: "no-cors", cache: "no-store" });
    } catch {
      const isSecure = this.url.protocol === "https:";
      const certificate = isSecure ? ", or the browser doesn't trust its certificate" : "";
      return unreachable(this.url, `it doesn't respond${certificate}`);
    }
    const help = "check any proxy in between, and that `server.origins` lists the page's origin";
    return unreachable(this.url, "the server or a proxy responds, but the browser hides that response", help);
  }

  /** @param {number} status @param {string | undefined} location @param {string} text */
  #refuse(status, location, text) {
    const target = new URL(location ?? "", this.url);
    // The token must not leave TLS.
    if ([307, 308].includes(status) && [this.url.protocol, "https:"].includes(target.protocol)) {
      const redirect = new URL(target.pathname, target);
      this.end({ error: unreachable(this.url, "it isn't the leader"), redirect });
    } else {
      this.end({ error: problem(text, status) });
    }
  }
}

// The connection

/**
 * As with an event listener, an error is reported as uncaught, and the client goes on.
 * @param {() => void} callback
 */
function callBack(callback) {
  try {
    callback();
  } catch (error) {
    Promise.reject(error);
  }
}

/** @param {string[]} texts */
function parseUrls(texts) {
  try {
    const urls = texts.map((text) => new URL(text));
    if (urls.length && urls.every((url) => /^https?:$/.test(url.protocol))) return urls;
  } catch {
    // That error quotes the URL, which may have a password.
  }
  throw new TypeError("a connection needs one or more URLs of the form http(s)://host:port");
}

/** Returns the CRC-32 of a key's text. @param {string | number | bigint} key */
function hashKey(key) {
  if (typeof key === "string" ? !key.isWellFormed() : typeof key !== "bigint" && !Number.isSafeInteger(key)) {
    throw new TypeError("a key is a well-formed string, a safe integer or a bigint");
  }
  let crc = -1;
  for (const byte of utf8(`${key}`)) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 && 0xedb88320);
  }
  return ~crc >>> 0;
}

/**
 * The requests of each signal, which then needs only one listener.
 * @type {WeakMap<AbortSignal, Set<() => void>>}
 */
const abortables = new WeakMap();

/** @param {AbortSignal} signal */
function abortablesOf(signal) {
  const known = abortables.get(signal);
  if (known) return known;
  /** @type {Set<() => void>} */
  const aborts = new Set();
  abortables.set(signal, aborts);
  signal.addEventListener("abort", () => aborts.forEach((abort) => abort()), { once: true });
  return aborts;
}

/**
 * A session with a service. It connects at once, and reconnects until the session is over.
 * @template [Input=unknown]
 * @template [Reply=unknown]
 * @template [Message=unknown]
 * @template {{ [Name in keyof Queries]: { body: unknown, answer: unknown } }} [Queries={}]
 */
export class Connection {
  #urls; #options; #json; #requests; #session; #done;
  /** @type {string[] | undefined} With partitions, there is no socket, and each attempt is one request. */
  #partitions;
  /** @type {Map<string, Connection<Input, Reply, Message, Queries>>} */ #children = new Map();
  #isDirect = false;
  /** @type {State} */ #state = { phase: "connecting" };
  #id = crypto.getRandomValues(new Uint8Array(16));
  #lastReply = { number: 0, sequence: NEVER };
  /** @type {Attempt | undefined} */ #attempt;
  /** @type {Link | undefined} Present from a welcome until its socket ends. */ #link;
  /** @type {ServiceError | undefined} Why the last attempt has ended. */ #failure;
  // A slow network looks like a dead server, so each timeout doubles until a server proves that it works.
  #connectMillis; #silenceMillis;
  #silentMillis = 0;
  /** The longest wait for a message on this socket, if it exceeded the usual silence. */ #slowestMillis = 0;
  #wasWelcomed = false;
  #hasOutcomes = false;
  #failures = 0;
  #refusedTokens = 0;
  /** @type {number | undefined} */ #leavingSince;
  #isFlushDue = false;
  #isHandling = false;
  /** Ends the wait between two attempts, if it is no longer needed. */ #wake = () => {};
  #onHandled = () => {};

  /**
   * @param {string | string[]} urls One or more servers of a cluster, as `http(s)://host:port`.
   * @param {string} service
   * @param {Options<Message>} [options]
   */
  constructor(urls, service, options = {}) {
    const path = `/api/v1/disruptor/${encodeURIComponent(service)}/connect`;
    this.#urls = [urls].flat();
    const servers = parseUrls(this.#urls.map((url) => url.trim().replace(/\/+$/, "") + path));
    const WebSocket = options.WebSocket ?? globalThis.WebSocket;
    const silenceMillis = Math.max(options.silenceMillis ?? 2_000, MIN_SILENCE_MILLIS);
    const retryForMillis = options.retryForMillis ?? 30_000;
    this.#options = { ...options, WebSocket, silenceMillis, retryForMillis };
    this.#json = options.json ?? exactJson;
    this.#requests = new Requests(this.#options.retryForMillis);
    this.#session = new Session(options.renewSession ?? false);
    this.#connectMillis = silenceMillis;
    this.#silenceMillis = silenceMillis;
    this.#done = this.#run(servers);
  }

  /** The session's id as the service sees it, once the server has named it. */
  get session() {
    return this.#session.id === undefined ? undefined : Number(this.#session.id);
  }

  /** What the connection is doing. */
  get state() {
    return this.#state;
  }

  /**
   * Returns the connection to the partition that has this key, or this one if the service has none. The keys
   * of a partition share a connection, which goes to its leader, and is closed with this one.
   * @param {string | number | bigint} key
   * @param {Pick<Options<Message>, "onMessage" | "onClose" | "onState"> & { signal?: AbortSignal }} [options]
   *   The callbacks replace those of the returned connection.
   * @returns {Promise<Connection<Input, Reply, Message, Queries>>}
   */
  async partition(key, { signal, ...callbacks } = {}) {
    const hash = hashKey(key);
    if (!this.#wasWelcomed) await this.#add(false, () => [], signal);
    this.#checkOpen();
    const name = this.#partitions?.[Math.floor((hash * this.#partitions.length) / 2 ** 32)];
    const connection = name ? this.#child(name) : this;
    Object.assign(connection.#options, callbacks);
    return connection;
  }

  /** @param {string} name */
  #child(name) {
    let child = this.#children.get(name);
    if (!child || child.#session.end || child.#session.isLeaving) {
      child = new Connection(this.#urls, name, { ...this.#options, onClose: undefined });
      child.#isDirect = true;
      this.#children.set(name, child);
    }
    return child;
  }

  /**
   * Applies a call once, in the order in which calls are made. It may have been applied although it is
   * aborted, or fails with `outcome_unknown` or the status 500.
   * @param {Input | Wide<Input>} input It is sent as JSON, unless it is a `Uint8Array`.
   * @param {{ signal?: AbortSignal }} [options] The signal rejects the call, which then isn't sent any more.
   * @returns {Promise<Replied<Reply>>}
   */
  call(input, { signal } = {}) {
    return this.#add(true, () => [this.#encode(input)], signal);
  }

  /**
   * Asks a query, of a connection whose type lists none.
   * @template [Answer=unknown]
   * @overload
   * @param {[keyof Queries] extends [never] ? string : never} [name]
   * @param {unknown} [body]
   * @param {QueryOptions} [options]
   * @returns {Promise<Replied<Answer>>}
   */
  /**
   * Asks one of the queries that the connection's type lists.
   * @template {keyof Queries & string} Name
   * @overload
   * @param {Name} name
   * @param {Wide<Queries[Name]["body"]>} [body]
   * @param {QueryOptions} [options]
   * @returns {Promise<Replied<Queries[Name]["answer"]>>}
   */
  /**
   * @param {string} [name] @param {unknown} [body] @param {QueryOptions} [options]
   * @returns {Promise<Replied<any>>}
   */
  query(name = "", body = undefined, { after = "linearizable", signal } = {}) {
    const fields = () => {
      const text = utf8(name), sequence = typeof after === "string" ? AFTER[after] : after;
      if (text.length > 0xffff) throw new RangeError("the name of a query has at most 65,535 bytes");
      return [int(8, sequence), int(4, QUERY_TIMEOUT_MILLIS), int(2, text.length), text, this.#encode(body)];
    };
    return this.#add(false, fields, signal);
  }

  /**
   * Waits for the requests in flight, and leaves. If no server can be reached, the session expires.
   * @param {{ signal?: AbortSignal }} [options] The signal gives up those requests, and ends at once.
   */
  async close({ signal } = {}) {
    const abort = () => {
      this.#requests.giveUp(closed("left"));
      this.#flush();
      this.#session.finish(closed("left"));
      this.#flush();
    };
    this.#session.isLeaving = true;
    this.#schedule();
    if (signal?.aborted) abort();
    signal?.addEventListener("abort", abort);
    await Promise.all([this.#done, ...[...this.#children.values()].map((child) => child.close({ signal }))]);
    signal?.removeEventListener("abort", abort);
  }

  #checkOpen() {
    if (this.#session.end || this.#session.isLeaving) throw this.#session.end ?? closed("left");
  }

  /** @param {unknown} value */
  #encode(value) {
    if (value instanceof Uint8Array) return value;
    return utf8(value === undefined ? "" : this.#json.stringify(value));
  }

  /**
   * @param {boolean} isCall @param {() => Uint8Array[]} fields @param {AbortSignal | undefined} signal
   * @returns {Promise<Replied<any>>}
   */
  #add(isCall, fields, signal) {
    return new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      this.#checkOpen();
      const request = this.#requests.add(isCall, fields(), { resolve, reject });
      if (signal) this.#abortWith(signal, request);
      this.#schedule();
    });
  }

  /** @param {AbortSignal} signal @param {Pending} request */
  #abortWith(signal, request) {
    const { resolve, reject } = request;
    const isRunning = () => !request.isCall && request.isSent;
    const abort = () => {
      if (isRunning()) this.#link?.cancelled.push(request.number);
      this.#requests.remove(request);
      request.reject(signal.reason);
      this.#schedule();
    };
    const aborts = abortablesOf(signal).add(abort);
    // A signal may outlive many requests.
    request.resolve = (replied) => {
      aborts.delete(abort);
      resolve(replied);
    };
    request.reject = (error) => {
      aborts.delete(abort);
      reject(error);
    };
  }

  /** @param {State["phase"]} phase @param {Pick<State, "server" | "error">} [details] */
  #report(phase, details) {
    const state = { phase, session: this.session, ...details };
    this.#state = state;
    callBack(() => this.#options.onState?.(state));
  }

  /** Whether nothing is left to do. It first ends a leave that needs no server. */
  #isOver() {
    if (this.#requests.size) return false;
    if (this.#session.isLeaving && !this.#session.mayExist) this.#session.finish(closed("left", 0));
    return this.#session.end !== undefined;
  }

  /** Without a session, only a request needs a connection, once the first one has shown that. */
  #needsLink() {
    return (this.#session.mayExist || !this.#wasWelcomed || this.#requests.size > 0) && !this.#isOver();
  }

  #nextDelayMillis() {
    return Math.random() * Math.min(MIN_DELAY_MILLIS * 2 ** ++this.#failures, MAX_DELAY_MILLIS);
  }

  /**
   * Waits until a condition holds, or at most this long.
   * @param {() => boolean} holds @param {number} [millis]
   */
  #until(holds, millis) {
    return new Promise((resolve) => {
      const timer = millis === undefined ? undefined : setTimeout(resolve, millis);
      this.#wake = () => {
        if (!holds()) return;
        clearTimeout(timer);
        resolve(undefined);
      };
      this.#wake();
    });
  }

  /** @param {URL[]} servers */
  async #run(servers) {
    // The callbacks may use the variable that gets this connection.
    await undefined;
    this.#report("connecting");
    let /** @type {URL | undefined} */ redirect, next = 0, server = /** @type {URL} */ (servers[0]);
    while (!this.#isOver()) {
      if (!this.#needsLink()) {
        this.#report("idle", { error: this.#failure });
        this.#failure = undefined;
        await this.#until(() => this.#needsLink() || this.#isOver());
        if (this.#needsLink()) this.#report("connecting");
        continue;
      }
      if (!redirect) server = /** @type {URL} */ (servers[next++ % servers.length]);
      const url = redirect ?? (this.#isDirect ? new URL("?direct=true", server) : server);
      let ended = await this.#connect(url);
      // The leader's own address may be out of this client's reach, as behind a load balancer.
      if (this.#isDirect && redirect && ended.error && !this.#link) ended = await this.#connect(server);
      // After a redirect, the next server may be the one that has just ended the connection.
      if (servers[next % servers.length]?.host === url.host) next++;
      // Requests over HTTP stay with a server that works.
      if (this.#partitions && !ended.error) next--;
      // A redirect to a server that redirects again mustn't keep the client from the others.
      redirect = redirect ? undefined : ended.redirect;
      if (redirect) continue;
      this.#endLink(ended.error);
      const { renewal } = this.#session;
      this.#session.renewal = undefined;
      if (renewal) {
        this.#deliver(Infinity);
        this.#report("connecting", { error: renewal });
      } else if (ended.error && this.#needsLink()) {
        this.#report("connecting", { error: ended.error });
        await this.#until(() => this.#isOver(), this.#nextDelayMillis());
      }
    }
    const end = /** @type {ServiceError} */ (this.#session.end);
    this.#report("closed", { error: end });
    // `close()` doesn't wait for a handler, because that handler may be waiting for `close()`.
    const handled = new Promise((resolve) => (this.#onHandled = () => resolve(undefined)));
    handled.then(() => this.#options.onClose?.(end));
    this.#deliver(Infinity);
  }

  /** Uses one socket until it fails, or is no longer needed. @param {URL} url */
  async #connect(url) {
    const attempt = new Attempt(url);
    this.#attempt = attempt;
    this.#slowestMillis = 0;
    this.#silentMillis = 0;
    const onOpen = () => {
      this.#connectMillis = this.#options.silenceMillis;
      this.#silentMillis = 0;
      attempt.send([this.#hello(), this.#session.resume()]);
    };
    const onMessage = (/** @type {ArrayBuffer} */ message) => this.#read(attempt, message);
    const go = () =>
      this.#partitions ? this.#post(attempt) : attempt.open(this.#options, onOpen, onMessage);
    attempt.begin(this.#options.token, go).catch((error) => attempt.fail(error));
    let /** @type {any} */ timer;
    const awaitTick = () => {
      const shortest = Math.min(this.#options.silenceMillis, this.#session.silenceMillis ?? Infinity);
      const tickMillis = Math.min(shortest / TICKS_PER_SILENCE, MAX_TICK_MILLIS);
      timer = setTimeout(() => {
        awaitTick();
        this.#tick(attempt, tickMillis);
      }, tickMillis);
    };
    awaitTick();
    const ended = await attempt.ended;
    clearTimeout(timer);
    this.#attempt = undefined;
    if (ended.error?.code === "partitioned" && !this.#wasWelcomed) return this.#learnPartitions(ended.error);
    return ended;
  }

  /** @param {ServiceError} refusal @returns {Ended} */
  #learnPartitions({ known }) {
    if (this.#options.onMessage || !known) {
      const detail = "a service with partitions has no session of its own";
      return { error: failure(400, "partitioned", detail, "pass `onMessage` to `partition(key)` instead") };
    }
    this.#partitions = known;
    this.#wasWelcomed = true;
    this.#requests.settleProbes();
    this.#requests.retryForMillis = Math.min(this.#options.retryForMillis, MAX_HTTP_RETRY_MILLIS);
    return {};
  }

  /**
   * Sends the oldest request over HTTP, and throws if it needs a retry. One at a time keeps calls in order.
   * @param {Attempt} attempt
   */
  async #post(attempt) {
    const request = this.#requests.oldest();
    if (!request) return attempt.end();
    const { since } = request, key = `${this.#id.join(".")}-${request.number}`;
    if (request.isCall) request.since = NEVER;
    const { status, text } = await attempt.post(request, key).catch((error) => {
      // A browser doesn't tell whether the request has left.
      if (/^(connect|getaddrinfo) /.test(describe(error))) request.since = since;
      throw error;
    });
    this.#connectMillis = this.#options.silenceMillis;
    const [, sequence, reply] = /^{"sequence":(-?\d+),"reply":(.*)}\s*$/s.exec(text) ?? [];
    if (reply) {
      this.#settle(request, 200, Number(sequence), reply);
    } else {
      const error = problem(text, status);
      if (status === 502 || status === 504 || error instanceof ForeignResponse) throw error;
      request.since = since;
      if (RETRIED_STATUSES.includes(status) && error.code !== "service_failed") throw error;
      this.#requests.giveUp(error, [request]);
      this.#hasOutcomes = true;
    }
    this.#refusedTokens = 0;
    attempt.end();
  }

  #hello() {
    const since = this.#requests.sentCalls()[0]?.since ?? NEVER;
    const silence = int(4, Math.round(Math.min(this.#options.silenceMillis, 2 ** 32 - 1)));
    const { number, sequence } = this.#lastReply;
    return frame(HELLO, int(2, VERSION), this.#id, int(8, since), silence, int(8, number), int(8, sequence));
  }

  /** @param {Attempt} attempt @param {number} tickMillis */
  #tick(attempt, tickMillis) {
    this.#silentMillis = attempt.hasNewBytes() ? 0 : this.#silentMillis + tickMillis;
    const limitMillis = attempt.step === "open" ? this.#silenceMillis : this.#connectMillis;
    if (this.#silentMillis + tickMillis < limitMillis) {
      if (this.#failure && !this.#link) this.#giveUpOverdue(this.#failure);
      return this.#flush();
    }
    const time = `${limitMillis / 1000} s`;
    if (attempt.step === "open") {
      this.#silenceMillis = 2 * limitMillis;
      return attempt.fail(`it has been silent for ${time}`);
    }
    this.#connectMillis = Math.max(Math.min(2 * limitMillis, MAX_TIMEOUT_MILLIS), limitMillis);
    if (attempt.step === "token") attempt.fail(`the function for the token hasn't returned within ${time}`);
    else attempt.fail(`it doesn't respond within ${time}`);
  }

  /** Notes that an attempt has ended, and fails what no later one can help. @param {ServiceError} [error] */
  #endLink(error) {
    const wasWelcomed = this.#link !== undefined;
    this.#link = undefined;
    this.#failure = error;
    if (this.#hasOutcomes) this.#requests.renewPatience();
    this.#hasOutcomes = false;
    if (!error) return;
    if (error.code === "history_lost") {
      this.#requests.giveUp(error);
      this.#id = crypto.getRandomValues(new Uint8Array(16));
      this.#lastReply = { number: 0, sequence: NEVER };
      if (this.#session.id !== undefined) this.#session.close(closed("lost"));
    } else if (this.#isFinal(error)) {
      this.#session.finish(error);
      this.#requests.giveUp(error);
    } else if (error.code === "service_failed") {
      this.#requests.giveUp(error);
    } else if (error.code === "outcome_unknown" && !wasWelcomed && !this.#partitions) {
      // The service has forgotten this client, so no later attempt can learn more.
      this.#requests.giveUp(error, this.#requests.sentCalls());
    }
    this.#giveUpOverdue(error);
  }

  /** @param {ServiceError} error */
  #isFinal(error) {
    if (error.status !== 401) this.#refusedTokens = 0;
    // The way to the service has worked before, so the page of a proxy is no verdict.
    if (error instanceof ForeignResponse && this.#wasWelcomed) return false;
    if (error.status === 401 && typeof this.#options.token === "function") {
      return ++this.#refusedTokens >= MAX_REFUSED_TOKENS;
    }
    return error.status < 500 && ![0, 408, 429].includes(error.status);
  }

  /**
   * Fails the requests and the leave that have waited too long for a connection.
   * @param {ServiceError} error
   */
  #giveUpOverdue(error) {
    this.#requests.giveUpOverdue(error);
    if (this.#leavingSince === undefined) return;
    // A leave gets one silence to notice a dead server, and one to reach another.
    const limitMillis = Math.min(2 * this.#options.silenceMillis, this.#options.retryForMillis);
    if (performance.now() - this.#leavingSince >= limitMillis) this.#session.finish(error);
  }

  /**
   * Throws the error with which the message ends the connection.
   * @param {Attempt} attempt @param {ArrayBuffer} message
   */
  #read(attempt, message) {
    if (this.#silentMillis >= this.#options.silenceMillis) {
      this.#slowestMillis = Math.max(this.#slowestMillis, this.#silentMillis);
    }
    this.#silentMillis = 0;
    attempt.hasNewBytes();
    const frames = split(message), isFirst = !this.#link;
    if (isFirst) this.#readWelcome(frames);
    for (const frame of frames) this.#readFrame(frame);
    if (this.#session.renewal) return attempt.end();
    if (isFirst && !this.#session.end) this.#report("connected", { server: attempt.url.origin });
    // This also answers a heartbeat, which a browser does even while it throttles a page's timers.
    this.#schedule();
  }

  /** @param {Frame[]} frames */
  #readWelcome([first, second]) {
    if (first?.kind === ERROR) throw problem(textFrom(first.fields, 0), 0);
    if (first?.kind !== WELCOME) throw new Error("its first frame isn't a welcome");
    const { fields } = first;
    const credit = fields.getUint32(2, true), maxBytes = fields.getUint32(6, true);
    this.#link = { credit, maxBytes, unsent: 0, acknowledged: 0, cancelled: [] };
    this.#requests.seen = fields.getBigInt64(10, true);
    this.#wasWelcomed = true;
    this.#requests.settleProbes();
    this.#refusedTokens = 0;
    for (const query of this.#requests.queries.values()) query.isSent = false;
    if (second?.kind !== SESSION && second?.kind !== CLOSED) this.#session.goWithout();
  }

  /** @param {Frame} frame */
  #readFrame({ kind, fields }) {
    if (kind === REPLY || kind === ANSWER) {
      this.#readOutcome(kind === REPLY, fields);
    } else if (kind === MESSAGE) {
      const sequence = Number(fields.getBigInt64(8, true));
      this.#session.push({ sequence, time: fields.getBigUint64(16, true), text: textFrom(fields, 24) });
      // One task for each message keeps its place among the code that awaits replies.
      queueMicrotask(() => this.#deliver(1));
      this.#noteProgress();
    } else if (kind === HEARTBEAT) {
      this.#see(fields.getBigInt64(0, true));
      // With requests, a large reply may still be stuck behind it.
      if (!this.#requests.size) this.#noteProgress();
    } else if (kind === SESSION) {
      this.#session.attach(fields.getBigUint64(0, true), fields.getUint32(8, true));
    } else if (kind === CLOSED) {
      const missed = fields.getBigUint64(0, true);
      const count = missed === NONE ? undefined : this.#session.countMissed(Number(missed));
      this.#session.close(closed(textFrom(fields, 8), count));
    } else if (kind === ERROR) {
      throw problem(textFrom(fields, 0), 0);
    }
  }

  /** @param {bigint} sequence */
  #see(sequence) {
    if (sequence > this.#requests.seen) this.#requests.seen = sequence;
  }

  #noteProgress() {
    this.#failures = 0;
    this.#silenceMillis = Math.max(this.#options.silenceMillis, 2 * this.#slowestMillis);
  }

  /** @param {boolean} isCall @param {DataView} fields */
  #readOutcome(isCall, fields) {
    const number = Number(fields.getBigUint64(0, true));
    const status = fields.getUint16(8, true), sequence = fields.getBigInt64(10, true);
    if (isCall && status === 200) {
      this.#see(sequence);
      if (number >= this.#lastReply.number) this.#lastReply = { number, sequence };
    }
    const request = (isCall ? this.#requests.calls : this.#requests.queries).get(number);
    if (!request) return;
    if (!isCall && [429, 502, 503].includes(status) && this.#requests.mayPostpone(request)) {
      const sendAgain = () => {
        request.isSent = false;
        this.#schedule();
      };
      setTimeout(sendAgain, this.#nextDelayMillis());
      return;
    }
    this.#settle(request, status, Number(sequence), textFrom(fields, 18));
  }

  /** @param {Pending} request @param {number} status @param {number} sequence @param {string} text */
  #settle(request, status, sequence, text) {
    this.#requests.remove(request);
    this.#hasOutcomes = true;
    this.#noteProgress();
    try {
      if (status !== 200) throw problem(text, status);
      request.resolve({ sequence, reply: this.#json.parse(text) });
    } catch (error) {
      request.reject(error);
    }
  }

  /** Passes at most this many messages to the program. @param {number} count */
  #deliver(count) {
    for (; count > 0 && !this.#isHandling; count--) {
      const message = this.#session.take();
      if (!message) return this.#onHandled();
      this.#schedule();
      callBack(() => {
        const result = this.#options.onMessage?.(this.#json.parse(message.text), message.sequence);
        if (!(result instanceof Promise)) return;
        this.#isHandling = true;
        result.finally(() => {
          this.#isHandling = false;
          this.#deliver(Infinity);
        });
      });
    }
  }

  /** Sends later, so that all requests of the running task share a message. */
  #schedule() {
    if (this.#isFlushDue) return;
    this.#isFlushDue = true;
    queueMicrotask(() => {
      this.#isFlushDue = false;
      this.#flush();
    });
  }

  #flush() {
    const count = this.#requests.size;
    if (this.#session.isLeaving && !count) this.#leavingSince ??= performance.now();
    if (this.#attempt?.step === "open") {
      const frames = this.#session.dueFrames(count === 0);
      this.#attempt.send(this.#link ? [...frames, ...this.#requests.dueFrames(this.#link)] : frames);
    }
    // A request that was too large has made room for others.
    if (this.#requests.size < count) this.#schedule();
    if (this.#isOver()) this.#attempt?.end();
    this.#wake();
  }
}
