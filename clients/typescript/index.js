// A client for a service's connection. docs/reference/protocol.md describes the frames and the rules.

const VERSION = 1;
const HELLO = 1, CALL = 2, QUERY = 3, ACKNOWLEDGEMENT = 4, RESUME = 5, RECEIVED = 6, LEAVE = 7;
const WELCOME = 129, REPLY = 130, ANSWER = 131, ERROR = 132;
const SESSION = 133, MESSAGE = 134, HEARTBEAT = 135, CLOSED = 136;
const NEVER = -(2n ** 63n), NONE = 2n ** 64n - 1n, LINEARIZABLE = -2;
// Every server takes a message of this size.
const BATCH_BYTES = 64 << 10;
// With more queries in flight, the server would stop reading the answers to its heartbeats.
const MAX_QUERIES = 256;
// The acknowledgements of messages queue behind the calls, so more calls could make the session overflow.
const MAX_UNANSWERED_BYTES = 4 << 20;
const QUERY_TIMEOUT_MILLIS = 20_000, MIN_PATIENCE_MILLIS = 2_000, MAX_PATIENCE_MILLIS = 30_000;
const MIN_DELAY_MILLIS = 50, MAX_DELAY_MILLIS = 2_000;
// A function may return a ticket that is just expiring, so it gets further chances.
const MAX_REFUSED_TOKENS = 3;
const TICKET = /^\d+\.[0-9a-f]{8}\.[\w-]{43}(\.[\w-]+)?$/;
const encoder = new TextEncoder(), decoder = new TextDecoder();

/** @template T @typedef {{ sequence: number, reply: T }} Replied */
/**
 * @template Message
 * @typedef {object} Options
 * @property {string | (() => string | Promise<string>)} [token] A function runs for each attempt to connect.
 * @property {(message: Message, sequence: number) => unknown} [onMessage] Its promise delays the next one.
 * @property {(error: ServiceError) => void} [onClose] Runs once, after the last message.
 * @property {number} [retryForMillis] For how long a request, or `close()`, is retried.
 * @property {new (url: string, options?: any) => any} [WebSocket] The default is the global one.
 * @property {{ parse(text: string): any, stringify(value: any): string }} [json] The default knows `bigint`.
 */
/**
 * @typedef {object} Pending A call or a query that has no outcome yet.
 * @property {Uint8Array} bytes
 * @property {number} offset The bytes of all earlier calls.
 * @property {(replied: Replied<any>) => void} resolve
 * @property {(error: unknown) => void} reject
 * @property {bigint} [since] The last sequence that the client had seen when it first sent this call.
 * @property {number} [failingSince]
 * @property {boolean} [isSent]
 */
/**
 * @typedef {{ socket: WebSocket, credit: number, maxBytes: number, unsent: number, acknowledged: number,
 *   received: number, hasLeft?: boolean }} Link A socket that has been welcomed, and what was sent on it.
 */

/** A refusal by the server, or a failure of the connection. Match on `code`. */
export class ServiceError extends Error {
  /** @type {string | undefined} Why it has closed: `left`, `expired`, `overflow`, `lost` or `unknown`. */
  reason;
  /** @type {number | undefined} How many messages the closed session didn't get, if the service can tell. */
  missed;

  /** @param {{ status: number, code: string, detail: string, help?: string }} problem */
  constructor({ status, code, detail, help }) {
    super(help ? `${detail}; ${help}` : detail);
    this.name = "ServiceError";
    /** As in HTTP, or 0 if no server has responded. */
    this.status = status;
    this.code = code;
    this.detail = detail;
    this.help = help;
  }
}

/** @type {(status: number, code: string, detail: string, help?: string) => ServiceError} */
const failure = (status, code, detail, help) => new ServiceError({ status, code, detail, help });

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

// Node.js 20 hides a number's text from a reviver, so large integers pass as marked strings.
const MARK = `${crypto.getRandomValues(new Uint32Array(4)).join("-")}:`;
const MARKED = new RegExp(`"${MARK}(-?\\d+)"`, "g"), LITERAL = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;
/** @type {NonNullable<Options<unknown>["json"]>} */
const exactJson = {
  parse(text) {
    if (!/\d{16}/.test(text)) return JSON.parse(text);
    const isLarge = (/** @type {string} */ it) => /^-?\d+$/.test(it) && !Number.isSafeInteger(+it);
    return JSON.parse(text.replace(LITERAL, (it) => (isLarge(it) ? `"${MARK}${it}"` : it)), (_, it) =>
      typeof it === "string" && it.startsWith(MARK) ? BigInt(it.slice(MARK.length)) : it);
  },
  stringify: (value) =>
    JSON.stringify(value, (_, it) => (typeof it === "bigint" ? MARK + it : it)).replace(MARKED, "$1"),
};

/** @param {Uint8Array[]} parts */
function join(parts) {
  const joined = new Uint8Array(parts.reduce((bytes, part) => bytes + part.length, 0));
  parts.reduce((at, part) => (joined.set(part, at), at + part.length), 0);
  return joined;
}

/** @param {number} bytes @param {number | bigint} value */
function int(bytes, value) {
  const view = new DataView(new ArrayBuffer(8));
  view.setBigInt64(0, BigInt(value), true);
  return new Uint8Array(view.buffer, 0, bytes);
}

/** @type {(kind: number, ...fields: Uint8Array[]) => Uint8Array<ArrayBuffer>} */
const frame = (kind, ...fields) =>
  join([int(4, fields.reduce((bytes, it) => bytes + it.length, 1)), int(1, kind), ...fields]);

/**
 * A session with a service. It connects at once, and reconnects until the session is over.
 * @template [Input=unknown]
 * @template [Reply=unknown]
 * @template [Message=unknown]
 */
export class Connection {
  #options; #json; #WebSocket; #retryForMillis; #done;
  #client = crypto.getRandomValues(new Uint8Array(16));
  /** @type {Map<number, Pending>} */ #calls = new Map();
  /** @type {Map<number, Pending>} */ #queries = new Map();
  #nextCall = 0; #nextQuery = 0; #firstCall = 0; #callBytes = 0; #seen = NEVER; #isFlushDue = false;
  /** @type {Link | undefined} */ #link;
  #failures = 0; #patienceMillis = MIN_PATIENCE_MILLIS; #silenceMillis = MAX_PATIENCE_MILLIS;
  #silenceFactor = 1;
  /** Whether this socket has brought a reply, a message or a heartbeat. */ #hasHeard = false;
  /** @type {any} */ #lifeTimer;
  #session = NONE;
  /** True from the first hello until a welcome shows that there is no session. */ #mayHaveSession = false;
  /** @type {{ sequence: number, time: bigint, text: string }[]} */ #inbox = [];
  #received = 0; #receivedTime = 0n; #isHandling = false;
  /** @type {number | undefined} */ #leavingSince;
  /** @type {ServiceError | undefined} */ #end;
  #wake = () => {};
  #onHandled = () => {};

  /**
   * @param {string | string[]} urls One or more servers of a cluster, as `http(s)://host:port`.
   * @param {string} service
   * @param {Options<Message>} [options]
   */
  constructor(urls, service, options = {}) {
    const path = `/api/v1/disruptor/${encodeURIComponent(service)}/connect`;
    const servers = [urls].flat().map((url) => new URL(url.replace(/\/+$/, "") + path));
    if (!servers.length || !servers.every((url) => /^https?:$/.test(url.protocol))) {
      throw new TypeError("a connection needs one or more URLs of the form http(s)://host:port");
    }
    this.#WebSocket = options.WebSocket ?? globalThis.WebSocket;
    if (!this.#WebSocket) throw new TypeError("pass the option `WebSocket`, as from the package `ws`");
    this.#options = options;
    this.#json = options.json ?? exactJson;
    this.#retryForMillis = options.retryForMillis ?? 30_000;
    this.#done = this.#run(servers);
  }

  /** The session's id as the service sees it, once the server has named it. */
  get session() {
    return this.#session === NONE ? undefined : Number(this.#session);
  }

  /**
   * Applies a call once, in the order in which calls are made. It may have been applied although it fails
   * with `outcome_unknown` or the status 500.
   * @param {Input} input It is sent as JSON, unless it is a `Uint8Array`.
   * @returns {Promise<Replied<Reply>>}
   */
  call(input) {
    return this.#add(this.#calls, this.#nextCall++, () => [this.#encode(input)]);
  }

  /**
   * @template [Answer=unknown]
   * @param {string} [name]
   * @param {unknown} [body]
   * @param {{ after?: number | "linearizable" }} [options] A sequence that the state must include.
   * @returns {Promise<Replied<Answer>>}
   */
  query(name = "", body = undefined, { after = -1 } = {}) {
    const text = encoder.encode(name), sequence = after === "linearizable" ? LINEARIZABLE : after;
    const head = () => [int(8, sequence), int(4, QUERY_TIMEOUT_MILLIS), int(2, text.length), text];
    return this.#add(this.#queries, this.#nextQuery++, () => [...head(), this.#encode(body)]);
  }

  /** Waits for the requests in flight, and leaves. If no server can be reached, the session expires. */
  async close() {
    this.#leavingSince ??= performance.now();
    this.#schedule();
    await this.#done;
  }

  /** @param {unknown} value */
  #encode(value) {
    if (value instanceof Uint8Array) return value;
    return encoder.encode(value === undefined ? "" : this.#json.stringify(value));
  }

  /** @param {Map<number, Pending>} table @param {number} number @param {() => Uint8Array[]} fields */
  #add(table, number, fields) {
    return new Promise((resolve, reject) => {
      if (this.#end || this.#leavingSince !== undefined) throw this.#end ?? closed("left");
      const bytes = frame(table === this.#calls ? CALL : QUERY, int(8, number), ...fields());
      table.set(number, { bytes, offset: this.#callBytes, resolve, reject });
      if (table === this.#calls) this.#callBytes += bytes.length;
      this.#schedule();
    });
  }

  #isIdle = () => this.#calls.size + this.#queries.size === 0;
  #isLeaving = () => this.#isIdle() && this.#leavingSince !== undefined && !this.#end;
  #isOverdue = (/** @type {Pending} */ request) =>
    performance.now() - (request.failingSince ??= performance.now()) >= this.#retryForMillis;
  #nextDelayMillis = () =>
    Math.random() * Math.min(MIN_DELAY_MILLIS * 2 ** ++this.#failures, MAX_DELAY_MILLIS);

  /** @param {URL[]} servers */
  async #run(servers) {
    let /** @type {URL | undefined} */ redirect, next = 0, refusals = 0;
    for (;;) {
      const url = new URL(redirect ?? servers[next++ % servers.length] ?? "");
      const ended = await this.#attempt(url);
      // After a redirect, the next server may be the one that has just ended the connection.
      if (servers[next % servers.length]?.host === url.host) next++;
      // A redirect to a server that redirects again mustn't keep the client from the others.
      redirect = redirect ? undefined : ended.redirect;
      const { error } = ended, hadLink = this.#link !== undefined;
      this.#link = undefined;
      refusals = error.status === 401 ? refusals + 1 : 0;
      const mayRenew = refusals && refusals < MAX_REFUSED_TOKENS && typeof this.#options.token === "function";
      const isFinal = !(mayRenew || [0, 408, 429].includes(error.status) || error.status >= 500);
      if (isFinal) this.#end ??= error;
      for (const table of [this.#calls, this.#queries]) {
        for (const [number, request] of table) {
          const isForgotten = !hadLink && error.code === "outcome_unknown" && request.since !== undefined;
          const isHopeless = isFinal || isForgotten || error.code === "service_failed";
          if (isHopeless || this.#isOverdue(request)) this.#giveUp(table, number, error);
        }
      }
      // Without a session, only a request needs a connection.
      if (hadLink && !this.#mayHaveSession && this.#isIdle() && !this.#end && !this.#isLeaving()) {
        await new Promise((resolve) => (this.#wake = () => resolve(undefined)));
      }
      if (this.#isLeaving()) {
        if (!this.#mayHaveSession) this.#end = closed("left", 0);
        else if (performance.now() - (this.#leavingSince ?? 0) >= this.#retryForMillis) this.#end = error;
      }
      if (this.#isIdle() && this.#end) break;
      await new Promise((resolve) => setTimeout(resolve, this.#nextDelayMillis()));
    }
    // `close()` doesn't wait for a handler, because that handler may be waiting for `close()`.
    const end = this.#end;
    const handled = new Promise((resolve) => (this.#onHandled = () => resolve(undefined)));
    handled.then(() => this.#options.onClose?.(end));
    this.#deliver(Infinity);
  }

  /** @param {Map<number, Pending>} table @param {number} number @param {ServiceError} error */
  #giveUp(table, number, error) {
    const request = table.get(number), help = "query the service to learn whether it has applied the call";
    const doubt = failure(504, "outcome_unknown", `the call may have been applied: ${error.detail}`, help);
    table.delete(number);
    request?.reject(request.since === undefined ? error : doubt);
  }

  /**
   * Uses one socket until it fails, or is no longer needed.
   * @param {URL} url
   * @returns {Promise<{ error: ServiceError, redirect?: URL }>}
   */
  #attempt(url) {
    return new Promise((resolve) => {
      const aborter = new AbortController();
      let /** @type {WebSocket & { terminate?(): void }} */ socket, /** @type {any} */ timer;
      const end = (/** @type {unknown} */ cause) => {
        clearTimeout(timer);
        clearTimeout(this.#lifeTimer);
        aborter.abort();
        if (socket) Object.assign(socket, { onopen: null, onmessage: null, onclose: null, onerror() {} });
        // A closing handshake with a silent server would keep Node.js running.
        (socket?.terminate ?? socket?.close)?.call(socket);
        if (cause instanceof ServiceError) return resolve({ error: cause });
        const redirect = cause instanceof URL ? cause : undefined;
        const why = redirect ? "it isn't the leader" : cause instanceof Error ? cause.message : cause;
        const help = "check the URL, and for a web page that `server.origins` lists its origin";
        const error = failure(0, "unreachable", `no connection to ${url.origin}: ${why}`, help);
        resolve({ error, redirect });
      };
      const listen = () => {
        clearTimeout(timer);
        timer = setTimeout(() => {
          if (!this.#hasHeard) this.#silenceFactor *= 2; // A large message on a slow link looks like silence.
          end("it is silent");
        }, this.#silenceMillis * this.#silenceFactor);
      };
      const open = async () => {
        const { token: given } = this.#options, token = typeof given === "function" ? await given() : given;
        if (aborter.signal.aborted) return;
        const headers = token && !TICKET.test(token) ? { Authorization: `Bearer ${token}` } : undefined;
        if (token && !headers) url.searchParams.set("ticket", token);
        try {
          socket = new this.#WebSocket(url.href.replace("http", "ws"), headers && { headers });
        } catch {
          const help = headers ? "in a browser, use a ticket" : "a page on HTTPS needs a server on HTTPS";
          throw failure(400, "bad_request", `this WebSocket refuses to connect to ${url.origin}`, help);
        }
        socket.binaryType = "arraybuffer";
        // Some implementations report a failed upgrade only as an error, and others also as a close.
        socket.onerror = socket.onclose = () => {
          socket.onclose = null;
          explain(url, headers, aborter.signal).then(end, end);
        };
        socket.onopen = () => {
          socket.onerror = socket.onclose = () => end("it has closed the connection");
          [this.#patienceMillis, this.#mayHaveSession, this.#hasHeard] = [MIN_PATIENCE_MILLIS, true, false];
          listen();
          const since = [...this.#calls.values()].find((call) => call.since !== undefined)?.since ?? NEVER;
          const place = [this.#session, this.#received, this.#receivedTime].map((it) => int(8, it));
          const hello = frame(HELLO, int(2, VERSION), this.#client, int(8, since));
          socket.send(join([hello, frame(RESUME, ...place)]));
          this.#postponeSignOfLife(socket);
        };
        socket.onmessage = ({ data }) => {
          try {
            this.#read(socket, data);
            listen();
            this.#schedule();
          } catch (error) {
            end(error);
          }
        };
      };
      this.#wake = () => {
        if (this.#end ? this.#isIdle() : this.#isLeaving() && !this.#mayHaveSession) end("it isn't needed");
      };
      timer = setTimeout(() => {
        // A slow network looks like a dead machine, so the next attempt gets more time.
        this.#patienceMillis = Math.min(2 * this.#patienceMillis, MAX_PATIENCE_MILLIS);
        end("it doesn't respond");
      }, this.#patienceMillis);
      open().catch(end);
    });
  }

  /** @param {WebSocket} socket @param {ArrayBuffer} data */
  #read(socket, data) {
    for (let at = 0; at < data.byteLength; ) {
      const head = new DataView(data, at), kind = head.getUint8(4);
      const view = new DataView(data, at + 5, head.getUint32(0, true) - 1);
      at += 5 + view.byteLength;
      const u64 = (offset = 0) => view.getBigUint64(offset, true);
      const i64 = (offset = 0) => view.getBigInt64(offset, true);
      const text = (offset = 0) => decoder.decode(data.slice(view.byteOffset + offset, at));
      if (kind === ERROR) throw new ServiceError(JSON.parse(text()));
      if ([REPLY, MESSAGE, HEARTBEAT].includes(kind)) [this.#hasHeard, this.#silenceFactor] = [true, 1];
      if (kind === WELCOME) {
        const credit = view.getUint32(2, true), maxBytes = view.getUint32(6, true);
        this.#link = { socket, credit, maxBytes, unsent: 0, acknowledged: 0, received: this.#received };
        [this.#seen, this.#mayHaveSession] = [i64(10), false];
        this.#queries.forEach((query) => (query.isSent = false));
      } else if (kind === SESSION) {
        [this.#session, this.#silenceMillis, this.#mayHaveSession] = [u64(), view.getUint32(8, true), true];
        this.#inbox = []; // The server repeats the messages that weren't handled.
        this.#postponeSignOfLife(socket);
      } else if (kind === CLOSED) {
        const missed = u64() === NONE ? undefined : Math.max(0, Number(u64()) - this.#inbox.length);
        this.#end ??= closed(text(8), missed);
        this.#mayHaveSession = true;
      } else if (kind === HEARTBEAT && this.#link) {
        [this.#link.received, this.#failures] = [-1, 0];
        if (i64() > this.#seen) this.#seen = i64();
      } else if (kind === MESSAGE) {
        this.#inbox.push({ sequence: Number(i64(8)), time: u64(16), text: text(24) });
        // One task for each message keeps its place among the code that awaits replies.
        queueMicrotask(() => this.#deliver(1));
      } else if (kind === REPLY || kind === ANSWER) {
        const status = view.getUint16(8, true);
        if (kind === REPLY && status === 200 && i64(10) > this.#seen) this.#seen = i64(10);
        this.#settle(kind === REPLY ? this.#calls : this.#queries, Number(u64()), status, i64(10), text(18));
      }
    }
    if (this.#session !== NONE && !this.#mayHaveSession) throw notResumed();
  }

  /**
   * The heartbeats, and even the welcome, can be stuck behind a large message.
   * @param {WebSocket} socket
   */
  #postponeSignOfLife(socket) {
    clearTimeout(this.#lifeTimer);
    if (this.#session === NONE || this.#end) return;
    this.#lifeTimer = setTimeout(() => {
      this.#postponeSignOfLife(socket);
      if (socket.readyState === 1) socket.send(frame(RECEIVED, int(8, this.#received)));
    }, this.#silenceMillis / 3);
  }

  /**
   * @param {Map<number, Pending>} table @param {number} number
   * @param {number} status @param {bigint} sequence @param {string} payload
   */
  #settle(table, number, status, sequence, payload) {
    const request = table.get(number);
    if (!request) return;
    if (table === this.#queries && [429, 502, 503].includes(status) && !this.#isOverdue(request)) {
      return void setTimeout(() => ((request.isSent = false), this.#schedule()), this.#nextDelayMillis());
    }
    table.delete(number);
    this.#failures = 0;
    try {
      if (status !== 200) throw new ServiceError(JSON.parse(payload));
      request.resolve({ sequence: Number(sequence), reply: this.#json.parse(payload) });
    } catch (error) {
      request.reject(error);
    }
  }

  /**
   * Between two sockets the messages wait, because the hello has told the server where to continue.
   * @param {number} count
   */
  #deliver(count) {
    for (; count > 0 && !this.#isHandling && (this.#link || this.#end); count--) {
      const message = this.#inbox.shift();
      if (!message) return this.#onHandled();
      [this.#received, this.#receivedTime] = [this.#received + 1, message.time];
      this.#schedule();
      // As with an event listener, a handler's error is reported as uncaught, and the next message follows.
      try {
        const result = this.#options.onMessage?.(this.#json.parse(message.text), message.sequence);
        if (!(result instanceof Promise)) continue;
        this.#isHandling = true;
        result.finally(() => ((this.#isHandling = false), this.#deliver(Infinity)));
      } catch (error) {
        Promise.reject(error);
      }
    }
  }

  /** Sends later, so that all requests of the running task share a message. */
  #schedule() {
    if (this.#isFlushDue) return;
    this.#isFlushDue = true;
    queueMicrotask(() => {
      this.#isFlushDue = false;
      if (this.#link?.socket.readyState === 1) {
        const frames = [...this.#dueFrames(this.#link)];
        sendAll(this.#link.socket, frames);
        if (frames.length) this.#postponeSignOfLife(this.#link.socket);
      }
      this.#wake();
    });
  }

  /** @param {Link} link */
  *#dueFrames(link) {
    while (this.#firstCall < this.#nextCall && !this.#calls.has(this.#firstCall)) this.#firstCall++;
    const first = this.#firstCall, end = Math.min(this.#nextCall, first + link.credit);
    if (link.acknowledged < first) yield frame(ACKNOWLEDGEMENT, int(8, (link.acknowledged = first)));
    if (link.received < this.#received) yield frame(RECEIVED, int(8, (link.received = this.#received)));
    const maxOffset = (this.#calls.get(first)?.offset ?? 0) + MAX_UNANSWERED_BYTES;
    for (link.unsent = Math.max(link.unsent, first); link.unsent < end; link.unsent++) {
      const call = this.#calls.get(link.unsent);
      if (call && link.unsent > first && call.offset + call.bytes.length > maxOffset) break;
      if (!call || !this.#fits(link, this.#calls, link.unsent)) continue;
      call.since ??= this.#seen;
      yield call.bytes;
    }
    let queries = 0;
    for (const [number, query] of this.#queries) {
      if (++queries > MAX_QUERIES) break;
      if (query.isSent || !this.#fits(link, this.#queries, number)) continue;
      query.isSent = true;
      yield query.bytes;
    }
    if (this.#isLeaving() && this.#session !== NONE && !link.hasLeft) {
      link.hasLeft = true;
      yield frame(LEAVE);
    }
  }

  /** @param {Link} link @param {Map<number, Pending>} table @param {number} number */
  #fits({ maxBytes }, table, number) {
    const bytes = table.get(number)?.bytes.length ?? 0;
    if (bytes <= maxBytes) return true;
    const detail = `the request has ${bytes} bytes, and the limit is ${maxBytes}`;
    this.#giveUp(table, number, failure(413, "too_large", detail, "send less data"));
    this.#schedule();
    return false;
  }
}

/** @param {WebSocket} socket @param {Iterable<Uint8Array>} frames */
function sendAll(socket, frames) {
  let /** @type {Uint8Array[]} */ batch = [], bytes = 0;
  for (const frame of frames) {
    if (batch.length && bytes + frame.length > BATCH_BYTES) {
      socket.send(join(batch));
      [batch, bytes] = [[], 0];
    }
    batch.push(frame);
    bytes += frame.length;
  }
  if (batch.length) socket.send(join(batch));
}

/**
 * A WebSocket hides why its upgrade has failed, so this asks over HTTP. Returns a cause or the leader's URL.
 * @param {URL} url @param {Record<string, string> | undefined} headers @param {AbortSignal} signal
 */
async function explain(url, headers, signal) {
  const response = await fetch(url, { headers, signal, redirect: "manual" });
  const target = new URL(response.headers.get("Location") ?? "", url);
  // The token must not leave TLS.
  if (response.status === 307 && [url.protocol, "https:"].includes(target.protocol)) {
    return new URL(target.pathname, target);
  }
  const problem = await response.json().catch(() => undefined);
  // This request is no upgrade, so a server that has no other objection calls it bad.
  return problem?.code && response.status > 400 ? new ServiceError(problem) : "the upgrade has failed";
}
