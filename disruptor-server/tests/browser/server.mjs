// A real `disruptor serve` with data of its own, and a web server that its `http` stages send events to.

import { spawn } from "node:child_process";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { createServer, request } from "node:http";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { createInterface } from "node:readline";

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
    await new Promise((resolve) => this.#server.listen(0, "127.0.0.1", () => resolve(undefined)));
    const address = this.#server.address();
    return typeof address === "object" && address ? `127.0.0.1:${address.port}` : "";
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
  await new Promise((resolve) => proxy.listen(0, "127.0.0.1", () => resolve(undefined)));
  const { port } = /** @type {import("node:net").AddressInfo} */ (proxy.address());
  return { url: `http://127.0.0.1:${port}/events`, stop: () => proxy.close().closeAllConnections() };
}

/** A server on a free port. */
export class Server {
  /** @type {import("node:child_process").ChildProcess | undefined} */
  #process;
  #bind = "127.0.0.1:0";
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
    const disruptor = process.env.DISRUPTOR ?? "target/debug/disruptor";
    const program = this.example ? join(dirname(disruptor), this.example) : disruptor;
    const config = join(this.data, "server.config");
    const words = ["--bind", this.#bind, "--data", this.data, "--config", config, ...this.options];
    const child = spawn(program, this.example ? words : ["serve", ...words], {
      stdio: ["ignore", "ignore", "pipe"],
    });
    this.#process = child;
    for await (const line of createInterface({ input: child.stderr })) {
      const address = /^listening on ([\d.:]+)/.exec(line)?.[1];
      if (address) {
        [this.#bind, this.url] = [address, `http://${address}`];
        child.stderr.resume();
        return;
      }
      console.error(line);
    }
    throw new Error(`${program} has ended without listening`);
  }

  /** Stops the process as systemd does, and keeps the data. */
  async pause() {
    const child = this.#process;
    if (child && child.exitCode === null) {
      const ended = new Promise((resolve) => child.once("exit", resolve));
      child.kill("SIGTERM");
      await ended;
    }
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

/** The NATS server that carries the events of a cluster. */
export class Nats {
  /** @type {import("node:child_process").ChildProcess | undefined} */
  #process;

  /** @param {string} program */
  async start(program) {
    this.data = await mkdtemp(join(tmpdir(), "dashboard-nats-"));
    const words = ["--addr", "127.0.0.1", "--port", "-1", "--jetstream", "--store_dir", this.data];
    const child = spawn(program, words, { stdio: ["ignore", "ignore", "pipe"] });
    this.#process = child;
    for await (const line of createInterface({ input: child.stderr })) {
      const address = /Listening for client connections on ([\d.:]+)/.exec(line)?.[1];
      if (address) {
        child.stderr.resume();
        return `nats://${address}`;
      }
    }
    throw new Error(`${program} has ended without listening`);
  }

  async stop() {
    this.#process?.kill("SIGKILL");
    await rm(this.data ?? "", { recursive: true, force: true });
  }
}

/** Returns a port that is free. */
export async function freePort() {
  const server = createServer();
  await new Promise((resolve) => server.listen(0, "127.0.0.1", () => resolve(undefined)));
  const address = server.address();
  await new Promise((resolve) => server.close(resolve));
  return typeof address === "object" && address ? address.port : 0;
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
