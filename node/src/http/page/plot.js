// The bytes that the node has served in each of the last 24 hours, stacked by source.

import { call } from "./api.js";
import { h, note } from "./dom.js";
import { bytes, sum } from "./words.js";

/** @type {[Source, string][]} */
export const SOURCES = [
  ["local", "From this machine"],
  ["peers", "From members"],
  ["nix_stores", "From their Nix stores"],
  ["bucket", "From the bucket"],
  ["upstreams", "From upstreams"],
];

export async function plot() {
  const hours = await call("GET traffic");
  const most = Math.max(...hours.map(({ sent }) => sum(Object.values(sent))));
  if (most === 0) return [note("Nix has fetched nothing through this node in that time.")];
  const top = roundUp(most);
  return [
    h("div", { class: "plot" },
      h("div", { class: "scale" }, ...[top, top / 2, 0].map((size) => h("span", {}, bytes(size).replace(".0", "")))),
      h("div", { class: "hours" }, ...hours.map(({ start, sent }) => column(start, sent, top)))),
    h("div", { class: "legend" }, ...SOURCES.map(([source, label]) => {
      const total = sum(hours.map(({ sent }) => sent[source]));
      return total > 0 && h("span", { class: `dot ${source}` }, `${label} `, h("b", {}, bytes(total)));
    })),
  ];
}

/** @param {number} start @param {Record<Source, number>} sent @param {number} top */
function column(start, sent, top) {
  const time = new Date(start * 1000);
  const clock = time.toLocaleTimeString(undefined, { timeStyle: "short", hourCycle: "h23" });
  const sources = SOURCES.filter(([source]) => sent[source] > 0);
  const title = [clock, ...sources.map(([source, label]) => `${label}: ${bytes(sent[source])}`)].join("\n");
  const bars = sources.map(([source]) => {
    const bar = h("div", { class: source });
    bar.style.height = `${(100 * sent[source]) / top}%`;
    return bar;
  });
  return h("div", { role: "img", title }, time.getHours() % 6 === 0 && h("time", {}, clock), ...bars);
}

/** The next size that is round in its unit. @param {number} size */
function roundUp(size) {
  const unit = 1024 ** Math.floor(Math.log2(size) / 10);
  const steps = [2, 4, 6, 10, 20, 30, 40, 60, 80, 100, 150, 200, 300, 400, 600, 800];
  return unit * (steps.find((step) => step * unit >= size) ?? 1024);
}
