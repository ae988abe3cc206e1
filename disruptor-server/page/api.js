// Requests to the server. `GET /api/v1/openapi.json` describes the responses.

/** @import { Schema } from "./examples.js" */

/**
 * @typedef {object} StageStatus
 * @property {string} name
 * @property {string} kind
 * @property {string[]} [after]
 * @property {number} position
 * @property {number} lag
 * @property {number} waiting
 * @property {number} handled
 * @property {number} withheld
 * @property {number} failed
 * @property {{passed: number, filtered: number, rejected: number, dead: number}} counts
 * @property {number | null} [latency]
 * @property {number | null} [busy_for]
 * @property {number | null} [handler_time]
 * @property {string | null} [last_error]
 *
 * @typedef {object} PipelineStatus
 * @property {string} name
 * @property {"agents" | "monitor"} [source] What runs it, if not the server itself.
 * @property {"running" | "stopped" | "unavailable"} state
 * @property {number} events
 * @property {string | null} [problem]
 * @property {number} [disk_bytes]
 * @property {StageStatus[]} stages
 * @property {GroupStatus[]} [groups]
 * @property {InputStatus[]} [inputs]
 * @property {ServiceStatus} [service] The service whose log this pipeline is.
 * @property {string} [outputs_of] The service whose output events this pipeline holds.
 * @property {boolean} [isElsewhere] Whether only other servers have it. The page adds this.
 *
 * @typedef {object} GroupStatus
 * @property {string} name
 * @property {string} ack_wait
 * @property {number} attempts
 * @property {string} [after]
 * @property {number} position
 * @property {number} lag
 * @property {number} waiting
 * @property {number} pending
 * @property {number} acknowledged
 * @property {number} redeliveries
 * @property {number} dead
 * @property {number} waiting_workers
 *
 * @typedef {{retention?: string, stages?: Record<string, unknown>}} Definition
 * @typedef {{definition: Definition, text: string, revision: string, first: number, next: number}} Details
 * @typedef {{line?: number, column?: number, pointer?: string}} Place
 * @typedef {{text: string, code?: string, help?: string} & Place} Problem
 *
 * @typedef {object} ServiceStatus
 * @property {string} phase
 * @property {{service: string, index: number, count: number}} [partition]
 * @property {number} processed
 * @property {number} committed
 * @property {string} outputs
 * @property {number} version
 * @property {string} build
 * @property {{server: string, build?: string, build_version?: number}[]} [builds]
 * @property {number} timers
 * @property {number} [connections]
 * @property {number} [sessions]
 * @property {{from: number, to: number, progress: number}} [recovery]
 * @property {{sequence: number, bytes: number, time: string, pause: number}} [snapshot]
 * @property {number[]} skips
 * @property {string[]} [queries]
 * @property {{target: string, state: string, sent: number, backlog: number, problem?: string}[]} [channels]
 *
 * What a pipeline reads by itself.
 * @typedef {object} InputStatus
 * @property {string} name
 * @property {string} kind
 * @property {string} state
 * @property {number} events
 * @property {string} [address]
 * @property {string} [last_error]
 *
 * @typedef {object} Topology
 * @property {string} flow
 * @property {{name: string, kind: string, after: string[]}[]} stages
 *
 * @typedef {object} Alert
 * @property {"critical" | "warning"} level
 * @property {string} kind
 * @property {string} [pipeline]
 * @property {string} [stage]
 * @property {number} [event]
 * @property {number} [events]
 * @property {string} text
 * @property {string} help
 * @property {string} since
 *
 * @typedef {(number | null)[]} Values
 * @typedef {{name: string, published: Values, backlog: Values}} PipelineSummary
 * @typedef {{start: string, step: number, pipelines: PipelineSummary[]}} ServerHistory
 *
 * @typedef {object} StageHistory
 * @property {string} name
 * @property {Values} handled
 * @property {Values} backlog
 * @property {Values} latency_p50
 * @property {Values} latency_p99
 * @property {Values} failed
 *
 * @typedef {{start: string, step: number, published: Values, stages: StageHistory[]}} PipelineHistory
 *
 * A server of a cluster.
 * @typedef {object} Member
 * @property {string} name
 * @property {string | null} [url]
 * @property {"alive" | "suspected" | "down" | "left"} state
 * @property {number} since
 * @property {string} version
 * @property {boolean} remote_standby
 * @property {string[]} leads
 * @property {number} copies
 * @property {number} lag
 *
 * A replicated pipeline, as the responding server sees it.
 * @typedef {object} Copy
 * @property {string} name
 * @property {string | null} [leader]
 * @property {string | null} [url]
 * @property {"leader" | "standby"} role
 * @property {{node: string, role: "leader" | "standby", lag: number, state?: string}[]} copies
 * @property {string[]} voters
 * @property {string} [problem]
 * @property {string} [warning]
 *
 * @typedef {{node: string, members: Member[], pipelines: Copy[]}} Cluster
 *
 * @typedef {{sequence: number, events: number, duplicate?: boolean, hint?: string | null}} Published
 *
 * An event without its data.
 * @typedef {object} Head
 * @property {number} sequence
 * @property {string} time
 * @property {string} [key]
 * @property {string} [kind]
 * @property {string} [correlation]
 * @property {string} [causation]
 * @property {string} [content_type]
 * @property {"text" | "base64"} [encoding]
 * @property {Record<string, string>} [attributes]
 */

const TOKEN = "disruptor-token";

/** The pattern of a JSON string. */
const STRING = /"(?:[^"\\]|\\.)*"/.source;

/** Where the server's paths begin. A proxy may serve them under a path of its own. */
const ROOT = new URL("..", import.meta.url);

/** An error response, with a hint. */
export class Refused extends Error {
  /**
   * @param {number} status
   * @param {string} detail
   * @param {string} help
   * @param {Problem[]} problems The errors of a definition.
   */
  constructor(status, detail, help, problems) {
    super(help ? `${detail}: ${help}` : detail);
    this.status = status;
    this.problems = problems;
  }
}

/**
 * Returns the error of a response, or of the error line that ends a streamed response.
 * @param {number} status
 * @param {string} text
 */
export function refusal(status, text) {
  /** @type {{status?: number, detail?: string, help?: string, problems?: Problem[]}} */
  let problem = {};
  try {
    problem = JSON.parse(text) ?? {};
  } catch {
    // The body isn't JSON, so it comes from a proxy.
  }
  const detail = problem.detail ?? `the response has the status ${status}`;
  return new Refused(Number(problem.status) || status, detail, problem.help ?? "", problem.problems ?? []);
}

/** Whether this tab has a token. */
export function hasToken() {
  return sessionStorage.getItem(TOKEN) !== null;
}

/**
 * Keeps a token for this tab, or forgets it together with unsaved definitions, which may contain secrets.
 * @param {string | null} token
 */
export function keepToken(token) {
  if (token === null) {
    sessionStorage.clear();
  } else {
    sessionStorage.setItem(TOKEN, token);
  }
}

/**
 * Sends a request, and throws if the server rejects it.
 * @param {string} path
 * @param {RequestInit} [init]
 */
export async function request(path, init = {}) {
  const headers = new Headers(init.headers);
  const token = sessionStorage.getItem(TOKEN);
  if (token !== null) {
    headers.set("Authorization", `Bearer ${token}`);
  }
  const response = await fetch(new URL(`.${path}`, ROOT), { ...init, headers });
  if (response.ok) {
    return response;
  }
  const refused = refusal(response.status, await response.text());
  if (response.status === 401) {
    dispatchEvent(new CustomEvent("token-needed", { detail: hasToken() ? refused.message : "" }));
  }
  throw refused;
}

/**
 * Returns the URL path of a pipeline.
 * @param {string} pipeline
 */
export function address(pipeline) {
  return `/api/v1/disruptor/${encodeURIComponent(pipeline)}`;
}

/**
 * Reads a JSON response.
 * @param {string} path
 */
async function read(path) {
  return (await request(path, { signal: AbortSignal.timeout(10_000) })).json();
}

/**
 * Sends a request with a JSON body.
 * @param {string} method
 * @param {string} path
 * @param {object} [body]
 */
export function send(method, path, body) {
  const headers = { "Content-Type": "application/json" };
  return request(path, { method, headers, body: JSON.stringify(body), signal: AbortSignal.timeout(30_000) });
}

/**
 * The server's memory budget, in bytes.
 * @typedef {{limit: number, used: Record<string, number>, waiting: number, resident?: number}} Memory
 *
 * @typedef {object} Overview
 * @property {Alert[]} alerts
 * @property {PipelineStatus[]} pipelines
 * @property {Memory} [memory]
 * @property {{size: number, free: number}} [disk]
 * @property {string} [role] The role of this tab's token.
 */

/** @returns {Promise<Overview>} */
export const readOverview = () => read("/api/v1/overview");

/** Whether the server belongs to a cluster. That is decided when it starts. */
let hasCluster = true;

/**
 * Reads the cluster, if there is one.
 * @returns {Promise<Cluster | undefined>}
 */
export async function readCluster() {
  try {
    return hasCluster ? await read("/api/v1/cluster") : undefined;
  } catch (error) {
    if (error instanceof Refused && error.status === 404) {
      hasCluster = false;
      return undefined;
    }
    throw error;
  }
}

/**
 * Reads the pipelines that only other servers have, which the overview leaves out.
 * @param {Overview} overview
 * @param {Cluster | undefined} cluster
 * @returns {Promise<PipelineStatus[]>}
 */
export async function readElsewhere({ pipelines }, cluster) {
  const own = new Set(pipelines.map(({ name }) => name));
  const isElsewhere = (/** @type {{name: string}} */ { name }) => !own.has(name);
  /** @type {PipelineStatus[]} */
  const all = cluster?.pipelines.some(isElsewhere) ? await read("/api/v1/disruptor") : [];
  return all.filter(isElsewhere).map((pipeline) => ({ ...pipeline, isElsewhere: true }));
}

/** @type {(pipeline: string) => Promise<Topology>} */
export const readTopology = (pipeline) => read(`${address(pipeline)}/topology`);

/**
 * A service's OpenAPI document.
 * @typedef {{requestBody?: {content: Record<string, {schema: Schema}>}}} Operation
 * @typedef {{paths: Record<string, {post: Operation}>, components: {schemas: Record<string, Schema>}}} Contract
 */

/** @type {(service: string) => Promise<Contract>} */
export const readContract = (service) => read(`${address(service)}/openapi.json`);

/**
 * Indents the first value of a JSON text. Parsing the text would round large numbers.
 * @param {string} json
 */
function indent(json) {
  let [text, depth] = ["", 0];
  const newLine = () => `\n${"  ".repeat(depth)}`;
  for (const [token] of json.matchAll(new RegExp(`${STRING}|\\{\\}|\\[\\]|[\\w.+-]+|\\S`, "g"))) {
    if (token === "{" || token === "[") {
      depth += 1;
      text += token + newLine();
    } else if (token === "}" || token === "]") {
      depth -= 1;
      text += newLine() + token;
    } else {
      text += token === "," ? `,${newLine()}` : token === ":" ? ": " : token;
    }
    if (depth === 0) {
      break;
    }
  }
  return text;
}

/**
 * Reads a pipeline's details, and formats its definition as `text`.
 * @param {string} pipeline
 * @returns {Promise<Details>}
 */
export async function readDetails(pipeline) {
  const json = await (await request(address(pipeline), { signal: AbortSignal.timeout(10_000) })).text();
  // The server writes the definition first.
  return { ...JSON.parse(json), text: indent(json.slice(json.indexOf(":") + 1)) };
}

/** @type {() => Promise<ServerHistory>} */
export const readHistory = () => read("/api/v1/history?span=five_minutes");

/**
 * Reads what a pipeline did in the last five minutes, hour or day.
 * @param {string} pipeline
 * @param {string} span
 * @param {number} [points]
 * @returns {Promise<PipelineHistory>}
 */
export function readPipelineHistory(pipeline, span, points) {
  const most = points === undefined ? "" : `&points=${points}`;
  return read(`${address(pipeline)}/history?span=${span}${most}`);
}

/**
 * Publishes events, or resends a dead letter.
 * @param {string} path
 * @param {BodyInit} body
 * @param {Record<string, string>} headers
 * @returns {Promise<Published>}
 */
export async function publish(path, body, headers) {
  const signal = AbortSignal.timeout(30_000);
  return (await request(path, { method: "POST", body, headers, signal })).json();
}

/**
 * Splits a response into lines, and yields them as they arrive.
 * @param {Response} response
 * @returns {AsyncGenerator<string[]>}
 */
export async function* lines(response) {
  const reader = response.body?.getReader();
  const decoder = new TextDecoder();
  /** @type {string[]} */
  let parts = [];
  for (;;) {
    const { done, value } = (await reader?.read()) ?? { done: true, value: undefined };
    if (done) {
      return; // The server terminates every line, so a remainder is a truncated event.
    }
    const text = decoder.decode(value, { stream: true });
    const end = text.lastIndexOf("\n");
    if (end < 0) {
      parts.push(text);
      continue;
    }
    // Spaces before a line are the heartbeats of a quiet connection.
    yield (parts.join("") + text.slice(0, end)).split("\n").map((line) => line.trimStart());
    parts = [text.slice(end + 1)];
  }
}

/** Matches an event up to its data. */
const HEAD = new RegExp(`^\\{(?:${STRING}|\\{(?:${STRING}|[^"}])*\\}|[^"{])*?(?=,"data":)`);

/**
 * Splits an event into its fields. Its data stays as it was written: JavaScript would round large numbers.
 * @param {string} event
 * @returns {{head: Head, data: string}}
 */
export function takeApart(event) {
  // The server writes the data last. A CloudEvent can have an attribute with the same name, so skip the
  // attributes, and all strings, as a whole.
  const [head = ""] = HEAD.exec(event) ?? [];
  return { head: JSON.parse(`${head}}`), data: event.slice(head.length + ',"data":'.length, -1) };
}
