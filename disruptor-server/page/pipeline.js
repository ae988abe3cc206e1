// One pipeline: its stages with their metrics, and all that belongs to it.

import { label } from "./alerts.js";
import { address, readTopology, request } from "./api.js";
import { JOURNAL, openCharts, selectStage } from "./charts.js";
import { linkTo } from "./cluster.js";
import { updateDefinition } from "./definition.js";
import { act, find, make, setText } from "./dom.js";
import { closeEvents, openEvents, setStages } from "./events.js";
import { count, duration } from "./figures.js";
import { drawGraph } from "./graph.js";
import { consumerName, setGroupStages, updateGroups } from "./groups.js";
import { openLetters, updateLetters } from "./letters.js";
import { openPublish } from "./publish.js";
import { updateService } from "./service.js";

/** @import { Alert, Copy, InputStatus, PipelineStatus, Topology } from "./api.js" */
/** @import { State, View } from "./main.js" */

const graph = find("graph", HTMLElement);
const rows = find("stage-rows", HTMLTableSectionElement);
const state = find("state", HTMLElement);
const toggle = find("toggle", HTMLButtonElement);
const links = document.querySelectorAll("#parts a");
const isNarrow = matchMedia("(max-width: 40rem)");

/** What a stage's box says about its alert. @type {Record<string, string>} */
const MARKS = {
  service_failed: "failed",
  diverged: "diverged",
  halted: "halted",
  stuck: "stuck",
  no_progress: "no progress",
  backlog: "behind",
  failing: "failing",
  slow: "slow",
  stopped: "stopped",
  dead_letters: "events failed",
};

/** The label for publishing where `journal` may be a stage: in a service, or in the embedding program. */
const PUBLISHED = "(published)";

/** The kinds of the stages that a service declares. */
const DECLARED = ["plain", "state", "effect", "replicate"];

let name = "";
/** The label under which publishing appears among the stages. */
let entry = JOURNAL;
/** Whether the server runs the pipeline, and so has its events. */
let isServed = true;
/** Where reading events starts, until the pipeline is known to have any. @type {string | undefined} */
let unread;
/** The stage that the charts have in front, or nothing before the first metrics. */
let selected = "";
/** The names of all stages apart from publishing, when they are known. @type {string[] | undefined} */
let stages;
/** The names of the groups in the history. @type {string[]} */
let groups = [];
/** @type {Topology | undefined} */
let topology;
/** The revision of the definition for which `topology` was read. */
let revision = "";
/** @type {ReturnType<typeof drawGraph> | undefined} */
let drawing;
/** Fills in the latest metrics. */
let showAgain = () => {};

function redraw() {
  drawing = topology && drawGraph(topology, isNarrow.matches, select);
  graph.replaceChildren(...(drawing ? [drawing.svg] : []));
  showAgain();
}

/** @param {string} stage */
function select(stage) {
  selected = stage;
  selectStage(stage, [entry, ...(stages ?? []), ...groups]);
  showAgain();
}

/** @param {string} pipeline */
async function loadTopology(pipeline) {
  try {
    const loaded = await readTopology(pipeline);
    if (pipeline === name && !topology) {
      topology = loaded;
      // Readers can't follow the declared stages of a service.
      const readable = loaded.stages.filter(({ name, kind }) => name !== JOURNAL && !DECLARED.includes(kind));
      setStages(readable.map((stage) => stage.name));
      setGroupStages(readable.map((stage) => stage.name));
      redraw();
    }
  } catch {
    // The refresh reports why the server doesn't answer, and asks again.
  }
}

/**
 * Returns the topology of a pipeline of the embedding program.
 * @param {PipelineStatus} pipeline
 * @returns {Topology}
 */
function topologyOf({ stages }) {
  const all = stages.map(({ name, kind, after = [PUBLISHED] }) => ({ name, kind, after }));
  return {
    flow: all.map(({ name, after }) => `${name} after ${after.join(" and ")}`).join("; "),
    stages: [{ name: PUBLISHED, kind: PUBLISHED, after: [] }, ...all],
  };
}

/**
 * Shows a pipeline, and what the address names in it, such as `events/41`.
 * @param {string} [pipeline]
 * @param {string} [part]
 * @param {string} [from]
 */
function open(pipeline = "", part = "", from = "") {
  if (pipeline !== name) {
    [name, selected, stages, topology, showAgain] = [pipeline, "", undefined, undefined, () => {}];
    redraw();
    rows.replaceChildren();
    setText(find("name", HTMLElement), pipeline);
    setText(state, "");
    setText(find("toggle-status", HTMLElement), "");
    setText(find("figures", HTMLElement), "");
    setGroupStages([]);
    find("edit", HTMLAnchorElement).href = `#/edit/${encodeURIComponent(pipeline)}`;
    openCharts(pipeline);
    closeEvents();
    unread = from;
  } else if (part === "events" && from && isServed) {
    // A link to an event must show that event, whatever key the user has entered.
    find("events-key", HTMLInputElement).value = "";
    openEvents(pipeline, from);
  }
  for (const link of links) {
    link.setAttribute(
      "href",
      `#/pipelines/${encodeURIComponent(pipeline)}/${link.getAttribute("data-part")}`,
    );
  }
  show(part);
}

/**
 * Scrolls to a part of the page, or to its beginning.
 * @param {string} part
 */
function show(part) {
  const heading = document.getElementById(`${part}-title`);
  if (part && heading) {
    heading.scrollIntoView();
    heading.focus({ preventScroll: true });
  } else {
    scrollTo(0, 0);
  }
}

/** Stops reading from the pipeline. */
function close() {
  name = "";
  openCharts("");
  closeEvents();
}

/**
 * Returns the stage or group that most needs attention.
 * @param {PipelineStatus} pipeline
 * @param {Alert[]} alerts
 */
function findWorst({ stages, groups = [] }, alerts) {
  const all = [...stages, ...groups.map((group) => ({ name: consumerName(group), waiting: group.waiting }))];
  const worst = alerts.find(({ stage }) => all.some(({ name }) => name === stage))?.stage;
  return worst ?? all.sort((a, b) => b.waiting - a.waiting)[0]?.name;
}

/**
 * Says that another server leads the pipeline: its stages run there.
 * @param {Copy | undefined} copy
 * @param {boolean | undefined} isElsewhere
 */
function showCopy(copy, isElsewhere) {
  const notice = find("copy", HTMLElement);
  notice.hidden = !copy;
  const leader = copy?.leader ?? "";
  const shown = `${copy?.name}/${leader}/${isElsewhere}`;
  if (copy && notice.dataset.shown !== shown) {
    notice.dataset.shown = shown;
    const link = leader ? linkTo(leader, copy.url, copy.name) : "No server";
    notice.replaceChildren(
      isElsewhere ? "Only other servers have replicas. " : "This is a standby replica. ",
      link,
      ` leads the pipeline: see its ${isElsewhere ? "alerts" : "stages and groups"} there.`,
    );
  }
}

/** @param {State} now */
function update({ pipelines, alerts, rates, cluster }) {
  const pipeline = pipelines.find((pipeline) => pipeline.name === name);
  const own = alerts.filter((alert) => alert.pipeline === name);
  const isThere = pipeline !== undefined && (pipeline.state !== "unavailable" || pipeline.stages.length > 0);
  find("pipeline-parts", HTMLElement).hidden = !isThere && own.length === 0;
  const [worst] = own;
  const copy = cluster?.pipelines.find((copy) => copy.name === name && copy.role === "standby");
  showCopy(copy, pipeline?.isElsewhere);
  const phase = pipeline?.service?.phase ?? pipeline?.state;
  const usual = copy && !pipeline?.isElsewhere ? "standby" : (phase ?? "There is no such pipeline.");
  setText(state, worst ? label(worst) : usual);
  state.className = `state ${worst?.level ?? (pipeline ? "well" : "critical")}`;
  if (!pipeline) {
    toggle.hidden = true;
    find("edit", HTMLElement).hidden = true;
    return;
  }
  isServed = !pipeline.source;
  for (const part of document.querySelectorAll("#pipeline .served")) {
    // Only the service writes to its log and its outputs, and its log has no dead letters.
    const isOwned = Boolean(pipeline.service || pipeline.outputs_of) && part.matches(".publishes");
    const isUnused = Boolean(pipeline.service) && part.matches(".letters");
    part.toggleAttribute("hidden", !isServed || isOwned || isUnused);
  }
  updateService(pipeline, cluster);
  entry = isServed && !pipeline.service ? JOURNAL : PUBLISHED;
  if (isServed && unread !== undefined) {
    openLetters(name);
    openPublish(name);
    openEvents(name, unread);
    unread = undefined;
  }
  const names = pipeline.stages.map((stage) => stage.name);
  if (stages && names.join() !== stages.join()) {
    // The pipeline has another definition.
    topology = undefined;
    rows.replaceChildren();
  }
  const choices = [stages, groups].join();
  [stages, groups] = [names, pipeline.groups?.map(consumerName) ?? []];
  if (!topology && isServed) {
    void loadTopology(pipeline.name);
  } else if (!topology) {
    topology = topologyOf(pipeline);
    redraw();
  }
  if (selected !== entry && ![...stages, ...groups].includes(selected)) {
    select(findWorst(pipeline, own) ?? entry);
  } else if (choices !== [stages, groups].join()) {
    select(selected);
  }
  const canStop = isServed && !pipeline.service;
  toggle.hidden = !canStop || pipeline.stages.length === 0 || pipeline.state === "unavailable";
  setText(toggle, pipeline.state === "stopped" ? "Start the stages" : "Stop the stages");
  showAgain = () => showFigures(pipeline, own, rates);
  showAgain();
  const letters = own.find(({ kind }) => kind === "dead_letters");
  if (isServed) {
    const failures = [
      ...pipeline.stages.map(({ failed }) => failed),
      pipeline.groups?.map(({ dead }) => dead),
    ];
    updateLetters(letters?.events ?? 0, failures.join());
    updateGroups(pipeline, own, rates);
    void updateDefinition(pipeline).then((latest) => {
      if (latest && latest !== revision) {
        [revision, topology] = [latest, undefined];
        void loadTopology(name);
      }
    });
  }
}

/**
 * @param {PipelineStatus} pipeline
 * @param {Alert[]} alerts
 * @param {State["rates"]} rates
 */
function showFigures(pipeline, alerts, rates) {
  const rate = rates.get(pipeline.name);
  setText(find("figures", HTMLElement), `${count(rate)} events/s, ${count(pipeline.events)} events`);
  showInputs(pipeline.inputs ?? []);
  drawing?.update(entry, { rate, problem: "", level: "", isSelected: selected === entry });
  find("stages", HTMLTableElement).hidden = pipeline.stages.length === 0;

  pipeline.stages.forEach((stage, index) => {
    const speed = rates.get(`${pipeline.name}/${stage.name}`);
    const alert = alerts.find((alert) => alert.stage === stage.name);
    // The latency is at least the time spent on the current event.
    const late = alert?.event === undefined ? stage.latency : (Date.now() - Date.parse(alert.since)) / 1000;
    drawing?.update(stage.name, {
      rate: speed,
      waiting: stage.waiting,
      latency: late,
      problem: alert ? (MARKS[alert.kind] ?? "") : "",
      level: alert?.level ?? "",
      isSelected: selected === stage.name,
    });
    const row = rows.children[index] ?? rows.appendChild(makeRow(stage.name));
    // Only the server's own stages store their counts. The others count from their start.
    const { passed, filtered, rejected, dead } =
      isServed && !pipeline.service
        ? stage.counts
        : { passed: stage.handled, filtered: stage.withheld, rejected: 0, dead: stage.failed };
    const texts = [
      count(speed),
      count(stage.waiting),
      duration(late),
      duration(stage.handler_time),
      count(passed),
      count(filtered + rejected),
      count(dead),
      stage.last_error ?? "",
    ];
    texts.forEach((text, cell) => setText(/** @type {Element} */ (row.children[cell + 1]), text));
    row.children[2]?.classList.toggle("critical", alert !== undefined && stage.waiting > 0);
    row.children[4]?.toggleAttribute("hidden", !pipeline.service);
    row.children[7]?.classList.toggle("warning", dead > 0);
  });
}

/** @param {InputStatus[]} inputs */
function showInputs(inputs) {
  const list = find("inputs", HTMLUListElement);
  if (inputs.length !== list.children.length) {
    list.replaceChildren(...inputs.map(() => make("li")));
  }
  inputs.forEach(({ name, kind, state, events, address, last_error }, index) => {
    const place = address ? ` on ${address}` : "";
    const error = last_error ? `, last error: ${last_error}` : "";
    const text = `Input ${name} (${kind}${place}): ${count(events)} events, ${state}${error}`;
    setText(/** @type {Element} */ (list.children[index]), text);
  });
}

/** @param {string} stage */
function makeRow(stage) {
  const cells = [...Array(7).fill("number"), "text"];
  return make(
    "tr",
    {},
    make("th", { scope: "row" }, stage),
    ...cells.map((kind) => make("td", { class: kind })),
  );
}

/** @type {View} */
export const pipeline = { id: "pipeline", title: (name) => name ?? "", open, close, update };

for (const link of links) {
  // The address may name this part already, and then doesn't change.
  link.addEventListener("click", () => show(link.getAttribute("data-part") ?? ""));
}
const choice = find("charts-stage", HTMLSelectElement);
choice.addEventListener("change", () => select(choice.value));
isNarrow.addEventListener("change", redraw);
toggle.addEventListener("click", () => {
  const action = toggle.textContent?.startsWith("Start") ? "start" : "stop";
  void act(toggle, find("toggle-status", HTMLElement), async () => {
    await request(`${address(name)}/${action}`, { method: "POST" });
    return action === "start" ? "They are running." : "They have stopped. New events queue up.";
  });
});
