// Creates a pipeline, or edits a pipeline's definition.

import { Refused, address, readDetails, request } from "./api.js";
import { ask } from "./dialog.js";
import { act, find, make, setText } from "./dom.js";

/** @import { Details, Problem } from "./api.js" */
/** @import { View } from "./main.js" */
/** @typedef {{text: string, revision: string}} Original The definition from which an edit started. */

/** @type {Original} */
const TEMPLATE = { text: '{\n  "name": "",\n  "retention": "all",\n  "stages": {}\n}', revision: "" };

const form = find("editor-form", HTMLFormElement);
const input = find("editor-text", HTMLTextAreaElement);
const gutter = find("editor-lines", HTMLElement);
const save = find("editor-save", HTMLButtonElement);
const status = find("editor-status", HTMLElement);
const problemList = find("editor-problems", HTMLUListElement);
const conflict = find("editor-conflict", HTMLElement);

/** The pipeline that is being edited, or "" for a new pipeline. */
let name = "";
let original = TEMPLATE;
/** The definition that someone else saved during this edit. @type {Details | undefined} */
let newer;
/** Counts how often the editor was opened or closed, so that late responses are ignored. */
let turn = 0;

/** The key under which this tab stores the unsaved text, so that the text survives a reload. */
const draftKey = () => `disruptor-draft/${name}`;

const pipelineLink = (pipeline = name) => (pipeline ? `#/pipelines/${encodeURIComponent(pipeline)}` : "#/");

function storeDraft() {
  if (input.value === original.text) {
    sessionStorage.removeItem(draftKey());
  } else {
    sessionStorage.setItem(draftKey(), JSON.stringify({ original, text: input.value }));
  }
}

/**
 * Numbers the lines, and marks the lines that have an error.
 * @param {Problem[]} problems
 */
function showLines(problems = []) {
  const lines = input.value.split("\n").map((_, index) => {
    const isWrong = problems.some(({ line }) => line === index + 1);
    return make("div", isWrong ? { class: "wrong" } : {}, String(index + 1));
  });
  gutter.replaceChildren(...lines);
  input.rows = Math.max(12, lines.length + 1);
}

/**
 * Moves the caret to an error.
 * @param {Problem} problem
 */
function goTo({ line = 1, column = 1 }) {
  const lines = input.value.split("\n");
  // The server counts code points, and the browser counts UTF-16 units.
  const before = [...lines.slice(0, line - 1), [...(lines[line - 1] ?? "")].slice(0, column - 1).join("")];
  const offset = before.join("\n").length;
  input.setSelectionRange(offset, offset);
  input.focus();
}

/** @param {Problem[]} problems */
function showProblems(problems) {
  const items = problems.map((problem) => {
    const { line, column = 1, pointer, text, help } = problem;
    const place = make("button", { type: "button" }, `Line ${line}, column ${column}`);
    place.addEventListener("click", () => goTo(problem));
    const hint = make("span", { class: "quiet" }, help ?? "");
    return make(
      "li",
      {},
      line ? place : (pointer ?? ""),
      " ",
      make("span", { class: "critical" }, text),
      " ",
      hint,
    );
  });
  problemList.replaceChildren(...items);
  showLines(problems);
}

/**
 * Returns the lines of `text` that `other` doesn't have, each with a sign in front.
 * @type {(sign: string, text: string, other: string) => string[]}
 */
function linesOnlyIn(sign, text, other) {
  const split = (/** @type {string} */ text) => text.split("\n").map((line) => line.replace(/,$/, ""));
  const rest = split(other);
  const isUnmatched = (/** @type {string} */ line) =>
    !rest.includes(line) || !rest.splice(rest.indexOf(line), 1);
  return split(text)
    .filter(isUnmatched)
    .map((line) => `${sign} ${line}`);
}

/** @param {Details} [details] */
function showConflict(details) {
  newer = details;
  conflict.hidden = !details;
  if (details) {
    const [old, now] = [original.text, details.text];
    const changes = [...linesOnlyIn("−", old, now), ...linesOnlyIn("+", now, old)];
    const unseen = "A secret was changed, or the pipeline was deleted and created again.";
    const text = old === now ? unseen : changes.join("\n") || now;
    setText(find("editor-changes", HTMLElement), text);
    conflict.scrollIntoView({ block: "nearest" });
  }
}

/**
 * @param {Original} from
 * @param {string} text
 */
function begin({ text: originalText, revision }, text = originalText) {
  original = { text: originalText, revision };
  input.value = text;
  form.hidden = false;
  showProblems([]);
  showConflict();
  storeDraft();
}

/**
 * @param {Original} current The definition to replace.
 * @param {boolean} isConfirmed Whether the user accepts what the edit destroys.
 */
async function submit(current, isConfirmed) {
  const [own, key] = [turn, draftKey()];
  const [method, path] = name
    ? ["PUT", `${address(name)}?revision=${current.revision}`]
    : ["POST", "/api/v1/disruptor"];
  const send = (query = "") =>
    request(path + query, { method, body: input.value, signal: AbortSignal.timeout(60_000) });
  showProblems([]);
  // Text that is typed during the request would be lost, or would shift the positions of the errors.
  input.readOnly = true;
  try {
    if (name && !isConfirmed) {
      await send("&dry_run=true");
    }
    const response = await send(isConfirmed ? "&force=true" : "");
    const { status } = await response.json();
    sessionStorage.removeItem(key);
    if (own === turn) {
      location.hash = name ? `${pipelineLink()}/definition` : pipelineLink(status.name);
    }
    return "";
  } catch (error) {
    if (own !== turn || !(error instanceof Refused)) {
      throw error;
    }
    const [first] = error.problems;
    if (error.status === 409 && first?.code === "force_needed") {
      confirmLosses(current, error.problems);
      return "";
    } else if (error.status === 412) {
      showConflict(await readDetails(name));
    } else if (error.status === 422 && first) {
      showProblems(error.problems);
      goTo(first);
    } else {
      throw error;
    }
    throw new Error("Nothing was saved.", { cause: error });
  } finally {
    input.readOnly = false;
  }
}

/** @type {(current: Original, isConfirmed?: boolean) => void} */
const run = (current, isConfirmed = false) => void act(save, status, () => submit(current, isConfirmed));

/** @type {(current: Original, losses: Problem[]) => void} */
function confirmLosses(current, losses) {
  // The dialog closes first, so that the editor can take the focus to show an error.
  const action = async () => void setTimeout(() => run(current, true));
  const text = ["With this change:", ...losses.map((loss) => loss.text)];
  ask({ title: `Change ${name}`, text, button: "Save", action });
}

async function open(pipeline = "") {
  const own = ++turn;
  name = pipeline;
  setText(find("editor-title", HTMLElement), name ? `Edit ${name}` : "New pipeline");
  setText(save, name ? "Save" : "Create the pipeline");
  find("editor-secrets", HTMLElement).hidden = !name;
  status.classList.remove("bad");
  setText(status, "");
  /** @type {{original: Original, text: string} | null} */
  const draft = JSON.parse(sessionStorage.getItem(draftKey()) ?? "null");
  if (draft) {
    begin(draft.original, draft.text);
    setText(status, "This is your unsaved edit. Cancel discards it.");
    return;
  }
  form.hidden = true;
  try {
    const loaded = name ? await readDetails(name) : TEMPLATE;
    if (own === turn) {
      begin(loaded);
    }
  } catch (error) {
    if (own === turn) {
      status.classList.add("bad");
      setText(status, error instanceof Error ? error.message : String(error));
    }
  }
}

/** @type {View} */
export const editor = {
  id: "editor",
  title: (name) => (name ? `Edit ${name}` : "New pipeline"),
  open: (name) => void open(name),
  close: () => void turn++,
  // A refresh never changes the text.
  update: () => {},
};

input.addEventListener("input", () => {
  // The user has seen the other change, and now merges it.
  original = newer ? { text: newer.text, revision: newer.revision } : original;
  showLines();
  storeDraft();
});
form.addEventListener("submit", (event) => {
  event.preventDefault();
  run(original);
});
find("editor-cancel", HTMLButtonElement).addEventListener("click", () => {
  sessionStorage.removeItem(draftKey());
  location.hash = pipelineLink();
});
find("editor-overwrite", HTMLButtonElement).addEventListener("click", () => newer && run(newer));
find("editor-reload", HTMLButtonElement).addEventListener("click", () => {
  begin(newer ?? original);
  setText(status, "");
  input.focus();
});
