// The servers of a cluster, and who leads which pipeline.

import { request } from "./api.js";
import { act, find, make, setText } from "./dom.js";
import { count, duration, moment } from "./figures.js";

/** @import { Cluster, Copy, Member } from "./api.js" */
/** @import { View } from "./main.js" */

const members = find("members", HTMLTableSectionElement);
const copies = find("copies", HTMLTableSectionElement);
const status = find("copies-status", HTMLElement);

/**
 * Returns a link to the dashboard of another server, or its name if it has no address.
 * @param {string} name
 * @param {string | null | undefined} url
 * @param {string} [pipeline]
 */
export function linkTo(name, url, pipeline) {
  const view = pipeline === undefined ? "" : `#/pipelines/${encodeURIComponent(pipeline)}`;
  return url && /^https?:\/\//.test(url) ? make("a", { href: `${url}/${view}` }, name) : name;
}

/**
 * Whether a server copies everything from the other site, and never leads.
 * @param {string} node
 * @param {Cluster | undefined} cluster
 */
export function isRemote(node, cluster) {
  return cluster?.members.some(({ name, remote_standby }) => name === node && remote_standby);
}

/** @param {Member} member */
function memberRow({ name, url, state, since, leads, copies, lag, version, remote_standby }) {
  const level = { alive: "well", suspected: "warning", down: "critical", left: "warning" }[state];
  return make(
    "tr",
    {},
    make("th", { scope: "row" }, linkTo(name, url), remote_standby ? " (remote standby)" : ""),
    make("td", { class: `state ${level}` }, `${state} for ${duration(Math.max(1, since))}`),
    make("td", { class: "number", title: leads.join(", ") }, String(leads.length)),
    make("td", { class: "number" }, String(copies)),
    make("td", { class: "number" }, state === "alive" ? count(lag) : "unknown"),
    make("td", {}, version),
  );
}

/**
 * @param {Copy["copies"][number]} replica
 * @param {Cluster} cluster
 */
function describeReplica({ node, lag, state = "alive" }, cluster) {
  const name = isRemote(node, cluster) ? `remote standby ${node}` : node;
  // A server reports its own lag.
  if (state !== "alive") {
    return `${name} (${state})`;
  }
  return lag > 0 ? `${name} (${count(lag)} events behind)` : name;
}

/**
 * @param {Copy} copy
 * @param {Cluster} cluster
 */
function copyRow({ name, leader, url, role, copies, voters, problem, warning }, cluster) {
  const others = copies.filter((copy) => copy.role === "standby");
  const lead = make("button", { type: "button", class: "needs-admin" }, "Make this server the leader");
  const hasReplica = copies.some(({ node }) => node === cluster.node);
  lead.hidden = role === "leader" || !hasReplica || Boolean(isRemote(cluster.node, cluster));
  lead.addEventListener("click", () => {
    void act(lead, status, async () => {
      await request(`/api/v1/cluster/pipelines/${encodeURIComponent(name)}/promote`, { method: "POST" });
      return `This server took over ${name} at ${moment(Date.now())}.`;
    });
  });
  return make(
    "tr",
    {},
    make("th", { scope: "row" }, make("a", { href: `#/pipelines/${encodeURIComponent(name)}` }, name)),
    make("td", {}, leader ? linkTo(leader, url, name) : "no server"),
    make("td", { class: "text" }, others.map((it) => describeReplica(it, cluster)).join(", ")),
    make("td", { class: "text" }, voters.join(", ")),
    make("td", { class: `text ${problem ? "critical" : "warning"}` }, problem ?? warning ?? ""),
    make("td", {}, lead),
  );
}

/**
 * Replaces the rows of a table if they have changed. The focus stays in the row with the same name.
 * @param {HTMLTableSectionElement} table
 * @param {unknown} data What the rows show.
 * @param {() => HTMLElement[]} makeRows
 */
function replaceRows(table, data, makeRows) {
  const text = JSON.stringify(data);
  if (table.dataset.shown === text) {
    return;
  }
  table.dataset.shown = text;
  const nameOf = (/** @type {Element | null | undefined} */ row) => row?.querySelector("th")?.textContent;
  const focused = table.contains(document.activeElement) && nameOf(document.activeElement?.closest("tr"));
  const rows = makeRows();
  table.replaceChildren(...rows);
  const control = rows.find((row) => nameOf(row) === focused)?.querySelector("button:not([hidden]), a");
  if (control instanceof HTMLElement) {
    control.focus();
  }
}

/** @param {Cluster | undefined} cluster */
function update(cluster) {
  const node = cluster ? `as ${cluster.node} sees it` : "This server isn't part of a cluster.";
  setText(find("cluster-node", HTMLElement), node);
  if (cluster) {
    replaceRows(members, cluster.members, () => cluster.members.map(memberRow));
    replaceRows(copies, cluster.pipelines, () => cluster.pipelines.map((it) => copyRow(it, cluster)));
  }
}

/** @type {View} */
export const cluster = {
  id: "cluster",
  title: () => "Cluster",
  open: () => setText(status, ""),
  close: () => {},
  update: (state) => update(state.cluster),
};
