// The page's views, and their refresh.

import { updateAlerts } from "./alerts.js";
import { Refused, hasToken, keepToken, readCluster, readElsewhere, readOverview } from "./api.js";
import { cluster } from "./cluster.js";
import { find, setText } from "./dom.js";
import { editor } from "./editor.js";
import { Rates, moment } from "./figures.js";
import { consumerName } from "./groups.js";
import { overview } from "./overview.js";
import { pipeline } from "./pipeline.js";

/** @import { Cluster, Overview } from "./api.js" */
/**
 * The server's latest response.
 * @typedef {Overview & {rates: Rates, cluster: Cluster | undefined}} State
 *
 * A part of the page with its own URL.
 * @typedef {object} View
 * @property {string} id Its element in index.html.
 * @property {(...names: string[]) => string} title
 * @property {(...names: string[]) => void} open Takes the rest of the address.
 * @property {() => void} close
 * @property {(state: State) => void} update
 */

/** The views by the first part of the address: `#/` shows the first, `#/pipelines/orders` the second. */
const VIEWS = new Map([
  ["", overview],
  ["pipelines", pipeline],
  ["edit", editor],
  ["cluster", cluster],
]);

/** The polling interval, in milliseconds. */
const PAUSE = 2000;
/** The polling interval while the page is hidden. */
const LONG_PAUSE = 10_000;

const rates = new Rates();
const offline = find("offline", HTMLElement);
const login = find("login", HTMLFormElement);
const token = find("token", HTMLInputElement);
const forget = find("forget", HTMLButtonElement);
const updated = find("updated", HTMLElement);

let view = overview;
/** @type {string[]} */
let names = [];
/** @type {State | undefined} */
let state;
/** When the server answered last. */
let answered = Date.now();
/** @type {number | undefined} */
let timer;

function show() {
  if (state) {
    updateAlerts(state, view === pipeline || view === editor ? (names[0] ?? "") : "");
    view.update(state);
  }
  const title = [view.title(...names), "disruptor"].filter((part) => part).join(" – ");
  const alerts = state?.alerts.length ?? 0;
  document.title = alerts > 0 ? `(${alerts}) ${title}` : title;
}

async function refresh() {
  clearTimeout(timer);
  try {
    const [latest, cluster] = await Promise.all([readOverview(), readCluster()]);
    latest.pipelines.push(...(await readElsewhere(latest, cluster)));
    // A pipeline that can't be opened reports no events, so all of them would seem new once it is.
    const open = latest.pipelines.filter(({ state, events }) => state !== "unavailable" || events > 0);
    for (const { name, events, stages, groups = [] } of open) {
      rates.next(name, events);
      for (const stage of stages) {
        rates.next(`${name}/${stage.name}`, stage.position);
      }
      for (const group of groups) {
        rates.next(`${name}/${consumerName(group)}`, group.acknowledged);
      }
    }
    state = { ...latest, rates, cluster };
    // The style sheet hides the controls that the role doesn't allow.
    document.body.dataset.role = latest.role ?? "";
    setText(find("role", HTMLElement), latest.role ? `Role: ${latest.role}` : "");
    show();
    answered = Date.now();
    offline.hidden = true;
    login.hidden = true;
    forget.hidden = !hasToken();
    find("cluster-link", HTMLElement).hidden = !cluster;
    document.body.classList.remove("old");
    setText(updated, `${new Date().toISOString().slice(11, 19)} UTC`);
  } catch (error) {
    const reason = error instanceof Error ? error.message : String(error);
    const isRefused = error instanceof Refused;
    offline.hidden = isRefused && error.status === 401;
    document.body.classList.toggle("old", !isRefused);
    const help = "Check that it is running: systemctl status disruptor. The page keeps retrying.";
    const silent = state
      ? `The server hasn't answered since ${moment(answered)}. The data is from then.`
      : "The server doesn't answer.";
    setText(offline, isRefused ? reason : `${silent} ${help}`);
  }
  clearTimeout(timer);
  timer = setTimeout(refresh, document.hidden ? LONG_PAUSE : PAUSE);
}

/** Shows what the address names. */
function route() {
  try {
    [, ...names] = location.hash.split("/").map(decodeURIComponent);
  } catch {
    names = [];
  }
  const next = VIEWS.get(names.shift() ?? "") ?? overview;
  if (next !== view) {
    view.close();
    scrollTo(0, 0);
  }
  view = next;
  for (const { id } of VIEWS.values()) {
    find(id, HTMLElement).hidden = id !== view.id;
  }
  view.open(...names);
  show();
  void refresh();
}

addEventListener("hashchange", route);
document.addEventListener("visibilitychange", () => document.hidden || void refresh());
addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof Element && event.target.matches("input, textarea, select");
  const field = document.querySelector("main:not([hidden]) input[type=search]");
  if (event.key === "/" && !isTyping && field instanceof HTMLInputElement) {
    event.preventDefault();
    field.focus();
  }
});
// The first click's request can finish before the second click arrives, which would then send it again.
addEventListener(
  "click",
  (event) => {
    if (event.detail > 1 && event.target instanceof HTMLButtonElement) {
      event.preventDefault();
      event.stopPropagation();
    }
  },
  { capture: true },
);
addEventListener("token-needed", (event) => {
  if (login.hidden) {
    login.hidden = false;
    token.focus();
  }
  setText(find("login-reason", HTMLElement), event instanceof CustomEvent ? String(event.detail) : "");
});
login.addEventListener("submit", (event) => {
  event.preventDefault();
  if (!/^[ -~]+$/.test(token.value.trim())) {
    setText(find("login-reason", HTMLElement), "A token has only ASCII characters. Paste it without quotes.");
    return;
  }
  keepToken(token.value.trim());
  token.value = "";
  // What the view reads has failed without the token.
  view.close();
  route();
});
forget.addEventListener("click", () => {
  keepToken(null);
  location.reload();
});
route();
