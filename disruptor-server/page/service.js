// A service: its phase, recovery and snapshots, and the form for calls and queries.

import { Refused, address, readContract, request } from "./api.js";
import { isRemote } from "./cluster.js";
import { act, find, make, setText } from "./dom.js";
import { examplesOf } from "./examples.js";
import { count, duration, moment } from "./figures.js";

/** @import { Cluster, Contract, PipelineStatus, ServiceStatus } from "./api.js" */
/** @import { Example } from "./examples.js" */

const summary = find("service-summary", HTMLElement);
const progress = find("service-progress", HTMLProgressElement);
const latest = find("service-latest", HTMLElement);
const channels = find("service-channels", HTMLElement);
const outputs = find("service-outputs", HTMLAnchorElement);
const snapshot = find("service-snapshot", HTMLButtonElement);
const form = find("call", HTMLFormElement);
const data = find("call-data", HTMLTextAreaElement);
const query = find("call-name", HTMLSelectElement);
const example = find("call-example", HTMLSelectElement);
const status = find("call-status", HTMLElement);

let name = "";
/** The idempotency key, which makes it safe to press the button again after a failure. */
let attempt = "";
/** @type {Contract | undefined} */
let contract;
/** The state of the service for which the contract was requested. */
let requested = "";

/**
 * Shows the service whose log or outputs this pipeline holds. For other pipelines, it hides these parts.
 * @param {PipelineStatus} pipeline
 * @param {Cluster | undefined} cluster
 */
export function updateService({ name: pipeline, service, outputs_of: owner }, cluster) {
  for (const part of document.querySelectorAll("#pipeline .service")) {
    part.toggleAttribute("hidden", !service);
  }
  find("outputs-of", HTMLElement).hidden = !owner;
  link(find("outputs-of-service", HTMLAnchorElement), owner ?? "");
  if (pipeline !== name) {
    [name, attempt, requested, contract] = [pipeline, "", "", undefined];
    form.reset();
    offerExamples();
    setText(status, "");
    setText(find("service-status", HTMLElement), "");
  }
  if (!service) {
    return;
  }
  showServers(service, cluster);
  showBuilds(service);
  offerQueries(service.queries ?? []);
  const { phase, processed, committed, version, timers, sessions, recovery, skips, partition } = service;
  void loadContract(JSON.stringify([name, phase, version, service.queries]));
  const doing = recovery
    ? `The service is replaying the log from ${recovery.from} to ${recovery.to}, and is at ${processed}.`
    : `The service has applied ${processed} of ${committed} log entries.`;
  const skipped = skips.length > 0 ? ` Skipped inputs: ${skips.join(", ")}.` : "";
  const open = `Timers: ${count(timers)}.${sessions ? ` Open sessions: ${count(sessions)}.` : ""}`;
  const part = partition ? `One of the ${partition.count} partitions of ${partition.service}. ` : "";
  setText(summary, `${part}Phase: ${phase}. Version: ${version}. ${open} ${doing}${skipped}`);
  progress.hidden = !recovery;
  progress.value = recovery?.progress ?? 0;
  link(outputs, service.outputs);
  snapshot.hidden = phase !== "live";
  const taken = service.snapshot;
  const pause = taken?.pause ? ` The stages paused for ${duration(taken.pause)}.` : "";
  const text = taken && `${count(taken.bytes)} bytes at sequence ${taken.sequence} (${moment(taken.time)}).`;
  setText(latest, `Latest snapshot: ${text ?? "none."}${pause}`);
  const lines = (service.channels ?? []).map(({ target, state, sent, backlog, problem }) => {
    const reason = problem ? `, because ${problem}` : "";
    return `Channel to ${target}: ${state}${reason}. Sent: ${count(sent)}. Backlog: ${count(backlog)}.`;
  });
  showLines(channels, lines);
}

/**
 * Says which server this is, who leads, how far each replica lags, and how many clients are connected.
 * @param {ServiceStatus} service
 * @param {Cluster | undefined} cluster
 */
function showServers({ connections = 0 }, cluster) {
  const own = cluster?.pipelines.find((pipeline) => pipeline.name === name);
  const leader = own?.leader ? `The leader is ${own.leader}.` : "No server leads.";
  const server = own ? `This server is ${cluster?.node}. ${leader}` : "This server has no replicas.";
  const isStandby = own?.role === "standby";
  const clients = isStandby ? "The leader counts the clients." : `Connected clients: ${count(connections)}.`;
  setText(find("service-server", HTMLElement), `${server} ${clients}`);
  const lines = (own?.copies ?? []).map(({ node, lag, state = "alive" }) => {
    // What a server has last said of itself may be old.
    if (state !== "alive") {
      return `${node}: ${state}.`;
    }
    const role = isRemote(node, cluster) ? "remote standby" : "standby";
    return node === own?.leader ? `${node}: leader.` : `${node}: ${role}, ${count(lag)} entries behind.`;
  });
  showLines(find("service-replicas", HTMLElement), lines);
}

/**
 * Lists the build of each voter, and marks those that aren't this server's.
 * @param {ServiceStatus} service
 */
function showBuilds({ build: own, builds = [] }) {
  const list = find("service-builds", HTMLElement);
  const lines = builds.map(({ server, build, build_version: version }) => {
    const note = build === own ? "" : " It differs from this server's.";
    return build ? `${server}: build ${build}, version ${version}.${note}` : `${server}: unknown build.`;
  });
  showLines(list, lines.length > 0 ? lines : [`Build: ${own}.`]);
  [...list.children].forEach((item, index) => {
    item.classList.toggle("warning", builds.length > 0 && builds[index]?.build !== own);
  });
}

/**
 * @param {HTMLElement} list
 * @param {string[]} lines
 */
function showLines(list, lines) {
  list.hidden = lines.length === 0;
  if (list.children.length !== lines.length) {
    list.replaceChildren(...lines.map(() => document.createElement("li")));
  }
  lines.forEach((line, index) => setText(/** @type {HTMLElement} */ (list.children[index]), line));
}

/**
 * Lists the named queries. An unchanged list keeps the user's choice.
 * @param {string[]} names
 */
function offerQueries(names) {
  find("call-names", HTMLElement).hidden = names.length === 0;
  if ([...query.options].map((option) => option.value).join() !== ["", ...names].join()) {
    query.replaceChildren(new Option("none", ""), ...names.map((it) => new Option(it)));
  }
}

/**
 * Reads the contract again whenever the service's state suggests another build.
 * @param {string} state
 */
async function loadContract(state) {
  if (state === requested) {
    return;
  }
  requested = state;
  try {
    const loaded = await readContract(name);
    if (state === requested) {
      contract = loaded;
      offerExamples();
    }
  } catch (error) {
    // The form works without examples. The next refresh tries again, unless there is no contract.
    if (state === requested && !(error instanceof Refused && error.status === 404)) {
      requested = "";
    }
  }
}

/**
 * Returns the examples for a route's body. A route without a schema has none.
 * @param {string} route
 * @returns {Example[]}
 */
function examplesFor(route) {
  const operation = contract?.paths[`/api/v1/disruptor/${name}/${route}`]?.post;
  if (!contract || !operation) {
    return [];
  }
  const schema = operation.requestBody?.content["application/json"]?.schema;
  if (schema === undefined) {
    return [{ name: "no body", text: "" }];
  }
  return Object.keys(schema).length > 0 ? examplesOf(schema, contract.components.schemas) : [];
}

/** Lists the examples for a call and for the chosen query. Only the button changes the user's text. */
function offerExamples() {
  const chosen = example.selectedOptions[0]?.text;
  const option = (/** @type {Example} */ it) => new Option(it.name, it.text, false, it.name === chosen);
  const groups = [
    { label: "Call", examples: examplesFor("call") },
    { label: `Query ${query.value}`, examples: examplesFor(query.value ? `query/${query.value}` : "query") },
  ].filter(({ examples }) => examples.length > 0);
  example.replaceChildren(
    ...groups.map(({ label, examples }) => make("optgroup", { label }, ...examples.map(option))),
  );
  find("call-examples", HTMLElement).hidden = groups.length === 0;
}

/**
 * @param {HTMLAnchorElement} anchor
 * @param {string} pipeline
 */
function link(anchor, pipeline) {
  anchor.setAttribute("href", `#/pipelines/${encodeURIComponent(pipeline)}`);
  setText(anchor, pipeline);
}

/**
 * Sends the form's text, and returns the response as text, so that large numbers keep all their digits.
 * @param {"call" | "query"} route
 */
async function send(route) {
  /** @type {Record<string, string>} */
  const headers = {};
  if (route === "call") {
    attempt ||= `page-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`;
    headers["Idempotency-Key"] = attempt;
  }
  const signal = AbortSignal.timeout(30_000);
  const named = route === "query" && query.value ? `/${encodeURIComponent(query.value)}` : "";
  const response = await request(`${address(name)}/${route}${named}`, {
    method: "POST",
    body: data.value,
    headers,
    signal,
  });
  const text = await response.text();
  attempt = route === "call" ? "" : attempt;
  return text;
}

data.addEventListener("input", () => (attempt = ""));
query.addEventListener("change", () => {
  offerExamples();
  // Someone who has chosen a query wants its example next.
  const first = example.querySelector("optgroup[label^=Query] option");
  if (first instanceof HTMLOptionElement) {
    first.selected = true;
  }
});
find("call-use", HTMLButtonElement).addEventListener("click", () => {
  // The same text keeps its idempotency key, so that a retry stays safe.
  attempt = data.value === example.value ? attempt : "";
  data.value = example.value;
  data.focus();
});
form.addEventListener("submit", (event) => {
  event.preventDefault();
  const button = /** @type {HTMLButtonElement} */ (event.submitter);
  void act(button, status, () => send(button.value === "call" ? "call" : "query"));
});
snapshot.addEventListener("click", () => {
  void act(snapshot, find("service-status", HTMLElement), async () => {
    await request(`${address(name)}/service/snapshot`, { method: "POST" });
    return "The snapshot is stored.";
  });
});
