// The table of all pipelines.

import { label } from "./alerts.js";
import { readHistory, request } from "./api.js";
import { makeSparkline } from "./chart.js";
import { act, find, make, setText } from "./dom.js";
import { count, size } from "./figures.js";

/** @import { Alert, Memory, Overview, PipelineStatus } from "./api.js" */
/** @import { State, View } from "./main.js" */
/** @typedef {{name: string, state: number, rate: number, waiting: number, disk: number}} Order */
/** @typedef {ReturnType<typeof makeSparkline>} Sparkline */

/** The time between two reads of the history, in milliseconds. */
const PAUSE = 10_000;

/** Labels for the sources of embedded pipelines. */
const SOURCES = { agents: "(agents)", monitor: "(disruptor!)" };

const body = find("pipelines", HTMLTableSectionElement);
const filter = find("pipeline-filter", HTMLInputElement);
const buttons = [...document.querySelectorAll("th button")];

/** @type {Map<string, ReturnType<typeof addRow>>} */
const rows = new Map();
/** @type {keyof Order} */
let sortedBy = "state";
let isDescending = true;
let hasNews = true;
/** When the history was read last. */
let read = -Infinity;

/** @param {string} name */
function addRow(name) {
  const source = make("span", { class: "quiet" });
  const link = make("a", { href: `#/pipelines/${encodeURIComponent(name)}` }, name);
  const [published, backlog] = [makeSparkline(), makeSparkline()];
  const [state, rate, waiting, stage] = [
    make("td"),
    make("span"),
    make("span"),
    make("span", { class: "quiet" }),
  ];
  const disk = make("td", { class: "number wide" });
  const row = make(
    "tr",
    {},
    make("th", { scope: "row" }, link, source),
    state,
    make("td", { class: "number" }, published.svg, rate),
    make("td", { class: "number" }, backlog.svg, waiting),
    make("td", { class: "wide" }, stage),
    disk,
  );
  body.append(row);
  /** @type {Order} */
  const order = { name, state: 0, rate: 0, waiting: 0, disk: 0 };
  return { row, source, state, rate, waiting, stage, disk, published, backlog, order };
}

/** Sorts and filters the rows. */
function arrange() {
  const wanted = filter.value.trim().toLowerCase();
  const sorted = [...rows.values()].sort(({ order: a }, { order: b }) => {
    const [left, right] = [a[sortedBy], b[sortedBy]];
    const difference = left < right ? -1 : Number(left > right);
    return (isDescending ? -difference : difference) || a.name.localeCompare(b.name);
  });
  for (const { row, order } of sorted) {
    row.hidden = !order.name.toLowerCase().includes(wanted);
  }
  find("no-match", HTMLElement).hidden = sorted.length === 0 || sorted.some(({ row }) => !row.hidden);
  const isSorted = sorted.every(({ row }, index) => body.children[index] === row);
  // A row that moves would lose the focus, or slip away from under the pointer.
  if (!isSorted && (hasNews || !(body.contains(document.activeElement) || body.matches(":hover")))) {
    body.append(...sorted.map(({ row }) => row));
  }
  hasNews = false;
}

async function updateHistory() {
  if (performance.now() - read < PAUSE) {
    return;
  }
  read = performance.now();
  try {
    const { pipelines } = await readHistory();
    for (const { name, published, backlog } of pipelines) {
      rows.get(name)?.published.update(published);
      rows.get(name)?.backlog.update(backlog);
    }
  } catch {
    // The refresh says why the server doesn't answer.
  }
}

/**
 * @param {PipelineStatus} pipeline
 * @param {Alert[]} alerts
 * @param {number | undefined} rate
 * @param {string | undefined} leader Another server that leads the pipeline.
 */
function updateRow({ name, source, service, state, stages, groups = [], disk_bytes }, alerts, rate, leader) {
  const shown = rows.get(name) ?? addRow(name);
  rows.set(name, shown);
  const consumers = [
    ...stages,
    ...groups.map(({ name, waiting }) => ({ name: `group ${name}`, waiting })),
    ...(service?.channels ?? []).map((it) => ({ name: `channel ${it.target}`, waiting: it.backlog })),
  ];
  const worst = consumers.reduce((worst, stage) => (stage.waiting > worst.waiting ? stage : worst), {
    name: "",
    waiting: 0,
  });
  // The worst alert comes first.
  const alert = alerts.find((alert) => alert.pipeline === name);
  setText(shown.state, alert ? label(alert) : leader ? `standby, led by ${leader}` : state);
  shown.state.className = `state ${alert?.level ?? "well"}`;
  setText(shown.source, source ? ` ${SOURCES[source]}` : service ? " (service)" : "");
  setText(shown.rate, count(rate));
  setText(shown.waiting, consumers.length > 0 ? count(worst.waiting) : "–");
  setText(shown.stage, worst.name && `for ${worst.name}`);
  setText(shown.disk, size(disk_bytes));
  const severity = { critical: 2, warning: 1 };
  const level = alert ? severity[alert.level] : 0;
  shown.order = { name, state: level, rate: rate ?? 0, waiting: worst.waiting, disk: disk_bytes ?? 0 };
}

/** @param {Memory} memory */
function updateMemory({ limit, used, waiting, resident }) {
  const parts = Object.entries(used).sort(([, a], [, b]) => b - a);
  const total = parts.reduce((sum, [, bytes]) => sum + bytes, 0);
  find("memory-meter", HTMLMeterElement).value = total / limit;
  const queue = waiting > 0 ? `, ${count(waiting)} waiting for memory` : "";
  setText(find("memory-total", HTMLElement), `${size(total)} of ${size(limit)}${queue}`);
  const largest = parts.filter(([, bytes]) => bytes >= 2 ** 20).slice(0, 4);
  const details = largest.map(([name, bytes]) => `${name.replace("_", " ")} ${size(bytes)}`);
  const process = resident === undefined ? [] : [`whole process ${size(resident)}`];
  setText(find("memory-parts", HTMLElement), [...details, ...process].join(", "));
}

/**
 * @param {NonNullable<Overview["disk"]>} disk
 * @param {PipelineStatus[]} pipelines
 */
function updateDisk(disk, pipelines) {
  find("disk-meter", HTMLMeterElement).value = 1 - disk.free / Math.max(1, disk.size);
  setText(find("disk-total", HTMLElement), `${size(disk.free)} of ${size(disk.size)} free`);
  const used = pipelines.reduce((sum, { disk_bytes = 0 }) => sum + disk_bytes, 0);
  setText(find("disk-parts", HTMLElement), `pipelines ${size(used)}`);
}

/** @param {State} state */
function update({ pipelines, alerts, rates, cluster, memory, disk }) {
  find("memory", HTMLElement).hidden = !memory;
  find("disk", HTMLElement).hidden = !disk;
  if (memory) {
    updateMemory(memory);
  }
  if (disk) {
    updateDisk(disk, pipelines);
  }
  const names = new Set(pipelines.map(({ name }) => name));
  for (const [name, { row }] of rows) {
    if (!names.has(name)) {
      row.remove();
      rows.delete(name);
    }
  }
  hasNews ||= pipelines.some(({ name }) => !rows.has(name));
  const copies = cluster?.pipelines.filter(({ role }) => role === "standby") ?? [];
  for (const pipeline of pipelines) {
    const leader = copies.find(({ name }) => name === pipeline.name)?.leader;
    updateRow(pipeline, alerts, rates.get(pipeline.name), leader ?? undefined);
  }
  const total = pipelines.reduce((sum, { name }) => sum + (rates.get(name) ?? 0), 0);
  const all = pipelines.length === 1 ? "1 pipeline" : `${pipelines.length} pipelines`;
  const well = alerts.length === 0 ? ". All is well." : "";
  setText(
    find("summary", HTMLElement),
    pipelines.length > 0 ? `${all}, ${count(total)} events/s${well}` : "",
  );
  find("some-pipelines", HTMLElement).hidden = pipelines.length === 0;
  find("no-pipelines", HTMLElement).hidden = pipelines.length > 0;
  arrange();
  void updateHistory();
}

/** @type {View} */
export const overview = { id: "overview", title: () => "", open: () => {}, close: () => {}, update };

filter.addEventListener("input", arrange);
for (const button of buttons) {
  button.addEventListener("click", () => {
    const by = /** @type {keyof Order} */ (button.getAttribute("data-sort"));
    isDescending = by === sortedBy ? !isDescending : by !== "name";
    sortedBy = by;
    buttons.forEach((other) => other.parentElement?.removeAttribute("aria-sort"));
    button.parentElement?.setAttribute("aria-sort", isDescending ? "descending" : "ascending");
    hasNews = true;
    arrange();
  });
}

const create = find("no-pipelines", HTMLFormElement);
create.addEventListener("submit", (event) => {
  event.preventDefault();
  const button = /** @type {HTMLButtonElement} */ (create.querySelector("button"));
  void act(button, find("create-status", HTMLElement), async () => {
    const name = find("create-name", HTMLInputElement).value.trim();
    await request("/api/v1/disruptor", { method: "POST", body: JSON.stringify({ name }) });
    location.hash = `#/pipelines/${encodeURIComponent(name)}`;
    return "";
  });
});
