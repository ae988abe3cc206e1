// Publishing by hand.

import { address, publish } from "./api.js";
import { act, find, setText } from "./dom.js";

/** @import { Head } from "./api.js" */

const form = find("publish", HTMLFormElement);
const data = find("publish-data", HTMLTextAreaElement);
const key = find("publish-key", HTMLInputElement);
const kind = find("publish-kind", HTMLInputElement);
const status = find("publish-status", HTMLElement);

let name = "";
/** The idempotency key, which makes it safe to press the button again after a failure. */
let attempt = "";

/**
 * Prepares the form for a pipeline.
 * @param {string} pipeline
 */
export function openPublish(pipeline) {
  [name, attempt] = [pipeline, ""];
  form.reset();
  setText(status, "");
}

/**
 * Puts an event into the form, to change it and publish it again.
 * @param {Head} head
 * @param {string} text
 */
export function fillPublish(head, text) {
  attempt = "";
  [data.value, key.value, kind.value] = [text, head.key ?? "", head.kind ?? ""];
  setText(status, `This is event ${head.sequence}. Change it if you like, and publish it as a new one.`);
  form.scrollIntoView({ block: "center" });
  data.focus({ preventScroll: true });
}

async function publishByHand() {
  attempt ||= `page-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`;
  const query = new URLSearchParams();
  for (const [part, { value }] of Object.entries({ key, kind })) {
    if (value) {
      query.set(part, value);
    }
  }
  // With this type, the server takes JSON and plain text, as from `curl -d`.
  const headers = { "Content-Type": "application/x-www-form-urlencoded", "Idempotency-Key": attempt };
  const { sequence, events, hint } = await publish(`${address(name)}/events?${query}`, data.value, headers);
  attempt = "";
  const published =
    events === 1 ? `Published as event ${sequence}.` : `Published ${events} events up to ${sequence}.`;
  return hint ? `${published} ${hint}` : published;
}

form.addEventListener("input", () => (attempt = ""));
form.addEventListener("submit", (event) => {
  event.preventDefault();
  const button = /** @type {HTMLButtonElement} */ (form.querySelector("button"));
  void act(button, status, publishByHand);
});
