// Dead letters: read them, edit them, and retry them or send them again. Settled ones disappear.

import { Refused, address, lines, publish, request, takeApart } from "./api.js";
import { ask } from "./dialog.js";
import { act, find, make, setText } from "./dom.js";
import { count } from "./figures.js";

/** The number of dead letters that the page reads at a time. */
const PAGE = 10;
/** The page size for settling all of them. */
const BATCH = 100;

const list = find("dead", HTMLUListElement);
const status = find("dead-status", HTMLElement);
const result = find("dead-result", HTMLElement);
const older = find("dead-older", HTMLButtonElement);
const sendAll = find("dead-send-all", HTMLButtonElement);
const dismissAll = find("dead-dismiss-all", HTMLButtonElement);
const withDone = find("dead-with-done", HTMLInputElement);

/**
 * @typedef {{number: number, stage: string, reason: string, time: string}} About
 * @typedef {About & {sent?: number, dismissed?: boolean}} Letter
 */

let name = "";
/** The number of the oldest one on the page. */
let first = 0;
/** The open letters, and the failures of all stages, when the page read them. */
let state = "";
/** Counts the reads, so that only the latest one shows its result. */
let turn = 0;

/**
 * @param {string} pipeline
 * @param {Record<string, string>} query
 */
async function read(pipeline, query) {
  const signal = AbortSignal.timeout(30_000);
  const response = await request(`${address(pipeline)}/dead?${new URLSearchParams(query)}`, { signal });
  const letters = [];
  for await (const batch of lines(response)) {
    letters.push(...batch);
  }
  return letters;
}

/**
 * Splits a line into the letter and its event.
 * @param {string} line
 * @returns {{letter: Letter, event: string}}
 */
function split(line) {
  const field = ',"event":';
  const at = line.indexOf(field);
  return { letter: JSON.parse(`${line.slice(0, at)}}`), event: line.slice(at + field.length, -1) };
}

/**
 * Whether a letter is retried in its group alone. Edited data is a new event, which must be published.
 * @param {Letter} letter
 * @param {string} body
 */
const isRetry = ({ stage }, body) => stage.startsWith("group:") && body === "";

/**
 * @param {string} pipeline
 * @param {Letter} letter
 * @param {string} [body]
 */
function send(pipeline, letter, body = "") {
  const path = `${address(pipeline)}/dead/${letter.number}${isRetry(letter, body) ? "/retry" : ""}`;
  return publish(path, body, { "Content-Type": "application/json" });
}

/**
 * @param {string} pipeline
 * @param {Letter} letter
 */
const dismiss = (pipeline, { number }) =>
  request(`${address(pipeline)}/dead/${number}`, { method: "DELETE" });

/**
 * Removes a dead letter from the list, and moves on to the next one.
 * @param {HTMLElement} item
 */
function remove(item) {
  const next = item.nextElementSibling ?? item.previousElementSibling;
  const hadFocus = item.contains(document.activeElement);
  item.remove();
  if (hadFocus) {
    (next?.querySelector("summary") ?? find("letters-title", HTMLElement)).focus();
  }
}

/**
 * @param {string} pipeline
 * @param {string} line
 */
function row(pipeline, line) {
  const { letter, event } = split(line);
  const { head, data } = takeApart(event);
  const text = make("textarea", { rows: "4", spellcheck: "false", "aria-label": "The event's data as JSON" });
  text.value = data;
  // Browsers normalize line breaks, so compare with this rather than the original data.
  const original = text.value;
  text.readOnly = data.startsWith('{"base64":');
  const own = make("p", { role: "status" });
  const [again, drop] = [
    make("button", { type: "button", class: "needs-admin" }, "Send again"),
    make("button", { type: "button", class: "needs-admin" }, "Dismiss"),
  ];
  const edited = () => (text.value === original ? "" : text.value);
  if (isRetry(letter, "")) {
    const label = () => setText(again, edited() ? "Send to all stages and groups" : "Retry in this group");
    text.addEventListener("input", label);
    label();
  }
  const done = letter.dismissed
    ? "dismissed"
    : letter.sent === undefined
      ? ""
      : letter.sent === Number(head.sequence)
        ? "retried"
        : `sent again as ${letter.sent}`;
  const item = make("li", {});
  again.addEventListener("click", () => {
    void act(again, own, async () => {
      if (text.value === "") {
        throw new Error("The data is empty. Enter JSON, or refresh to get the original.");
      }
      const { sequence, duplicate } = await send(pipeline, letter, edited());
      remove(item);
      const isSame = sequence === Number(head.sequence);
      const how = isSame ? `retried in ${letter.stage}` : `sent again, as event ${sequence}`;
      setText(result, `Event ${head.sequence} was ${duplicate ? "already " : ""}${how}.`);
      return "";
    });
  });
  drop.addEventListener("click", () => {
    void act(drop, own, async () => {
      await dismiss(pipeline, letter);
      // A letter that someone else has sent again stays so.
      const [now] = await read(pipeline, { from: String(letter.number), limit: "1", done: "true" });
      const wasSent = now && split(now).letter.sent !== undefined;
      const how = wasSent ? "had already been sent again" : "was dismissed";
      remove(item);
      setText(result, `Event ${head.sequence} ${how}. “Include settled” shows it.`);
      return "";
    });
  });
  const summary = make(
    "summary",
    {},
    make("span", { class: "sequence" }, `Event ${head.sequence}`),
    make("time", { datetime: letter.time }, letter.time.slice(5, 19).replace("T", " ")),
    make("span", {}, letter.stage),
    ...(done ? [make("span", { class: "well" }, done)] : []),
    make("span", { class: "reason" }, letter.reason),
  );
  const buttons = make("div", { class: "fields" }, again, drop, own);
  const reason = make("p", { class: "critical" }, letter.reason);
  item.append(make("details", {}, summary, make("div", { class: "letter" }, reason, text, buttons)));
  return item;
}

/**
 * Reads letters, the newest first, from this number downwards.
 * @param {string} pipeline
 * @param {number} [from]
 */
async function readNewest(pipeline, from) {
  /** @type {Record<string, string>} */
  const query = { newest: "true", done: String(withDone.checked), limit: String(PAGE) };
  if (from !== undefined) {
    query.from = String(from);
  }
  const found = await read(pipeline, query);
  const last = found.at(-1);
  return {
    rows: found.map((line) => row(pipeline, line)),
    first: last ? split(last).letter.number : 0,
    // The server also ends a response after 8 MiB, and a character has at most three bytes.
    hasMore: found.length === PAGE || found.join("").length >= 2 ** 21,
  };
}

/**
 * Reads the dead letters, and shows any error. A later call supersedes an earlier one.
 * @param {boolean} adds
 */
async function refresh(adds) {
  const own = ++turn;
  try {
    const found = await readNewest(name, adds ? first - 1 : undefined);
    if (own !== turn) {
      return;
    }
    list.replaceChildren(...(adds ? [...list.children] : []), ...found.rows);
    first = found.first;
    older.hidden = !found.hasMore || first === 0;
    setText(status, list.children.length === 0 ? "None." : "The newest come first.");
    status.classList.remove("critical");
  } catch (error) {
    if (own === turn) {
      status.classList.add("critical");
      setText(status, error instanceof Error ? error.message : String(error));
    }
  }
}

/**
 * Deals with all open letters, from the oldest to the newest that there is now. What fails again isn't among
 * them.
 * @param {(pipeline: string, letter: Letter) => Promise<unknown>} settle
 * @param {string} word
 */
async function settleAll(settle, word) {
  const pipeline = name;
  const [newest] = await read(pipeline, { newest: "true", limit: "1" });
  const end = newest ? split(newest).letter.number : -1;
  let [from, settled, refused, reason] = [0, 0, 0, ""];
  while (from <= end && pipeline === name) {
    const found = await read(pipeline, { from: String(from), limit: String(BATCH) });
    const letters = found.map((line) => split(line).letter).filter(({ number }) => number <= end);
    for (const letter of letters) {
      try {
        await settle(pipeline, letter);
        settled += 1;
      } catch (error) {
        // One letter, such as that of a deleted group, must not hold up the others.
        if (!(error instanceof Refused && [400, 404, 409, 422].includes(error.status))) {
          throw error;
        }
        [refused, reason] = [refused + 1, error.message];
      }
      setText(result, `${count(settled)} ${word}…`);
    }
    from = (letters.at(-1)?.number ?? end) + 1;
  }
  void refresh(false);
  return `${count(settled)} ${word}.${refused > 0 ? ` ${count(refused)} refused: ${reason}` : ""}`;
}

/**
 * Prepares the list for a pipeline. The first update reads it.
 * @param {string} pipeline
 */
export function openLetters(pipeline) {
  turn += 1;
  [name, state] = [pipeline, ""];
  list.replaceChildren();
  older.hidden = true;
  setText(status, "");
  setText(result, "");
}

/**
 * Reloads the dead letters if they have changed, unless the user is editing one.
 * @param {number} open
 * @param {string} failed A text that changes whenever a stage or a group gives up on an event.
 */
export function updateLetters(open, failed) {
  setText(find("dead-count", HTMLElement), open > 0 ? count(open) : "");
  for (const [button, word] of /** @type {const} */ ([
    [sendAll, "Send"],
    [dismissAll, "Dismiss"],
  ])) {
    button.hidden = open < 2;
    setText(button, word === "Send" ? `Send all ${count(open)} again` : `Dismiss all ${count(open)}`);
  }
  const now = `${open}/${failed}`;
  if (now === state) {
    return;
  }
  const isFirst = state === "";
  state = now;
  if (!isFirst && (list.contains(document.activeElement) || list.querySelector("details[open]"))) {
    setText(status, "The list has changed. Refresh to update it; your edits will be lost.");
  } else {
    void refresh(false);
  }
}

find("dead-refresh", HTMLButtonElement).addEventListener("click", () => void refresh(false));
withDone.addEventListener("change", () => void refresh(false));
older.addEventListener("click", () => void refresh(true));
sendAll.addEventListener("click", () => void act(sendAll, result, () => settleAll(send, "sent again")));
dismissAll.addEventListener("click", () => {
  ask({
    title: `Dismiss all dead letters of ${name}`,
    text: ["Their events won't be handled. “Include settled” still shows them."],
    button: "Dismiss all",
    action: async () => void act(dismissAll, result, () => settleAll(dismiss, "dismissed")),
  });
});
