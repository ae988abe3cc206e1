// The dialog that confirms an action, and asks for the action's parameters.

import { act, find, make, setText } from "./dom.js";

/**
 * @typedef {object} Question
 * @property {string} title
 * @property {string[]} text The consequences of the action, one paragraph per entry.
 * @property {[string, HTMLElement][]} [fields] The inputs, with their labels.
 * @property {string} button
 * @property {() => Promise<void>} action If the action throws, the dialog stays open and shows the error.
 */

const dialog = find("dialog", HTMLDialogElement);
const submit = find("dialog-submit", HTMLButtonElement);
const status = find("dialog-status", HTMLElement);

/** @type {Question | undefined} */
let question;

/** @param {Question} next */
export function ask(next) {
  question = next;
  setText(find("dialog-title", HTMLElement), next.title);
  find("dialog-body", HTMLElement).replaceChildren(
    ...next.text.map((text) => make("p", {}, text)),
    ...(next.fields ?? []).map(([label, field]) => make("label", {}, make("span", {}, label), field)),
  );
  setText(submit, next.button);
  setText(status, "");
  dialog.showModal();
}

dialog.addEventListener("submit", (event) => {
  event.preventDefault();
  const asked = question;
  void act(submit, status, async () => {
    await asked?.action();
    if (asked === question) {
      dialog.close();
    }
    return "";
  });
});
find("dialog-cancel", HTMLButtonElement).addEventListener("click", () => dialog.close());
// The question belongs to the view that the user has left.
addEventListener("hashchange", () => dialog.close());
