// The building blocks of all views. A string always becomes text, never markup.

import { sentence } from "./words.js";

const RETRY_SECONDS = 3;

/** @param {string} id */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag @param {Record<string, string>} attributes @param {Child[]} children
 */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  for (const child of children) if (child) element.append(child);
  return element;
}

/** @param {string} tag @param {Record<string, string>} attributes @param {SVGElement[]} children */
export function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

/**
 * Leaves equal content alone and restores the focus, so that updates do not disturb a reader.
 * @param {HTMLElement} parent @param {Child[]} children
 */
export function update(parent, ...children) {
  const [next, focused] = [h("div", {}, ...children), document.activeElement];
  if (next.innerHTML === parent.innerHTML) return;
  parent.replaceChildren(...next.childNodes);
  const twin = [...parent.querySelectorAll("a, button")].find((control) => control.isEqualNode(focused));
  if (twin instanceof HTMLElement && !focused?.isConnected) twin.focus();
}

/**
 * Calls `refresh` while `element` is shown, whenever the caches change or the node is back after an outage.
 * @template {HTMLElement} Follower
 * @param {Follower} element @param {() => unknown} refresh
 */
export function follow(element, refresh) {
  element.toggleAttribute("data-follows", true);
  element.addEventListener("refresh", refresh);
  return element;
}

export function refreshFollowers() {
  for (const element of document.querySelectorAll("[data-follows]")) element.dispatchEvent(new Event("refresh"));
}

/**
 * A region that loads its content, and again every few `seconds` while it is shown; less often if that stays slow.
 * It also follows the node, and soon repeats a load that has failed.
 * @param {number} seconds 0 for never @param {() => Promise<Child[]>} load
 */
export function live(seconds, load) {
  const region = h("div", {}, note("Loading…"));
  let newest = 0;
  let timer = 0;
  let lastDurations = [0, 0];
  const reload = async () => {
    const [turn, started] = [++newest, performance.now()];
    let pause = seconds;
    const children = await load().catch((error) => {
      pause = RETRY_SECONDS;
      return [note(sentence(error))];
    });
    lastDurations = [lastDurations[1], performance.now() - started];
    if (turn !== newest) return;
    update(region, ...children);
    later(pause);
  };
  /** @param {number} pause */
  const later = (pause) => {
    clearTimeout(timer);
    if (pause === 0) return;
    timer = setTimeout(() => region.isConnected && (document.hidden ? later(pause) : reload()),
      Math.max(pause * 1000, Math.min(20 * Math.min(...lastDurations), 60_000)));
  };
  reload();
  return Object.assign(follow(region, reload), { reload });
}

/** Sets the parts between backticks as code. @param {string} text */
export const prose = (text) => h("p", {}, ...text.split("`").map((part, at) => (at % 2 ? h("code", {}, part) : part)));

/** @param {string} text */
export const note = (text) => h("p", { class: "soft" }, text);

/** @param {string} text */
export const title = (text) => h("h1", { tabindex: "-1" }, text);

/** @param {string} heading @param {Child[]} children */
export const card = (heading, ...children) => h("section", {}, h("h2", {}, heading), ...children);

/** @param {string} tone @param {string} heading @param {Child[]} children */
export const banner = (tone, heading, ...children) =>
  h("div", { class: `banner ${tone}` }, h("strong", { class: "dot" }, heading), ...children);

/** @param {Record<string, string | undefined>} values */
export const figures = (values) =>
  h("dl", { class: "figures" }, ...Object.entries(values).map(([name, value]) =>
    value && h("div", {}, h("dt", {}, name), h("dd", {}, value))));

/** @param {Record<string, Child>[]} rows cells by the name of their column @param {string} empty */
export function table(rows, empty) {
  if (rows.length === 0) return note(empty);
  const columns = Object.keys(rows[0]);
  return h("table", {},
    h("thead", {}, h("tr", {}, ...columns.map((name) => h("th", { scope: "col" }, name)))),
    h("tbody", {}, ...rows.map((row) => h("tr", {}, ...columns.map((name) => h("td", { "data-label": name }, row[name]))))));
}

/** @param {string} label @param {HTMLElement} control */
export const field = (label, control) => h("label", {}, label, control);

/** @param {string[]} options */
export const select = (options) => h("select", {}, ...options.map((option) => h("option", {}, option)));

/** A list that follows the node. If the chosen option goes, its form demands a new choice. @param {() => string[]} options */
export function liveSelect(options) {
  const list = Object.assign(select(options()), { required: true });
  return follow(list, () => {
    const chosen = list.value;
    update(list, ...select(options()).children);
    list.value = chosen;
  });
}

/** @param {string[]} items */
export const bullets = (items) => items.length > 0 && h("ul", {}, ...items.map((item) => h("li", {}, item)));

/** @param {string} text */
export function announce(text, tone = "good") {
  const message = banner(tone, text);
  message.dataset.view = location.hash;
  // A dialog covers the rest of the page.
  (document.querySelector("dialog[open] [role=alert]") ?? byId("message")).replaceChildren(message);
  setTimeout(() => message.remove(), tone === "good" ? 4000 : 15_000);
}

/** @param {Caveats} outcome */
export const caveatLines = ({ caveats = [] }) => caveats.map(({ kind, text }) => (kind === "item" ? note(text) : prose(sentence(text))));

/**
 * Reports a change. The node's caveats stay in the current view until they are dismissed.
 * @param {string} done a sentence without its full stop @param {Outcome} outcome
 */
export function conclude(done, outcome) {
  if (!outcome?.caveats) return announce(`${done}.`);
  const report = banner("warning", `${done}, but note:`, ...caveatLines(outcome), h("div", { class: "row" }, button("Dismiss", () => report.remove())));
  report.dataset.view = location.hash;
  byId("outcome").prepend(report);
  report.scrollIntoView({ block: "nearest" });
}

/** Closes the dialogs, and shows only the messages of the current view. */
export function changeView() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
  for (const message of document.querySelectorAll("[data-view]")) {
    message.toggleAttribute("hidden", message.getAttribute("data-view") !== location.hash);
  }
}

/** Runs one action of a control at a time, and shows its failure. @param {HTMLElement} control @param {() => unknown} action */
async function attempt(control, action) {
  if (control.ariaBusy) return;
  control.ariaBusy = "true";
  byId("message").replaceChildren();
  try {
    await action();
  } catch (error) {
    announce(sentence(error), "error");
  }
  control.ariaBusy = null;
  // The action may have removed the control that had the focus.
  if (document.activeElement === document.body) document.querySelector("h1")?.focus({ preventScroll: true });
}

/** @param {string} label @param {() => unknown} action @param {Record<string, string>} attributes */
export function button(label, action, attributes = {}) {
  const element = h("button", { type: "button", ...attributes }, label);
  element.onclick = () => attempt(element, action);
  return element;
}

/** @param {Child[]} fields @param {string} label @param {() => unknown} action */
export function form(fields, label, action) {
  const submit = h("button", { type: "submit" }, label);
  // The action may be over before the second click of a double click.
  submit.onclick = (event) => event.detail < 2;
  const element = h("form", {}, ...fields, submit);
  element.onsubmit = (event) => {
    event.preventDefault();
    attempt(element, action);
  };
  return element;
}

/** Shows a dialog until it is closed. @param {string} heading @param {Child[]} children */
export function modal(heading, ...children) {
  const dialog = h("dialog", { "aria-label": heading }, h("h2", {}, heading), ...children, h("div", { role: "alert" }));
  dialog.onclose = () => dialog.remove();
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** @typedef {() => Child[] | Promise<Child[]>} Effects */

/**
 * Acts only after a confirmation. The effects are then loaded again, and if they have changed, the question is repeated.
 * @param {string} verb @param {string} object @param {Effects} effects @param {() => unknown} action
 * @param {Node} [confirmed]
 * @returns {Promise<unknown>}
 */
export async function ask(verb, object, effects, action, confirmed) {
  const view = location.hash;
  const current = h("div", {}, ...await effects());
  if (confirmed?.isEqualNode(current)) return action();
  if (view !== location.hash) return;
  const confirm = () => {
    dialog.close();
    return ask(verb, object, effects, action, current);
  };
  const dialog = modal(`${verb} ${object}?`,
    confirmed && banner("warning", "Nothing was done, because this has changed meanwhile."),
    current,
    h("div", { class: "row" },
      button("Cancel", () => dialog.close()),
      button(`Yes, ${verb.toLowerCase()}`, confirm, { class: "error" })));
}

/**
 * A button that asks before it acts.
 * @param {string} verb @param {string} object @param {Effects} effects @param {() => unknown} action
 */
export const dangerous = (verb, object, effects, action) =>
  button(verb, () => ask(verb, object, effects, action), { class: "error", "aria-label": `${verb} ${object}` });

/** @param {string} text */
export function snippet(text) {
  const lines = h("pre", {}, text);
  return h("div", { class: "snippet" }, lines, button("Copy", () => {
    // navigator.clipboard is missing on plain HTTP, the usual case in an office.
    getSelection()?.selectAllChildren(lines);
    announce(document.execCommand("copy") ? "Copied." : "Selected: copy it with the keyboard.");
  }));
}
