// The auction's page. Whatever users have typed gets into it as text only.

// This path fits both the repository and the backend's routes, because a URL ignores `..` at its root.
import { Connection } from "../../../clients/typescript/index.js";

/**
 * @typedef {{id: number, item: string, seconds: number, price: number, leader: string | null,
 *   is_sold: boolean, is_paid: boolean, millis_left: number | null}} Lot
 * @typedef {{kind: "changed"} | {kind: "outbid" | "won", item: string, amount: number}} Notice
 */

/** @import { State } from "../../../clients/typescript/index.js" */

const COUNTDOWN_INTERVAL_MILLIS = 200;

/** @type {(selector: string, parent?: ParentNode) => HTMLElement} */
const find = (selector, parent = document) => /** @type {HTMLElement} */ (parent.querySelector(selector));

/** @type {Connection<object, {Ok?: unknown, Err?: string}, Notice, {lots: {body: null, answer: Lot[]}}>} */
let auction;
/** The sequence of the lots on the page. */
let shown = -1;
/** When the lot of each countdown will be sold, by `performance.now()`. @type {Map<HTMLElement, number>} */
const deadlines = new Map();
/** The messages of this tab, which outlast a reload. @type {string[]} */
const notices = JSON.parse(sessionStorage.getItem("notices") ?? "[]");

/** @param {unknown} error */
function complain(error, place = find("#problem")) {
  place.textContent = error instanceof Error ? error.message : String(error);
}

/**
 * Runs an action for each submission, and shows its error beside the form's button.
 * @param {HTMLElement} form
 * @param {(fields: Record<string, FormDataEntryValue>) => Promise<void>} action
 */
function onSubmit(form, action) {
  // A double click submits once.
  find("button", form).addEventListener("click", (event) => event.detail > 1 && event.preventDefault());
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const place = find("output", form);
    const fields = Object.fromEntries(new FormData(/** @type {HTMLFormElement} */ (form)));
    place.textContent = "";
    action(fields).catch((error) => complain(error, place));
  });
}

/** @param {object} command */
async function call(command) {
  const { reply } = await auction.call(command);
  if (reply.Err) {
    throw new Error(reply.Err);
  }
}

async function refresh() {
  const { sequence, reply } = await auction.query("lots");
  // The answers to two queries can overtake each other.
  if (sequence < shown) {
    return;
  }
  shown = sequence;
  for (const lot of reply) {
    const row = find(`#lot-${lot.id}`) ?? addRow(lot.id);
    // The service names the leader only to the leader.
    const leads = lot.leader !== null;
    const open = `${lot.price} from ${leads ? "you" : "another bidder"}`;
    const sold = `sold ${leads ? "to you " : ""}for ${lot.price}, ${lot.is_paid ? "paid" : "not paid yet"}`;
    find("span", row).textContent = `${lot.item}: ${lot.is_sold ? sold : lot.price ? open : "no bid yet"}`;
    find("form", row).hidden = lot.is_sold;
    const timer = find("[role=timer]", row);
    timer.textContent = "";
    if (lot.millis_left === null) {
      deadlines.delete(timer);
    } else {
      deadlines.set(timer, performance.now() + lot.millis_left);
    }
  }
  countDown();
}

function countDown() {
  for (const [timer, deadline] of deadlines) {
    timer.textContent = `, sold in ${Math.max(0, Math.ceil((deadline - performance.now()) / 1000))} s`;
  }
}

/** @param {State} state */
function onState({ phase, server, error }) {
  const why = error ? `: ${error.detail}` : ".";
  find("#connection").textContent = phase === "connected" ? `Connected to ${server}.` : `Not connected${why}`;
  if (phase === "connected") {
    // A new session, as after the tab has slept, has missed the changes so far.
    complain("");
    refresh().catch(complain);
  }
}

/**
 * A row stays once it exists, so that a refresh doesn't erase a bid that is being typed.
 * @param {number} lot
 */
function addRow(lot) {
  const { content } = /** @type {HTMLTemplateElement} */ (find("#lot"));
  const row = find("li", document.importNode(content, true));
  row.id = `lot-${lot}`;
  onSubmit(find("form", row), ({ amount }) => call({ bid: { lot, amount: Number(amount) } }));
  find("#lots").prepend(row);
  return row;
}

/** @param {Notice} notice */
function onMessage(notice) {
  if (notice.kind === "changed") {
    refresh().catch(complain);
    return;
  }
  const text =
    notice.kind === "won"
      ? `You have won ${notice.item} for ${notice.amount}.`
      : `You were outbid on ${notice.item} with ${notice.amount}.`;
  notices.push(text);
  sessionStorage.setItem("notices", JSON.stringify(notices));
  showNotice(text);
}

/** @param {string} text */
function showNotice(text) {
  find("#notices").prepend(Object.assign(document.createElement("p"), { textContent: text }));
}

/** @param {string} user */
function logIn(user) {
  sessionStorage.setItem("user", user);
  // Tickets expire, so the client asks for a new one whenever it connects.
  const token = async () => {
    const response = await fetch("/login", { method: "POST", body: user });
    return response.ok ? response.text() : Promise.reject(new Error(await response.text()));
  };
  const onClose = (/** @type {Error} */ error) => complain(`Reload the page: ${error.message}`);
  const servers = [...document.querySelectorAll("#servers a")].map((link) => link.getAttribute("href") ?? "");
  find("#login").hidden = true;
  auction = new Connection(servers, "auction", { token, onMessage, onClose, onState, renewSession: true });
  find("#greeting").textContent = `You are bidding as ${user}.`;
  find("#room").hidden = false;
}

onSubmit(find("#login"), async ({ user }) => {
  const name = String(user).trim();
  if (name === "") {
    throw new Error("Enter a name.");
  }
  logIn(name);
});
onSubmit(find("#offer"), ({ item, seconds }) => call({ offer: { item, seconds: Number(seconds) } }));
setInterval(countDown, COUNTDOWN_INTERVAL_MILLIS);
notices.forEach(showNotice);
const returning = sessionStorage.getItem("user");
if (returning) {
  logIn(returning);
}
