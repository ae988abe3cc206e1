// The last five minutes, hour or day of a pipeline: charts, and the same as a table.

import { readPipelineHistory } from "./api.js";
import { makeChart } from "./chart.js";
import { find, make, setText } from "./dom.js";
import { count, duration, moment } from "./figures.js";

/** @import { PipelineHistory, StageHistory, Values } from "./api.js" */

/** The time between two reads, in milliseconds: the server adds points at the same rate. */
const PAUSE = 10_000;
/** The number of rows of the table. */
const ROWS = 12;

/** The label under which publishing appears among the stages. */
export const JOURNAL = "journal";

const status = find("charts-status", HTMLElement);
const table = find("charts-table", HTMLDetailsElement);
const rows = find("charts-rows", HTMLTableSectionElement);
const choice = find("charts-stage", HTMLSelectElement);

/** @typedef {Exclude<keyof StageHistory, "name">} Figure */
/** @type {{figure: Figure, chart: ReturnType<typeof makeChart>}[]} */
const charts = [
  { figure: "handled", chart: makeChart("Events/s") },
  { figure: "backlog", chart: makeChart("Waiting events") },
  { figure: "latency_p99", chart: makeChart("Latency of 99 %", duration) },
  { figure: "failed", chart: makeChart("Failed events") },
];
find("charts", HTMLElement).append(...charts.map(({ chart }) => chart.element));

let name = "";
let publishing = JOURNAL;
let selected = JOURNAL;
let span = "five_minutes";
/** @type {PipelineHistory | undefined} */
let history;
/** @type {number | undefined} */
let timer;

function show() {
  if (!history) {
    return;
  }
  const { start, step, published, stages } = history;
  const rates = selected === publishing ? published : stages.find(({ name }) => name === selected)?.handled;
  const hasData = rates?.some((rate) => rate !== null);
  setText(status, hasData ? "" : "No data yet. The server records a point every 10 s.");
  for (const { figure, chart } of charts) {
    /** @type {Record<string, Values>} */
    const lines = figure === "handled" ? { [publishing]: published } : {};
    for (const stage of stages) {
      lines[stage.name] = stage[figure];
    }
    // Publishing has only a rate, and groups have no latency.
    chart.element.hidden = !lines[selected] || (figure === "latency_p99" && selected.startsWith("group:"));
    chart.update({ start, step, lines, selected });
  }
}

async function showTable() {
  if (!table.open) {
    return;
  }
  const { start, step, published, stages } = await readPipelineHistory(name, span, ROWS);
  const stage = stages.find((stage) => stage.name === selected);
  const lines = published.map((rate, index) => {
    const time = moment(Date.parse(start) + index * step * 1000, step < 60);
    const texts = stage
      ? [
          count(stage.handled[index]),
          count(stage.backlog[index]),
          duration(stage.latency_p50[index]),
          duration(stage.latency_p99[index]),
          count(stage.failed[index]),
        ]
      : [count(rate), "–", "–", "–", "–"];
    return make(
      "tr",
      {},
      make("th", { scope: "row" }, `from ${time}`),
      ...texts.map((text) => make("td", { class: "number" }, text)),
    );
  });
  // The newest matter most.
  rows.replaceChildren(...lines.reverse());
}

async function refresh() {
  clearTimeout(timer);
  const [pipeline, wanted] = [name, span];
  try {
    const read = await readPipelineHistory(pipeline, wanted);
    if (pipeline === name && wanted === span) {
      history = read;
      show();
      await showTable();
    }
  } catch (error) {
    setText(status, error instanceof Error ? error.message : String(error));
  }
  clearTimeout(timer);
  if (name) {
    timer = setTimeout(refresh, PAUSE);
  }
}

/**
 * Shows the history of a pipeline, or stops reading it.
 * @param {string} pipeline
 */
export function openCharts(pipeline) {
  [name, selected, history] = [pipeline, JOURNAL, undefined];
  clearTimeout(timer);
  if (pipeline) {
    void refresh();
  }
}

/**
 * Puts a stage in front of the others.
 * @param {string} stage
 * @param {string[]} stages The first stands for publishing.
 */
export function selectStage(stage, stages) {
  [selected, publishing = JOURNAL] = [stage, stages[0]];
  choice.replaceChildren(...stages.map((name) => make("option", { value: name }, name)));
  choice.value = stage;
  show();
  void showTable().catch(() => {});
}

table.addEventListener("toggle", () => void showTable().catch(() => {}));
for (const button of document.querySelectorAll("#charts-span input")) {
  button.addEventListener("change", () => {
    span = /** @type {HTMLInputElement} */ (button).value;
    void refresh();
  });
}
