// Publishing by hand.

import { address, publish } from "./api.js";
import { act, find, setText } from "./dom.js";

/** @import { Head } from "./api.js" */

const form = find("publish", HTMLFormElement);
const data = find("publish-data", HTMLTextAreaElement);
const key = find("publish-key", HTMLInputElement);
const kind = find("publish-kind", HTMLInputElement);
const copy = find("publish-copy", HTMLLabelElement);
const asCopy = find("publish-as-copy", HTMLInputElement);
const status = find("publish-status", HTMLElement);

let name = "";
/** The idempotency key, which makes it safe to press the button again after a failure. */
let attempt = "";
/** @type {Head | undefined} The event that is published again. */
let original;
/** Whether the data of that event is a JSON array. */
let isArray = false;
/** @type {Map<HTMLElement, {shown: string, exact: string}>} Fields change or drop line breaks. */
const filled = new Map();

/**
 * Prepares the form for a pipeline.
 * @param {string} pipeline
 */
export function openPublish(pipeline) {
  [name, attempt] = [pipeline, ""];
  form.reset();
  filled.clear();
  [original, copy.hidden, data.required] = [undefined, true, true];
  setText(status, "");
}

/**
 * @param {HTMLInputElement | HTMLTextAreaElement} field
 * @param {string} exact
 */
function fill(field, exact) {
  field.value = exact;
  filled.set(field, { shown: field.value, exact });
}

/**
 * Returns a field's value. If it wasn't edited, this is exactly what it was filled with.
 * @param {HTMLInputElement | HTMLTextAreaElement} field
 */
function valueOf(field) {
  const before = filled.get(field);
  return before?.shown === field.value ? before.exact : field.value;
}

/**
 * Puts an event into the form, to change it and publish it again.
 * @param {Head} head
 * @param {string} text
 */
export function fillPublish(head, text) {
  attempt = "";
  const isBinary = head.encoding === "base64";
  fill(data, isBinary ? JSON.parse(text).base64 : head.encoding ? JSON.parse(text) : text);
  fill(key, head.key ?? "");
  fill(kind, head.kind ?? "");
  [original, isArray] = [head, text.trimStart().startsWith("[")];
  [copy.hidden, asCopy.checked, data.required] = [false, true, data.value !== ""];
  const what = `event ${head.sequence}${isBinary ? " in Base64" : ""}`;
  setText(status, `This is ${what}. Change it if you like, and publish it as a new one.`);
  form.scrollIntoView({ block: "center" });
  data.focus({ preventScroll: true });
}

/**
 * Returns the content type of what was typed. Text that begins like JSON counts as JSON, so that an error in
 * it is refused.
 * @param {string} text
 */
function typeOf(text) {
  try {
    JSON.parse(text);
    return "application/json";
  } catch {
    return /^\s*[[{"]/.test(text) ? "application/json" : "text/plain";
  }
}

/**
 * Returns the request that publishes this text as one event like the original.
 * @param {Head} head
 * @param {string} text
 */
function copyRequest({ attributes, content_type: declared, encoding }, text) {
  /** @type {Record<string, string>} */
  const headers = {};
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name !== "datacontenttype") {
      headers[`ce-${name}`] = encodeURIComponent(value);
    }
  }
  const isBinary = encoding === "base64";
  if (declared) {
    headers["Content-Type"] = declared;
  } else if (!attributes) {
    headers["Content-Type"] = isBinary ? "application/octet-stream" : encoding ? "text/plain" : typeOf(text);
  }
  // The server splits an array of plain JSON into its elements. Given bytes, `fetch` adds no type of its own.
  const isSplit = isArray && !attributes && (!declared || /^application\/json|\+json/i.test(declared));
  const body = isBinary
    ? Uint8Array.from(atob(text), (byte) => byte.charCodeAt(0))
    : new TextEncoder().encode(isSplit ? `[${text}]` : text);
  return { headers, body };
}

async function publishByHand() {
  attempt ||= `page-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`;
  const head = asCopy.checked ? original : undefined;
  const { correlation, causation } = head ?? {};
  const query = new URLSearchParams();
  const fields = { key: valueOf(key), kind: valueOf(kind), correlation, causation };
  for (const [part, value] of Object.entries(fields)) {
    if (value) {
      query.set(part, value);
    }
  }
  const { headers, body } = head
    ? copyRequest(head, valueOf(data))
    : { headers: { "Content-Type": typeOf(data.value) }, body: data.value };
  const path = `${address(name)}/events?${query}`;
  const { sequence, events, hint } = await publish(path, body, { ...headers, "Idempotency-Key": attempt });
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
