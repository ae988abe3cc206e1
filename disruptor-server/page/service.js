// A service: its phase, recovery and snapshots, and the form for calls and queries.

import { address, request } from "./api.js";
import { act, find, setText } from "./dom.js";
import { count, duration, moment } from "./figures.js";

/** @import { PipelineStatus } from "./api.js" */

const summary = find("service-summary", HTMLElement);
const progress = find("service-progress", HTMLProgressElement);
const latest = find("service-latest", HTMLElement);
const outputs = find("service-outputs", HTMLAnchorElement);
const snapshot = find("service-snapshot", HTMLButtonElement);
const form = find("call", HTMLFormElement);
const data = find("call-data", HTMLTextAreaElement);
const query = find("call-name", HTMLSelectElement);
const status = find("call-status", HTMLElement);

let name = "";
/** The idempotency key, which makes it safe to press the button again after a failure. */
let attempt = "";

/**
 * Shows the service whose log or outputs this pipeline holds. For other pipelines, it hides these parts.
 * @param {PipelineStatus} pipeline
 */
export function updateService({ name: pipeline, service, outputs_of: owner }) {
  for (const part of document.querySelectorAll("#pipeline .service")) {
    part.toggleAttribute("hidden", !service);
  }
  find("outputs-of", HTMLElement).hidden = !owner;
  link(find("outputs-of-service", HTMLAnchorElement), owner ?? "");
  if (pipeline !== name) {
    [name, attempt] = [pipeline, ""];
    form.reset();
    setText(status, "");
    setText(find("service-status", HTMLElement), "");
  }
  if (!service) {
    return;
  }
  offerQueries(service.queries ?? []);
  const { phase, processed, committed, version, timers, recovery, skips } = service;
  const doing = recovery
    ? `The service is replaying the log from ${recovery.from} to ${recovery.to}, and is at ${processed}.`
    : `The service has applied ${processed} of ${committed} log entries.`;
  const skipped = skips.length > 0 ? ` Skipped inputs: ${skips.join(", ")}.` : "";
  setText(summary, `Phase: ${phase}. Version: ${version}. Timers: ${count(timers)}. ${doing}${skipped}`);
  progress.hidden = !recovery;
  progress.value = recovery?.progress ?? 0;
  link(outputs, service.outputs);
  snapshot.hidden = phase !== "live";
  const taken = service.snapshot;
  const pause = taken?.pause ? ` The stages paused for ${duration(taken.pause)}.` : "";
  const text = taken && `${count(taken.bytes)} bytes at sequence ${taken.sequence} (${moment(taken.time)}).`;
  setText(latest, `Latest snapshot: ${text ?? "none."}${pause}`);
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
