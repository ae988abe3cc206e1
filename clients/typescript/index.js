// A client for a service's connection. docs/reference/protocol.md describes the frames and the rules.

const VERSION = 1;
const [HELLO, CALL, QUERY, ACKNOWLEDGEMENT, RESUME, RECEIVED, LEAVE] = [1, 2, 3, 4, 5, 6, 7];
const [WELCOME, REPLY, ANSWER, ERROR, SESSION, MESSAGE, HEARTBEAT, CLOSED] = [129, 130, 131, 132, 133, 134, 135, 136];
const [NEVER, NONE, LINEARIZABLE] = [-(2n ** 63n), 2n ** 64n - 1n, -2];
// Every server takes a message of this size. The overhead covers a request's head and the acknowledgements.
const [BATCH_BYTES, OVERHEAD_BYTES] = [64 << 10, 64];
// With more queries in flight, the server would stop reading the answers to its heartbeats.
const MAX_QUERIES = 256;
const [QUERY_TIMEOUT_MILLIS, MIN_PATIENCE_MILLIS, MAX_PATIENCE_MILLIS] = [20_000, 2_000, 30_000];
const [MIN_DELAY_MILLIS, MAX_DELAY_MILLIS] = [50, 2_000];
// A function may return a ticket that is just expiring, so it gets further chances.
const MAX_REFUSED_TOKENS = 3;
const TICKET = /^\d+\.[0-9a-f]{8}\.[\w-]{43}(\.[\w-]+)?$/;
const [encoder, decoder] = [new TextEncoder(), new TextDecoder()];

/**
 * @typedef {{ status: number, code: string, detail: string, help?: string }} Problem
 * @typedef {{ parse(text: string): any, stringify(value: any): string }} Json
 */
/**
 * @template T
 * @typedef {{ sequence: number, reply: T }} Replied
 */
/**
 * @template Message
 * @typedef {object} Options
 * @property {string | (() => string | Promise<string>)} [token] A token or a ticket. A function runs for each attempt to connect.
 * @property {(message: Message, sequence: number) => unknown} [onMessage] If it returns a promise, the next message waits for that.
 * @property {(error: ServiceError) => void} [onClose] Runs once, after the last message. After `close()`, the reason is `left`.
 * @property {number} [retryForMillis] For how long a request, or `close()`, is retried. The default is 30,000.
 * @property {new (url: string, options?: any) => any} [WebSocket] The default is the global one.
 * @property {Json} [json] The default reads integers beyond 2⁵³ as `bigint`, and writes a `bigint` as a number.
 */

/** A refusal by the server, or a failure of the connection. Match on `code`. */
export class ServiceError extends Error {
  /** @param {Problem & { reason?: string, missed?: number }} problem */
  constructor({ status, code, detail, help, reason, missed }) {
    super(help ? `${detail}; ${help}` : detail);
    this.name = "ServiceError";
    /** As in HTTP, or 0 if no server has responded. */
    this.status = status;
    this.code = code;
    this.detail = detail;
    this.help = help;
    /** Why the session has closed: `left`, `expired`, `overflow`, `lost` or `unknown`. */
    this.reason = reason;
    /** The number of messages that the closed session didn't get, if the service can tell. */
    this.missed = missed;
  }
}

/** @type {(status: number, code: string, detail: string, help?: string) => ServiceError} */
const failure = (status, code, detail, help) => new ServiceError({ status, code, detail, help });
/** @type {(reason: string, missed?: number) => ServiceError} */
const closed = (reason, missed) =>
  new ServiceError({ status: 410, code: "session_closed", detail: `the session has closed: ${reason}`, help: "create a new connection", reason, missed });
/** @param {ServiceError} error */
const isTemporary = ({ status }) => [0, 408, 429].includes(status) || status >= 500;
/** @param {number} failures */
const delayMillis = (failures) => Math.random() * Math.min(MIN_DELAY_MILLIS * 2 ** failures, MAX_DELAY_MILLIS);

// Node.js 20 and older browsers don't show a number's text to a reviver, so large integers pass as marked strings.
const MARK = crypto.getRandomValues(new Uint32Array(4)).join("-") + ":";
/** @type {Json} */
const exactJson = {
  parse(text) {
    if (!/\d{16}/.test(text)) return JSON.parse(text);
    const mark = (/** @type {string} */ it) => (/^-?\d+$/.test(it) && !Number.isSafeInteger(+it) ? `"${MARK}${it}"` : it);
    const marked = text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g, mark);
    return JSON.parse(marked, (_, it) => (typeof it === "string" && it.startsWith(MARK) ? BigInt(it.slice(MARK.length)) : it));
  },
  stringify: (value) =>
    JSON.stringify(value, (_, it) => (typeof it === "bigint" ? MARK + it : it)).replace(new RegExp(`"${MARK}(-?\\d+)"`, "g"), "$1"),
};

/** @param {Uint8Array[]} parts */
function join(parts) {
  const joined = new Uint8Array(parts.reduce((bytes, part) => bytes + part.length, 0));
  parts.reduce((at, part) => (joined.set(part, at), at + part.length), 0);
  return joined;
}
/** @type {(bytes: number, value: number | bigint) => Uint8Array} */
function int(bytes, value) {
  const view = new DataView(new ArrayBuffer(8));
  view.setBigInt64(0, BigInt(value), true);
  return new Uint8Array(view.buffer, 0, bytes);
}
/** @type {(kind: number, ...fields: Uint8Array[]) => Uint8Array} */
const frame = (kind, ...fields) => join([int(4, fields.reduce((bytes, it) => bytes + it.length, 1)), int(1, kind), ...fields]);

/** A call or a query that has no outcome yet. */
class Pending {
  /** @type {bigint | undefined} The last sequence that the client had seen when it first sent this call. */
  since;
  /** @type {number | undefined} */
  failingSince;
  isSent = false;
  /** @param {Uint8Array} bytes @param {(replied: Replied<any>) => void} resolve @param {(error: unknown) => void} reject */
  constructor(bytes, resolve, reject) {
    this.bytes = bytes;
    this.resolve = resolve;
    this.reject = reject;
  }
}

/**
 * A session with a service. It connects at once, and reconnects until the session is over.
 * @template [Input=unknown]
 * @template [Reply=unknown]
 * @template [Message=unknown]
 */
export class Connection {
  /** @type {string[]} */ #urls;
  #options; #json; #WebSocket; #retryForMillis; #done;
  #client = crypto.getRandomValues(new Uint8Array(16));
  /** @type {Map<number, Pending>} */ #calls = new Map();
  /** @type {Map<number, Pending>} */ #queries = new Map();
  #nextCall = 0; #nextQuery = 0; #firstCall = 0; #seen = NEVER; #failures = 0;
  #session = NONE; #hasSaidHello = false; #wasWelcomed = false;
  #patienceMillis = MIN_PATIENCE_MILLIS; #silenceMillis = MAX_PATIENCE_MILLIS;
  /** @type {{ sequence: number, time: bigint, text: string }[]} */ #inbox = [];
  #received = 0; #receivedTime = 0n; #isHandling = false; #isFlushDue = false;
  /**
   * The socket that has been welcomed, and what was sent on it.
   * @type {{ socket: WebSocket, credit: number, maxBytes: number, unsent: number, acknowledged: number, received: number, hasLeft: boolean } | undefined}
   */
  #link;
  /** @type {number | undefined} */ #leavingSince;
  /** @type {ServiceError | undefined} Why no more requests are accepted, once the server has said so. */ #end;
  #wake = () => {};
  #onHandled = () => {};

  /**
   * @param {string | string[]} urls One or more servers of a cluster, as `http(s)://host:port`.
   * @param {string} service
   * @param {Options<Message>} [options]
   */
  constructor(urls, service, options = {}) {
    const path = `/api/v1/disruptor/${encodeURIComponent(service)}/connect`;
    this.#urls = [urls].flat().map((url) => url.replace(/\/+$/, "") + path);
    if (!this.#urls.length || !this.#urls.every((url) => /^https?:$/.test(new URL(url).protocol))) {
      throw new TypeError("a connection needs one or more URLs of the form http(s)://host:port");
    }
    this.#WebSocket = options.WebSocket ?? globalThis.WebSocket;
    if (!this.#WebSocket) throw new TypeError("there is no global WebSocket: pass that of the package `ws` as the option `WebSocket`");
    this.#options = options;
    this.#json = options.json ?? exactJson;
    this.#retryForMillis = options.retryForMillis ?? 30_000;
    this.#done = this.#run();
  }

  /** The session's id as the service sees it, once the server has named it. */
  get session() {
    return this.#session === NONE ? undefined : Number(this.#session);
  }

  /**
   * Calls are applied once, in the order in which they are made. Only after the code `outcome_unknown`, or a status
   * of 500, may a call that has failed have been applied.
   * @param {Input} input It is sent as JSON, unless it is a `Uint8Array`.
   * @returns {Promise<Replied<Reply>>}
   */
  call(input) {
    return this.#add(this.#calls, this.#nextCall++, (number) => frame(CALL, int(8, number), this.#encode(input)));
  }

  /**
   * @template [Answer=unknown]
   * @param {string} [name]
   * @param {unknown} [body]
   * @param {{ after?: number | "linearizable" }} [options] A sequence that the state must include.
   * @returns {Promise<Replied<Answer>>}
   */
  query(name = "", body = undefined, { after = -1 } = {}) {
    return this.#add(this.#queries, this.#nextQuery++, (number) => {
      const [text, sequence] = [encoder.encode(name), after === "linearizable" ? LINEARIZABLE : after];
      return frame(QUERY, int(8, number), int(8, sequence), int(4, QUERY_TIMEOUT_MILLIS), int(2, text.length), text, this.#encode(body));
    });
  }

  /** Waits for the requests in flight, and leaves the session. If no server can be reached, the session expires instead. */
  async close() {
    this.#leavingSince ??= performance.now();
    this.#schedule();
    await this.#done;
  }

  /** @param {unknown} value */
  #encode(value) {
    return value instanceof Uint8Array ? value : encoder.encode(value === undefined ? "" : this.#json.stringify(value));
  }

  /** @param {Map<number, Pending>} table @param {number} number @param {(number: number) => Uint8Array} encode */
  #add(table, number, encode) {
    return new Promise((resolve, reject) => {
      if (this.#end || this.#leavingSince !== undefined) throw this.#end ?? closed("left");
      table.set(number, new Pending(encode(number), resolve, reject));
      this.#schedule();
    });
  }

  #isIdle() {
    return this.#calls.size + this.#queries.size === 0;
  }

  async #run() {
    let server = 0, refusals = 0, /** @type {string | undefined} */ location;
    for (;;) {
      const { error, redirect } = await this.#attempt(location ?? this.#urls[server++ % this.#urls.length] ?? "");
      location = redirect;
      refusals = error.status === 401 ? refusals + 1 : 0;
      const mayRenew = refusals > 0 && refusals < MAX_REFUSED_TOKENS && typeof this.#options.token === "function";
      const isFinal = !isTemporary(error) && !mayRenew;
      if (isFinal) this.#end ??= error;
      for (const table of [this.#calls, this.#queries]) {
        for (const [number, request] of table) {
          const isForgotten = !this.#link && error.code === "outcome_unknown" && request.since !== undefined;
          if (this.#isOverdue(request) || isFinal || isForgotten || error.code === "service_failed") this.#giveUp(table, number, error);
        }
      }
      const hadLink = this.#link !== undefined;
      this.#link = undefined;
      // Without a session, only a request needs a connection.
      const hasNoSession = this.#session === NONE && (this.#wasWelcomed || !this.#hasSaidHello);
      if (hasNoSession && hadLink && this.#isIdle() && !this.#end && this.#leavingSince === undefined) {
        await new Promise((resolve) => (this.#wake = () => resolve(undefined)));
      }
      if (this.#isIdle() && this.#leavingSince !== undefined) {
        if (hasNoSession) this.#end ??= closed("left", 0);
        if (performance.now() - this.#leavingSince >= this.#retryForMillis) this.#end ??= error;
      }
      if (this.#isIdle() && this.#end) break;
      await new Promise((resolve) => setTimeout(resolve, delayMillis(this.#failures++)));
    }
    // `close()` doesn't wait for a handler, because that handler may be waiting for `close()`.
    const end = this.#end;
    this.#onHandled = () => ((this.#onHandled = () => {}), queueMicrotask(() => this.#options.onClose?.(end)));
    this.#deliver(Infinity);
  }

  /** @param {Pending} request */
  #isOverdue(request) {
    return performance.now() - (request.failingSince ??= performance.now()) >= this.#retryForMillis;
  }

  /** @param {Map<number, Pending>} table @param {number} number @param {ServiceError} error */
  #giveUp(table, number, error) {
    const request = table.get(number);
    table.delete(number);
    const help = "query the service to learn whether it has applied the call";
    if (request?.since !== undefined) error = failure(504, "outcome_unknown", `the call may have been applied: ${error.detail}`, help);
    request?.reject(error);
  }

  /**
   * Uses one socket until it fails.
   * @param {string} address
   * @returns {Promise<{ error: ServiceError, redirect?: string }>}
   */
  #attempt(address) {
    return new Promise((resolve) => {
      const url = new URL(address), aborter = new AbortController();
      let /** @type {WebSocket | undefined} */ socket, /** @type {ReturnType<typeof setTimeout>} */ timer;
      const end = (/** @type {unknown} */ cause, /** @type {string | undefined} */ redirect = undefined) => {
        clearTimeout(timer);
        aborter.abort();
        if (socket) socket.onopen = socket.onmessage = socket.onclose = null;
        // A closing handshake with a silent server would keep Node.js running.
        if (socket && "terminate" in socket && typeof socket.terminate === "function") socket.terminate();
        else socket?.close();
        const help = "check the URL, and for a web page that `server.origins` lists its origin";
        const detail = `no connection to ${url.origin}: ${cause instanceof Error ? cause.message : cause}`;
        resolve({ error: cause instanceof ServiceError ? cause : failure(0, "unreachable", detail, help), redirect });
      };
      const listen = () => {
        clearTimeout(timer);
        timer = setTimeout(() => {
          // A slow network looks like a dead server, so each attempt in vain gets more time.
          if (!this.#link) this.#patienceMillis = Math.min(2 * this.#patienceMillis, MAX_PATIENCE_MILLIS);
          end("it is silent");
        }, this.#link ? this.#silenceMillis : this.#patienceMillis);
      };
      const open = async () => {
        const token = typeof this.#options.token === "function" ? await this.#options.token() : this.#options.token;
        if (aborter.signal.aborted) return;
        const headers = token && !TICKET.test(token) ? { Authorization: `Bearer ${token}` } : undefined;
        if (token && !headers) url.searchParams.set("ticket", token);
        try {
          socket = /** @type {WebSocket} */ (new this.#WebSocket(url.href.replace("http", "ws"), headers && { headers }));
        } catch (error) {
          if (headers) throw failure(400, "bad_request", "this WebSocket can't send the token", "in a browser, use a ticket");
          throw failure(400, "bad_request", `the WebSocket refuses ${url.origin}: ${/** @type {Error} */ (error).name}`);
        }
        socket.binaryType = "arraybuffer";
        // Some implementations report a failed upgrade only as an error, and others also as a close.
        socket.onerror = socket.onclose = () => {
          if (socket) [socket.onerror, socket.onclose] = [() => {}, null];
          explain(url, headers, aborter.signal).then(([cause, redirect]) => end(cause, redirect), end);
        };
        socket.onopen = () => {
          if (socket) socket.onerror = socket.onclose = () => aborter.signal.aborted || end("it has closed the connection");
          const since = [...this.#calls.values()].find((call) => call.since !== undefined)?.since ?? NEVER;
          const resume = frame(RESUME, int(8, this.#session), int(8, this.#received), int(8, this.#receivedTime));
          socket?.send(join([frame(HELLO, int(2, VERSION), this.#client, int(8, since)), resume]));
          this.#hasSaidHello = true;
        };
        socket.onmessage = ({ data }) => {
          try {
            this.#read(/** @type {WebSocket} */ (socket), data);
            listen();
            this.#schedule();
          } catch (error) {
            end(error);
          }
        };
      };
      this.#wake = () => {
        const isOver = this.#end || (this.#leavingSince !== undefined && this.#session === NONE && (this.#link || !this.#hasSaidHello));
        if (isOver && this.#isIdle()) end("the client has closed it");
      };
      listen();
      open().catch(end);
    });
  }

  /** @param {WebSocket} socket @param {ArrayBuffer} data */
  #read(socket, data) {
    for (let at = 0, bytes; at < data.byteLength; at += 4 + bytes) {
      bytes = new DataView(data).getUint32(at, true);
      const kind = new DataView(data).getUint8(at + 4), view = new DataView(data, at + 5, bytes - 1);
      const u64 = (/** @type {number} */ offset) => view.getBigUint64(offset, true);
      const i64 = (/** @type {number} */ offset) => view.getBigInt64(offset, true);
      const text = (/** @type {number} */ offset) => decoder.decode(new Uint8Array(data, at + 5 + offset, bytes - 1 - offset));
      if (kind === ERROR) throw new ServiceError(JSON.parse(text(0)));
      if (kind === WELCOME) {
        const [credit, maxBytes] = [view.getUint32(2, true), view.getUint32(6, true) - OVERHEAD_BYTES];
        this.#link = { socket, credit, maxBytes, unsent: 0, acknowledged: 0, received: this.#received, hasLeft: false };
        [this.#seen, this.#wasWelcomed, this.#patienceMillis] = [i64(10), true, MIN_PATIENCE_MILLIS];
        this.#silenceMillis = MAX_PATIENCE_MILLIS;
        this.#queries.forEach((query) => (query.isSent = false));
      } else if (kind === SESSION) {
        // The server repeats the messages that weren't handled.
        [this.#session, this.#silenceMillis, this.#inbox] = [u64(0), view.getUint32(8, true), []];
      } else if (kind === CLOSED) {
        this.#end ??= closed(text(8), u64(0) === NONE ? undefined : Math.max(0, Number(u64(0)) - this.#inbox.length));
      } else if (kind === HEARTBEAT && this.#link) {
        [this.#link.received, this.#failures] = [-1, 0];
        if (i64(0) > this.#seen) this.#seen = i64(0);
      } else if (kind === MESSAGE) {
        this.#inbox.push({ sequence: Number(i64(8)), time: u64(16), text: text(24) });
        // One task for each message keeps its place among the code that awaits replies.
        queueMicrotask(() => this.#deliver(1));
      } else if (kind === REPLY || kind === ANSWER) {
        this.#settle(kind === REPLY ? this.#calls : this.#queries, Number(u64(0)), view.getUint16(8, true), i64(10), text(18));
      }
    }
  }

  /** @param {Map<number, Pending>} table @param {number} number @param {number} status @param {bigint} sequence @param {string} payload */
  #settle(table, number, status, sequence, payload) {
    const request = table.get(number);
    if (!request) return;
    if (table === this.#queries && [429, 502, 503].includes(status) && !this.#isOverdue(request)) {
      return void setTimeout(() => ((request.isSent = false), this.#schedule()), delayMillis(this.#failures++));
    }
    table.delete(number);
    this.#failures = 0;
    if (table === this.#calls && status === 200 && sequence > this.#seen) this.#seen = sequence;
    try {
      if (status !== 200) throw new ServiceError(JSON.parse(payload));
      request.resolve({ sequence: Number(sequence), reply: this.#json.parse(payload) });
    } catch (error) {
      request.reject(error);
    }
  }

  /** Hands out messages. Between two sockets they wait, because the hello has told the server where to continue. @param {number} count */
  #deliver(count) {
    for (; count > 0 && !this.#isHandling && (this.#link || this.#end); count--) {
      const message = this.#inbox.shift();
      if (!message) return this.#onHandled();
      [this.#received, this.#receivedTime] = [this.#received + 1, message.time];
      this.#schedule();
      // As with an event listener, a handler's error is reported as uncaught, and the next message follows.
      let result;
      try {
        result = this.#options.onMessage?.(this.#json.parse(message.text), message.sequence);
      } catch (error) {
        void Promise.reject(error);
      }
      if (result instanceof Promise) {
        this.#isHandling = true;
        void result.finally(() => ((this.#isHandling = false), this.#deliver(Infinity)));
      }
    }
  }

  /** Sends later, so that all requests of the running task share a message. */
  #schedule() {
    if (this.#isFlushDue) return;
    this.#isFlushDue = true;
    queueMicrotask(() => ((this.#isFlushDue = false), this.#flush(), this.#wake()));
  }

  #flush() {
    const link = this.#link;
    if (link?.socket.readyState !== 1) return;
    let /** @type {Uint8Array[]} */ batch = [], batchBytes = 0;
    const push = (/** @type {Uint8Array} */ bytes) => {
      if (batch.length && batchBytes + bytes.length > BATCH_BYTES) {
        link.socket.send(join(batch));
        [batch, batchBytes] = [[], 0];
      }
      batch.push(bytes);
      batchBytes += bytes.length;
    };
    const send = (/** @type {Map<number, Pending>} */ table, /** @type {number} */ number, /** @type {Pending} */ request) => {
      if (request.bytes.length > link.maxBytes) {
        const detail = `the request has ${request.bytes.length} bytes, and the server takes at most ${link.maxBytes}`;
        this.#giveUp(table, number, failure(413, "too_large", detail, "send less data, or raise the service's `max_event`"));
        return this.#schedule();
      }
      if (table === this.#calls) request.since ??= this.#seen;
      request.isSent = true;
      push(request.bytes);
    };
    while (this.#firstCall < this.#nextCall && !this.#calls.has(this.#firstCall)) this.#firstCall++;
    if (link.acknowledged < this.#firstCall) push(frame(ACKNOWLEDGEMENT, int(8, (link.acknowledged = this.#firstCall))));
    if (link.received < this.#received) push(frame(RECEIVED, int(8, (link.received = this.#received))));
    const end = Math.min(this.#nextCall, link.acknowledged + link.credit);
    for (link.unsent = Math.max(link.unsent, this.#firstCall); link.unsent < end; link.unsent++) {
      const call = this.#calls.get(link.unsent);
      if (call) send(this.#calls, link.unsent, call);
    }
    let queries = 0;
    for (const [number, query] of this.#queries) {
      if (++queries > MAX_QUERIES) break;
      if (!query.isSent) send(this.#queries, number, query);
    }
    if (this.#leavingSince !== undefined && this.#isIdle() && this.#session !== NONE && !this.#end && !link.hasLeft) {
      link.hasLeft = true;
      push(frame(LEAVE));
    }
    if (batch.length) link.socket.send(join(batch));
  }
}

/**
 * A WebSocket doesn't reveal why its upgrade has failed, so this asks for the same URL over HTTP.
 * @param {URL} url @param {Record<string, string> | undefined} headers @param {AbortSignal} signal
 * @returns {Promise<[cause: unknown, redirect?: string]>}
 */
async function explain(url, headers, signal) {
  const response = await fetch(url, { headers, signal, redirect: "manual" });
  const location = response.status === 307 && response.headers.get("Location");
  if (location) {
    const target = new URL(location, url);
    // The token must not leave TLS.
    if ([url.protocol, "https:"].includes(target.protocol)) return ["it isn't the leader", target.origin + target.pathname];
  }
  const problem = await response.json().catch(() => undefined);
  // This request is no upgrade, so a server that has no other objection calls it bad.
  return [problem?.code && response.status > 400 ? new ServiceError(problem) : "the upgrade to a WebSocket has failed"];
}
