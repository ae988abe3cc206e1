// What is wrong, since when, and what to do about it. Every view shows this.

import { duration, moment } from "./figures.js";
import { find, make, setText } from "./dom.js";

/** @import { Alert, PipelineStatus } from "./api.js" */
/** @typedef {{item: HTMLElement, show: (alert: Alert) => void}} Row */

/** The number of alerts that the page shows unless the user expands the list. */
const MAX_ALERTS = 5;

const section = find("alerts", HTMLElement);
const title = find("alerts-title", HTMLElement);
const list = find("alerts-list", HTMLUListElement);
const more = find("alerts-more", HTMLButtonElement);
const news = find("news", HTMLElement);

/** @type {Map<string, Row>} */
const rows = new Map();
/** @type {Alert[]} */
let known = [];
/** The pipelines of the embedding program, whose events the server can't show. @type {string[]} */
let embedded = [];
let opened = "";
let showsAll = false;

/** @type {Record<string, string>} */
const LABELS = {
  unavailable: "takes no events",
  disk: "disk is nearly full",
  system_limit: "is near a limit of the OS",
  memory: "is short of memory",
  damaged: "has a damaged file",
  replicas_differ: "has replicas that differ",
  configuration: "conflicts with the configuration",
  halted: "has halted",
  stuck: "is stuck",
  no_progress: "makes no progress",
  backlog: "is behind",
  failing: "has failed often",
  slow: "is slow",
  input: "has a problem",
  stopped: "stages are stopped",
  replication: "replication has a problem",
  server_down: "servers are down",
  cluster: "cluster has a problem",
  dead_letters: "events failed",
  expired: "has missed events",
  service_failed: "has failed",
  diverged: "has diverged",
  snapshot: "has a problem with a snapshot",
  recovering: "is recovering",
};

/**
 * Says in a few words what is wrong.
 * @param {Alert} alert
 */
export function label(alert) {
  const isAgent = alert.kind === "stopped" && alert.stage;
  const what = isAgent ? "is stopped" : (LABELS[alert.kind] ?? alert.text);
  const separator = alert.kind === "dead_letters" ? ": " : " ";
  return alert.stage ? `${alert.stage}${separator}${what}` : what;
}

/**
 * Returns a key that identifies an alert. A pipeline or the cluster can have several warnings at a time.
 * @param {Alert} alert
 */
function key({ level, kind, pipeline, stage, text }) {
  const isOneOfSeveral = level === "warning" && (kind === "replication" || kind === "cluster");
  return `${kind}/${pipeline ?? ""}/${stage ?? ""}/${isOneOfSeveral ? text : ""}`;
}

/**
 * @param {Alert} alert
 * @returns {Row}
 */
function makeRow({ level, kind, pipeline = "" }) {
  const [text, help, since, next] = [make("span"), make("p", { class: "help" }), make("p"), make("a")];
  const address = `#/pipelines/${encodeURIComponent(pipeline)}`;
  since.className = "quiet";
  const subject = make("strong", {}, make("a", { href: address }, pipeline), ": ");
  const head = make("p", { class: "what" }, subject, text);
  const item = make("li", { class: level }, head, since, help);
  return {
    item,
    show(alert) {
      item.className = alert.level;
      item.dataset.kind = kind;
      // On the pipeline's own view, its name is in the heading.
      subject.hidden = pipeline === "" || pipeline === opened;
      setText(text, alert.text);
      setText(help, alert.help);
      const seconds = (Date.now() - Date.parse(alert.since)) / 1000;
      setText(since, `since ${moment(alert.since)} (${duration(Math.max(1, Math.round(seconds)))})`);
      const [target, words] =
        kind === "dead_letters"
          ? ["letters", "Show them"]
          : alert.event === undefined
            ? ["", ""]
            : [`events/${alert.event}`, `Show event ${alert.event}`];
      if (target && !embedded.includes(pipeline)) {
        next.setAttribute("href", `${address}/${target}`);
        setText(next, words);
        help.append(" ", next);
      }
    },
  };
}

function show() {
  const own = opened ? known.filter(({ pipeline }) => !pipeline || pipeline === opened) : known;
  const shown = showsAll || own.length <= MAX_ALERTS + 1 ? own : own.slice(0, MAX_ALERTS);
  section.hidden = own.length === 0 && known.length === 0;
  const others = known.length - own.length;
  title.hidden = own.length === 0;
  setText(title, `Needs attention: ${own.length}`);
  const left = own.length - shown.length;
  more.hidden = left === 0;
  setText(more, `Show ${left} more`);
  const elsewhere = find("alerts-elsewhere", HTMLElement);
  elsewhere.hidden = others === 0;
  setText(elsewhere, others === 1 ? "1 alert in another pipeline" : `${others} alerts in other pipelines`);

  const items = shown.map((alert) => {
    const row = rows.get(key(alert)) ?? makeRow(alert);
    rows.set(key(alert), row);
    row.show(alert);
    return row.item;
  });
  // Unchanged elements aren't moved, so that they keep the focus.
  if (items.some((item, index) => item !== list.children[index]) || items.length !== list.children.length) {
    list.replaceChildren(...items);
  }
}

/**
 * Shows the present alerts: all of them, or first those of one pipeline.
 * @param {{alerts: Alert[], pipelines: PipelineStatus[]}} state
 * @param {string} pipeline
 */
export function updateAlerts({ alerts, pipelines }, pipeline) {
  embedded = pipelines.filter(({ source }) => source).map(({ name }) => name);
  const before = new Set(known.map(key));
  const added = alerts.filter((alert) => !before.has(key(alert)));
  const now = new Set(alerts.map(key));
  rows.forEach((_, name) => now.has(name) || rows.delete(name));
  if (added.length > 0) {
    // Screen readers announce this once, rather than on every change of a number.
    news.textContent = added.map((alert) => `${alert.pipeline ?? "The server"}: ${label(alert)}`).join("; ");
  }
  [known, opened] = [alerts, pipeline];
  show();
}

more.addEventListener("click", () => {
  showsAll = true;
  show();
  list.focus();
});
