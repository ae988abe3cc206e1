// A real `disruptor serve` with data of its own, and a web server that its `http` stages send events to.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { createServer, request } from "node:http";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { createInterface } from "node:readline";

/**
 * Starts a program, and waits for a line that matches. Returns the pattern's group, and a way to stop it.
 * @param {string} program
 * @param {string[]} words
 * @param {RegExp} pattern
 * @param {"stdout" | "stderr"} [stream] Where the program prints that line.
 */
export async function launch(program, words, pattern, stream = "stderr") {
  const child = spawn(program, words, { stdio: ["ignore", "pipe", "pipe"] });
  const ended = once(child, "exit");
  const stop = async (/** @type {NodeJS.Signals} */ signal) => {
    child.kill(signal);
    await ended;
  };
  if (stream === "stdout") {
    child.stderr.pipe(process.stderr);
  } else {
    child.stdout.resume();
  }
  let log = "";
  for await (const line of createInterface({ input: child[stream] })) {
    const found = pattern.exec(line)?.[1];
    if (found) {
      child[stream].resume();
      return { found, stop, log };
    }
    log += `\n${line}`;
  }
  throw new Error(`${program} has ended without listening${log}`);
}

/** Returns the path of `disruptor`, or of an example beside it. @param {string} [example] */
export function programPath(example) {
  const disruptor = process.env.DISRUPTOR ?? "target/debug/disruptor";
  return example ? join(dirname(disruptor), example) : disruptor;
}

/** The target of `http` stages. It answers with this status, or not at all while that is 0. */
export class Target {
  status = 200;
  /** The header of each request so far. @type {(string | undefined)[]} */
  authorizations = [];
  #server = createServer((incoming, response) => {
    this.authorizations.push(incoming.headers.authorization);
    incoming.resume();
    incoming.on("end", () => {
      if (this.status > 0) {
        response.writeHead(this.status).end(this.text);
      }
    });
  });
  text = "";

  /** Starts it on a free port, and returns its address without the path. */
  async start() {
    return `127.0.0.1:${await listen(this.#server)}`;
  }

  stop() {
    this.#server.closeAllConnections();
    this.#server.close();
  }
}

/**
 * Starts a proxy that serves a server under `/events`, and replaces `Host` as nginx does.
 * @param {string} url
 */
export async function startProxy(url) {
  const proxy = createServer((incoming, response) => {
    const path = /^\/events(\/.*)/.exec(incoming.url ?? "")?.[1];
    if (!path) {
      response.writeHead(404).end();
      return;
    }
    const options = { method: incoming.method, headers: { ...incoming.headers, host: new URL(url).host } };
    const outgoing = request(url + path, options, (answer) => {
      response.writeHead(answer.statusCode ?? 502, answer.headers).flushHeaders();
      answer.pipe(response);
    });
    incoming.pipe(outgoing.on("error", () => response.destroy()));
  });
  const port = await listen(proxy);
  return { url: `http://127.0.0.1:${port}/events`, stop: () => proxy.close().closeAllConnections() };
}

/** A server on a free port. */
export class Server {
  /** @type {Awaited<ReturnType<typeof launch>> | undefined} */
  #process;
  #bind = "";
  /** The token for the test's own requests. */
  token = "";

  /**
   * @param {string} data
   * @param {string[]} options
   * @param {string} [example] An example program that runs instead of `disruptor serve`.
   */
  constructor(data, options, example) {
    this.example = example;
    this.data = data;
    this.options = options;
    this.url = "";
  }

  /**
   * Starts a server with a new directory.
   * @param {object} [config] What the file of `--config` has.
   * @param {Record<string, string>} [files] Further files in the directory.
   * @param {string[]} [options] Further options of `disruptor serve`.
   * @param {string} [example] An example program that runs instead of `disruptor serve`.
   */
  static async start(config = {}, files = {}, options = [], example = undefined) {
    const server = new Server(await mkdtemp(join(tmpdir(), "dashboard-")), options, example);
    for (const [name, text] of Object.entries({ ...files, "server.config": JSON.stringify(config) })) {
      await writeFile(join(server.data, name), text);
    }
    await server.resume();
    return server;
  }

  /** Starts the process, or starts it again with the same address and data. */
  async resume() {
    const config = join(this.data, "server.config");
    this.#bind ||= `127.0.0.1:${await freePort()}`;
    const words = ["--bind", this.#bind, "--data", this.data, "--config", config, ...this.options];
    const command = this.example ? words : ["serve", ...words];
    this.#process = await launch(programPath(this.example), command, /^listening on ([\d.:]+)/);
    this.url = `http://${this.#bind}`;
  }

  /** Stops the process as systemd does, and keeps the data. */
  async pause() {
    await this.#process?.stop("SIGTERM");
  }

  async kill() {
    await this.#process?.stop("SIGKILL");
  }

  async stop() {
    await this.pause();
    await rm(this.data, { recursive: true, force: true });
  }

  /**
   * Sends a request, and returns the answer's text.
   * @param {string} path
   * @param {string} [body]
   * @param {string} [type]
   * @param {string} [method]
   */
  async call(path, body, type = "application/json", method = body === undefined ? "GET" : "POST") {
    const headers = { "Content-Type": type, Authorization: `Bearer ${this.token}` };
    const response = await fetch(this.url + path, { method, body, headers });
    const text = await response.text();
    if (!response.ok) {
      throw new Error(`${method} ${path}: ${text}`);
    }
    return text;
  }

  /**
   * Sends a request with JSON, and returns the parsed response.
   * @param {string} method
   * @param {string} path
   * @param {object} [body]
   */
  async send(method, path, body) {
    return JSON.parse(await this.call(path, JSON.stringify(body), "application/json", method));
  }

  /**
   * Publishes events, a line for each.
   * @param {string} pipeline
   * @param {unknown[]} events
   */
  async publish(pipeline, ...events) {
    const lines = events.map((event) => JSON.stringify(event)).join("\n");
    await this.call(`/api/v1/disruptor/${pipeline}/events`, lines, "application/x-ndjson");
  }
}

/** Listens on a free port, and returns it. @param {import("node:http").Server} server */
async function listen(server) {
  await once(server.listen(0, "127.0.0.1"), "listening");
  return /** @type {import("node:net").AddressInfo} */ (server.address()).port;
}

// The same blocks as in tests/kit/src/ports.rs, which explains them.
const FIRST_PORT = 10_000;
const BLOCKS = 200;
const BLOCK_PORTS = 100;

/** Listens on a port, unless it is in use. @param {number} port */
async function occupy(port) {
  const server = createServer().unref();
  return once(server.listen(port, "127.0.0.1"), "listening").then(() => server, () => undefined);
}

/** Yields the free ports of the blocks that this process claims. */
async function* ownPorts() {
  for (let attempt = 0; attempt < BLOCKS; attempt++) {
    const first = FIRST_PORT + ((process.pid + attempt) % BLOCKS) * BLOCK_PORTS;
    if (!(await occupy(first))) continue;
    for (let port = first + 1; port < first + BLOCK_PORTS; port++) {
      // `spawn` returns after the `exec`, so no child holds a copy of this socket.
      const probe = await occupy(port);
      if (!probe) continue;
      await once(probe.close(), "close");
      yield port;
    }
  }
  throw new Error(`tests have taken all ${BLOCKS} blocks of ports from ${FIRST_PORT} on`);
}

const ports = ownPorts();

/** Returns a free port. No test gets it again while this process runs. */
export async function freePort() {
  return (await ports.next()).value;
}

/**
 * Returns a saved history: for each stage a day, in which `value` gives the figures at each time from 0 to 1.
 * The first stage of a pipeline has no name, and is publishing.
 * @param {Record<string, string[]>} pipelines
 * @param {(stage: string, time: number) => number[]} value Rate, backlog, two latencies and failures.
 */
export function history(pipelines, value) {
  const now = Math.floor(Date.now() / 10_000);
  /** @type {(end: number, count: number, stage: string, from: number) => object} */
  const steps = (end, count, stage, from) => {
    const runs = Array.from({ length: count }, (_, index) => [
      1,
      ...value(stage, from + ((1 - from) * index) / count),
    ]);
    return { end, runs };
  };
  const lines = Object.entries(pipelines).flatMap(([pipeline, stages]) =>
    ["", ...stages].map((stage) => {
      const hour = steps(now, 360, stage, 23 / 24);
      return JSON.stringify({
        pipeline,
        stage: stage || null,
        hour,
        day: steps(Math.floor(now / 12), 720, stage, 0),
      });
    }),
  );
  return lines.join("\n") + "\n";
}
