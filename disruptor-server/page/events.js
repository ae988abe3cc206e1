// Reads events, and follows new ones.

import { Refused, address, lines, refusal, request, takeApart } from "./api.js";
import { find, make, setText } from "./dom.js";
import { count, parseTime } from "./figures.js";
import { fillPublish } from "./publish.js";

/** The maximum number of events that the page keeps. */
const MAX_EVENTS = 500;
/** The maximum number of characters shown for one event. */
const MAX_CHARS = 100_000;

const list = find("events", HTMLOListElement);
const status = find("events-status", HTMLElement);
const filter = find("events-filter", HTMLInputElement);
const key = find("events-key", HTMLInputElement);
const start = find("events-from", HTMLInputElement);
const after = find("events-after", HTMLSelectElement);
const pause = find("events-pause", HTMLButtonElement);

/** @type {string[]} Lines that are shown with the next refresh. */
let coming = [];
let matching = 0;
let first = -1;
let last = -1;
let problem = "";
let name = "";
let reading = new AbortController();
/** @type {(() => void) | undefined} Resumes after a pause. */
let resume;
/** @type {Promise<void> | undefined} */
let paused;

/**
 * Whether the searched text is in what an event's row shows: its kind, its key or its data.
 * @param {string} line
 */
function matches(line) {
  if (filter.value === "") {
    return true;
  }
  const { head, data } = takeApart(line);
  return [head.kind, head.key, data].some((part) => part?.toLowerCase().includes(filter.value.toLowerCase()));
}

/** @param {string} line */
function row(line) {
  const { head, data } = takeApart(line);
  const rest = data.length > MAX_CHARS ? `… (${count(data.length)} characters)` : "";
  const about = [head.kind, head.key].filter((part) => part).join(" ");
  const summary = make(
    "summary",
    {},
    make("span", { class: "sequence" }, String(head.sequence)),
    make("time", { datetime: head.time }, head.time.slice(5, 23).replace("T", " ")),
    ...(about ? [make("span", {}, about)] : []),
    make("code", {}, data.slice(0, 300)),
  );
  const details = make("details", {}, summary);
  const open = () => {
    const again = make("button", { type: "button", class: "needs-write" }, "Publish again…");
    again.addEventListener("click", () => fillPublish(head, data));
    const about = JSON.stringify(head).slice(1, -1);
    again.hidden = find("publish", HTMLFormElement).closest("[hidden]") !== null;
    details.append(make("pre", {}, `${about}\n\n${data.slice(0, MAX_CHARS)}${rest}`), again);
  };
  details.addEventListener("toggle", open, { once: true });
  return make("li", {}, details);
}

function refresh() {
  const isAtEnd = list.scrollTop + list.clientHeight >= list.scrollHeight - 8;
  const added = coming.slice(-MAX_EVENTS).map(row);
  coming = [];
  if (added.length > 0) {
    list.append(...added);
    [...list.children].slice(0, -MAX_EVENTS).forEach((row) => row.remove());
    if (isAtEnd) {
      list.scrollTop = list.scrollHeight;
    }
  }
  const read = last < 0 ? "No event yet" : `Read up to ${last}`;
  const found = filter.value && last >= 0 ? `, ${count(matching)} with this text from ${first} on` : "";
  setText(status, problem || `${read}${found}${paused ? "; paused" : "; following"}`);
  status.classList.toggle("bad", problem !== "");
}

/** @param {boolean} on */
function setPause(on) {
  if (on && !paused) {
    paused = new Promise((resolve) => (resume = resolve));
  } else if (!on) {
    resume?.();
    paused = undefined;
  }
  pause.textContent = on ? "Continue" : "Pause";
}

/**
 * Converts the user's input to a query: a sequence, `-50` for the last 50, or a time such as `02:13`.
 * @param {string} text
 * @returns {Record<string, string>}
 */
function readStart(text) {
  if (text === "" || /^-?\d+$/.test(text)) {
    return { from: text || "-50" };
  }
  const since = parseTime(text);
  if (!since) {
    throw new Error(`“${text}” is not a sequence or a time: use 41, -100, 02:13 or 2026-12-20 02:13`);
  }
  return { since };
}

/**
 * Reads until it is aborted, and reconnects if the connection breaks.
 * @param {string} pipeline
 * @param {string} from
 * @param {AbortSignal} signal
 */
async function follow(pipeline, from, signal) {
  const selection = Object.entries({ after: after.value, key: key.value }).filter(([, value]) => value);
  // A user who chose a start position wants to see those events, so pause when the page is full.
  const stops = !from.startsWith("-") && from !== "";
  let next = "";
  // The last event, by which the server notices that the pipeline was replaced.
  let lastId = "";
  let news = 0;
  while (!signal.aborted) {
    try {
      const query = new URLSearchParams({ follow: "true", ...readStart(next || from) });
      selection.forEach(([name, value]) => query.set(name, value));
      if (lastId.includes("@")) {
        query.set("last_event_id", lastId);
      }
      const response = await request(`${address(pipeline)}/events?${query}`, { signal });
      lastId = response.headers.get("Disruptor-Last-Event-ID") ?? "";
      const instance = response.headers.get("Disruptor-Instance");
      next = lastId ? String(Number.parseInt(lastId, 10) + 1) : next;
      problem = "";
      for await (const batch of lines(response)) {
        for (const line of batch) {
          if (paused) {
            await paused;
          }
          if (signal.aborted) {
            return;
          }
          const [, sequence, time] = /^\{"sequence":(\d+),"time":"([^"]+)/.exec(line) ?? [];
          if (!sequence) {
            throw refusal(500, line);
          }
          last = Number(sequence);
          first = first < 0 ? last : first;
          [next, lastId] = [String(last + 1), `${sequence}@${time}${instance ? `~${instance}` : ""}`];
          if (matches(line)) {
            matching += 1;
            coming.push(line);
            news += 1;
          }
          if (stops && news === MAX_EVENTS) {
            news = 0;
            setPause(true);
          }
        }
        coming = coming.slice(-MAX_EVENTS);
      }
    } catch (error) {
      if (signal.aborted) {
        return;
      }
      problem = error instanceof Error ? error.message : String(error);
      const isBroken = error instanceof TypeError || (error instanceof Refused && error.status >= 500);
      if (!isBroken && !(error instanceof Refused && error.status === 429)) {
        return; // The same request would fail again.
      }
    }
    await new Promise((resolve) => setTimeout(resolve, 2000));
  }
}

/** Stops reading. */
export function closeEvents() {
  reading.abort();
  setPause(false);
}

/**
 * Offers to show the events that have passed each of these stages.
 * @param {string[]} stages
 */
export function setStages(stages) {
  const chosen = after.value;
  const options = stages.map((stage) => new Option(`after ${stage}`, stage, false, stage === chosen));
  after.replaceChildren(new Option("as published", ""), ...options);
  if (after.value !== chosen && !reading.signal.aborted) {
    readAgain();
  }
}

/**
 * Shows the events of a pipeline, from a sequence or a time on.
 * @param {string} pipeline
 * @param {string} from
 */
export function openEvents(pipeline, from) {
  closeEvents();
  if (pipeline !== name) {
    [name, filter.value, key.value] = [pipeline, "", ""];
    setStages([]);
  }
  reading = new AbortController();
  start.value = from;
  list.replaceChildren();
  [coming, matching, first, last, problem] = [[], 0, -1, -1, ""];
  void follow(pipeline, from, reading.signal);
}

/** Makes the list what its controls say. */
function readAgain() {
  openEvents(name, start.value.trim());
}

find("events-form", HTMLFormElement).addEventListener("submit", (event) => {
  event.preventDefault();
  readAgain();
});
filter.addEventListener("input", readAgain);
after.addEventListener("change", readAgain);
pause.addEventListener("click", () => setPause(!paused));
setInterval(() => {
  if (!reading.signal.aborted) {
    refresh();
  }
}, 200);
