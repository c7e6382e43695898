// The building blocks of all views. A string always becomes text, never markup.

import { sentence } from "./words.js";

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
 * A region that loads its content, and again every few `seconds` while it is shown; less often if that stays slow.
 * @param {number} seconds 0 for never @param {() => Promise<Child[]>} load
 */
export function live(seconds, load) {
  const region = h("div", {}, note("Loading…"));
  let newest = 0;
  let lastDurations = [0, 0];
  const reload = async () => {
    const [turn, started] = [++newest, performance.now()];
    const children = await load().catch((error) => [note(sentence(error))]);
    lastDurations = [lastDurations[1], performance.now() - started];
    if (turn === newest) update(region, ...children);
  };
  const later = () => seconds && setTimeout(async () => {
    if (!region.isConnected) return;
    if (!document.hidden) await reload();
    later();
  }, Math.max(seconds * 1000, Math.min(20 * Math.min(...lastDurations), 60_000)));
  reload().then(later);
  return Object.assign(region, { reload });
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

/** @param {string} text */
export function announce(text, tone = "good") {
  const message = banner(tone, text);
  byId("message").replaceChildren(message);
  setTimeout(() => message.remove(), tone === "good" ? 4000 : 15_000);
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
  const element = h("form", {}, ...fields, h("button", { type: "submit" }, label));
  element.onsubmit = (event) => {
    event.preventDefault();
    attempt(element, action);
  };
  return element;
}

/** Shows a dialog until it is closed. @param {string} heading @param {Child[]} children */
export function modal(heading, ...children) {
  const dialog = h("dialog", { "aria-label": heading }, h("h2", {}, heading), ...children);
  dialog.onclose = () => dialog.remove();
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/**
 * A button that asks before it acts. `warnings` loads further effects for the question.
 * @param {string} verb @param {string} object @param {string} effect @param {() => unknown} action
 * @param {() => Promise<Child[]>} warnings
 */
export function dangerous(verb, object, effect, action, warnings = async () => []) {
  const name = `${verb} ${object}`;
  return button(verb, async () => {
    const confirm = () => {
      dialog.close();
      return action();
    };
    const dialog = modal(`${name}?`, note(effect), ...await warnings(), h("div", { class: "row" },
      button("Cancel", () => dialog.close()),
      button(`Yes, ${verb.toLowerCase()}`, confirm, { class: "error" })));
  }, { class: "error", "aria-label": name });
}

/** @param {string} text */
export function snippet(text) {
  const lines = h("pre", {}, text);
  return h("div", { class: "snippet" }, lines, button("Copy", () => {
    // navigator.clipboard is missing on plain HTTP, the usual case in an office.
    getSelection()?.selectAllChildren(lines);
    announce(document.execCommand("copy") ? "Copied." : "Selected: copy it with the keyboard.");
  }));
}
