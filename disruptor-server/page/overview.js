// The table of all pipelines.

import { label } from "./alerts.js";
import { readHistory, request } from "./api.js";
import { makeSparkline } from "./chart.js";
import { act, find, make, setText } from "./dom.js";
import { count, size } from "./figures.js";

/** @import { Alert, Copy, Memory, Overview, PipelineStatus } from "./api.js" */
/** @import { State, View } from "./main.js" */
/** @typedef {{name: string, state: number, rate: number, waiting: number, disk: number}} Order */
/** @typedef {ReturnType<typeof makeSparkline>} Sparkline */

/** The time between two reads of the history, in milliseconds. */
const PAUSE = 10_000;

/** Labels for the sources of embedded pipelines. */
const SOURCES = { agents: "(agents)", monitor: "(disruptor!)" };

/** The class of a state, by its severity. */
const LEVELS = ["well", "warning", "critical"];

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

/**
 * @param {string} name
 * @param {boolean} [hasPartitions] Only its partitions have pages.
 */
function addRow(name, hasPartitions) {
  const source = make("span", { class: "quiet" });
  const link = hasPartitions ? name : make("a", { href: `#/pipelines/${encodeURIComponent(name)}` }, name);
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
  return { row, source, state, rate, waiting, stage, disk, published, backlog, order, group: name };
}

/** Sorts and filters the rows. */
function arrange() {
  const wanted = filter.value.trim().toLowerCase();
  const sorted = [...rows.values()].sort((one, other) => {
    // A service's partitions follow its row, wherever that goes.
    const [a, b] = [(rows.get(one.group) ?? one).order, (rows.get(other.group) ?? other).order];
    if (a === b) {
      return one.order.name.localeCompare(other.order.name, "en", { numeric: true });
    }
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
 * @param {Copy | undefined} copy
 */
function updateRow(pipeline, alerts, rate, copy) {
  const { name, source, service, state, stages, groups = [], disk_bytes, outputs_of, isElsewhere } = pipeline;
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
  const partition = service?.partition;
  const isStandby = copy?.role === "standby" && copy.leader && !isElsewhere;
  const phase = alert ? label(alert) : partition ? service.phase : isStandby ? "standby" : state;
  const namesLeader = partition || isElsewhere || (isStandby && !alert);
  setText(shown.state, copy && namesLeader ? `${phase}, led by ${copy.leader ?? "no server"}` : phase);
  // This server has no alerts for the others' pipelines.
  const isDown = isElsewhere && (state === "unavailable" || copy?.problem);
  const level = LEVELS.indexOf(alert?.level ?? (isDown ? "critical" : "well"));
  shown.state.className = `state ${LEVELS[level]}`;
  const kind = source ? ` ${SOURCES[source]}` : service && !partition ? " (service)" : "";
  setText(shown.source, isElsewhere ? `${kind} (on other servers)` : kind);
  // A status names no service while its replica is closed, so the row keeps its group.
  shown.group = partition?.service ?? shown.group;
  // The outputs follow their log.
  const log = rows.get(outputs_of ?? name);
  if (log && log.group !== log.order.name) {
    shown.group = log.group;
    shown.row.className = "part";
  }
  setText(shown.rate, count(rate));
  setText(shown.waiting, consumers.length > 0 ? count(worst.waiting) : "–");
  setText(shown.stage, worst.name && `for ${worst.name}`);
  setText(shown.disk, size(disk_bytes));
  shown.order = { name, state: level, rate: rate ?? 0, waiting: worst.waiting, disk: disk_bytes ?? 0 };
}

/**
 * Shows a service as the sum of its partitions, above them and their outputs.
 * @param {string} name
 * @param {number} partitions
 */
function updateWhole(name, partitions) {
  const shown = rows.get(name) ?? addRow(name, true);
  rows.set(name, shown);
  const order = { name, state: 0, rate: 0, waiting: 0, disk: 0 };
  for (const part of rows.values()) {
    if (part.group === name && part !== shown) {
      order.state = Math.max(order.state, part.order.state);
      order.waiting = Math.max(order.waiting, part.order.waiting);
      order.rate += part.order.rate;
      order.disk += part.order.disk;
    }
  }
  shown.order = order;
  setText(shown.source, " (service)");
  setText(shown.state, partitions === 1 ? "1 partition" : `${partitions} partitions`);
  shown.state.className = `state ${LEVELS[order.state]}`;
  setText(shown.rate, count(order.rate));
  setText(shown.waiting, count(order.waiting));
  setText(shown.disk, size(order.disk));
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
    updateDisk(disk, pipelines.filter(({ isElsewhere }) => !isElsewhere));
  }
  const names = new Set(pipelines.map(({ name }) => name));
  const partitions = pipelines.flatMap(({ service }) => service?.partition ?? []);
  const services = new Map(partitions.map(({ service, count }) => [service, count]));
  for (const [name, { row }] of rows) {
    if (!names.has(name) && !services.has(name)) {
      row.remove();
      rows.delete(name);
    }
  }
  hasNews ||= pipelines.some(({ name }) => !rows.has(name));
  for (const pipeline of pipelines) {
    const copy = cluster?.pipelines.find(({ name }) => name === pipeline.name);
    updateRow(pipeline, alerts, rates.get(pipeline.name), copy);
  }
  services.forEach((partitions, name) => updateWhole(name, partitions));
  const total = pipelines.reduce((sum, { name }) => sum + (rates.get(name) ?? 0), 0);
  const all = pipelines.length === 1 ? "1 pipeline" : `${pipelines.length} pipelines`;
  const isWell = alerts.length === 0 && rows.values().every(({ order }) => order.state === 0);
  const well = isWell ? ". All is well." : "";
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
