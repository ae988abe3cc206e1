// The consumer groups of a pipeline: their progress, and creating, rewinding and deleting them.

import { address, send } from "./api.js";
import { ask } from "./dialog.js";
import { find, make, setText } from "./dom.js";
import { count, parseTime } from "./figures.js";

/** @import { Alert, GroupStatus, PipelineStatus } from "./api.js" */
/** @import { Rates } from "./figures.js" */

const body = find("group-rows", HTMLTableSectionElement);
const status = find("groups-status", HTMLElement);

/** @type {PipelineStatus | undefined} */
let pipeline;
/** The stages that a group can follow. @type {string[]} */
let stages = [];
/** The names of the pipeline and the groups for which the rows were created. */
let shown = "";

/**
 * Returns the name under which a group appears in alerts, dead letters and the history.
 * @param {{name: string}} group
 */
export const consumerName = ({ name }) => `group:${name}`;

/** @type {(pipeline: string, group: string) => string} */
const groupAddress = (pipeline, group) => `${address(pipeline)}/groups/${encodeURIComponent(group)}`;

/** @param {string} value */
const makeStart = (value) => make("input", { value, required: "", placeholder: "first, new, 41 or 02:13" });

/**
 * Converts the user's input to a start position for the API.
 * @param {HTMLInputElement} input
 */
function readStart(input) {
  const text = input.value.trim();
  if (text === "first" || text === "new") {
    return text;
  }
  const time = parseTime(text);
  if (!time && !/^\d{1,15}$/.test(text)) {
    throw new Error(`“${text}” is not a position: use first, new, a sequence, 02:13 or 2026-12-20 02:13`);
  }
  return time ?? Number(text);
}

/** @param {string} name */
function create(name) {
  const rule = { pattern: "[A-Za-z0-9_\\-]+", title: "ASCII letters, digits, - and _" };
  const group = make("input", { required: "", autocapitalize: "off", spellcheck: "false", ...rule });
  const start = makeStart("first");
  const unit = { pattern: "\\s*\\d.*[a-z]\\s*", title: "A number with a unit, such as 30 s or 5 min" };
  const wait = make("input", { value: "30 s", required: "", ...unit });
  const attempts = make("input", { value: "5", required: "", type: "number", min: "1" });
  const after = make("select", {}, make("option", { value: "" }, "as published"));
  after.append(...stages.map((stage) => make("option", { value: stage }, `after ${stage}`)));
  ask({
    title: `Create a group in ${name}`,
    text: ["Retention keeps every event that the group still needs."],
    fields: [
      ["Name", group],
      ["Start at", start],
      ["Acknowledge within", wait],
      ["Attempts", attempts],
      ["Deliver events", after],
    ],
    button: "Create",
    async action() {
      // The same request would replace the settings of an existing group.
      if (pipeline?.groups?.some(({ name }) => name === group.value)) {
        throw new Error(`There is already a group ${group.value}. Choose another name.`);
      }
      const settings = { start: readStart(start), ack_wait: wait.value, attempts: attempts.valueAsNumber };
      await send("PUT", groupAddress(name, group.value), { ...settings, after: after.value || undefined });
      setText(status, `Created ${group.value}.`);
    },
  });
}

/** @type {(name: string, group: string) => void} */
function rewind(name, group) {
  const start = makeStart("");
  ask({
    title: `Rewind ${group}`,
    text: [
      "Workers get every event from this position on, including events that they have acknowledged. " +
        "They don't get any earlier event that is still unacknowledged. Times are in UTC.",
    ],
    fields: [["Start at", start]],
    button: "Rewind",
    async action() {
      const response = await send("POST", `${groupAddress(name, group)}/rewind`, { start: readStart(start) });
      /** @type {GroupStatus} */
      const { position } = await response.json();
      setText(status, `${group} resumes at event ${position}.`);
    },
  });
}

/** @type {(name: string, group: string) => void} */
function remove(name, group) {
  ask({
    title: `Delete ${group}`,
    text: ["The group loses its position, and its workers get errors. The pipeline keeps its events."],
    button: "Delete",
    async action() {
      await send("DELETE", groupAddress(name, group));
      setText(status, `Deleted ${group}.`);
    },
  });
}

/** @type {(name: string, group: string) => HTMLTableRowElement} */
function makeRow(name, group) {
  const buttons = Object.entries({ Rewind: rewind, Delete: remove }).map(([label, action]) => {
    const button = make("button", { type: "button", "aria-label": `${label} ${group}` }, `${label}…`);
    button.addEventListener("click", () => action(name, group));
    return button;
  });
  return make(
    "tr",
    {},
    make("th", { scope: "row" }, group),
    ...Array.from({ length: 6 }, () => make("td", { class: "number" })),
    make("td", { class: "quiet" }),
    make("td", { class: "actions needs-admin" }, ...buttons),
  );
}

/**
 * Sets the stages that a new group can follow.
 * @param {string[]} names
 */
export function setGroupStages(names) {
  stages = names;
}

/**
 * @param {PipelineStatus} next
 * @param {Alert[]} alerts
 * @param {Rates} rates
 */
export function updateGroups(next, alerts, rates) {
  if (next.name !== pipeline?.name) {
    setText(status, "");
  }
  pipeline = next;
  const { name, groups = [] } = next;
  const names = JSON.stringify([name, ...groups.map(({ name }) => name)]);
  if (names !== shown) {
    shown = names;
    body.replaceChildren(...groups.map((group) => makeRow(name, group.name)));
  }
  find("groups", HTMLElement).hidden = groups.length === 0;
  find("no-groups", HTMLElement).hidden = groups.length > 0;
  groups.forEach((group, index) => {
    const [, ...cells] = body.children[index]?.children ?? [];
    const { lag, pending, redeliveries, dead, waiting_workers, ack_wait, attempts, after } = group;
    const rate = rates.get(`${name}/${consumerName(group)}`);
    const texts = [rate, lag, pending, redeliveries, dead, waiting_workers].map(count);
    texts.push(`${attempts} × ${ack_wait}${after ? `, after ${after}` : ""}`);
    texts.forEach((text, cell) => setText(/** @type {Element} */ (cells[cell]), text));
    const hasAlert = alerts.some(
      ({ stage, kind }) => stage === consumerName(group) && kind !== "dead_letters",
    );
    cells[1]?.classList.toggle("critical", hasAlert && lag > 0);
    cells[4]?.classList.toggle("warning", dead > 0);
  });
}

find("group-create", HTMLButtonElement).addEventListener("click", () => pipeline && create(pipeline.name));
