// Numbers, times, errors and commands as people read them.

import { about } from "./api.js";

/** @param {number} number @param {string} noun */
export const count = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;

/** @param {number[]} numbers */
export const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

/** @param {number} size */
export function bytes(size) {
  const power = Math.min(4, Math.floor(Math.log2(size || 1) / 10));
  return `${(size / 1024 ** power).toFixed(power && 1)}\u00a0${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} seconds */
export function span(seconds, round = Math.round) {
  const units = Object.entries({ day: 86400, hour: 3600, minute: 60 });
  const [noun, length] = units.find(([, length]) => seconds >= 2 * length) ?? ["second", 1];
  return count(round(seconds / length), noun);
}

/** @param {number} unixSeconds */
export const date = (unixSeconds) =>
  new Date(unixSeconds * 1000).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });

/** @param {unknown} error */
export function sentence(error) {
  const text = error instanceof Error ? error.message : String(error);
  // A hash or a file name keeps its spelling.
  return `${text.replace(/^[a-z](?=[a-z]*[ ,:])/, (letter) => letter.toUpperCase())}${text.endsWith(":") ? "" : "."}`;
}

/** A command for this node, as it is typed on the node's machine. @param {string} words */
export const command = (words) => `attic-node ${words}${about.shell?.options ?? ""}`;

/** Likewise, if it needs the admin token. @param {string} words */
export const adminCommand = (words) => `${about.service ? "sudo " : ""}${command(words)}`;

/** @param {Pusher | null} pusher */
export function pusherName(pusher) {
  if (!pusher) return "unknown";
  const token = pusher.subject ? ` (token ${pusher.subject})` : "";
  return `${pusher.ci_job ? "CI job on " : ""}${pusher.name ?? pusher.node.slice(0, 12)}${token}`;
}

/** The start of a member's id, as commands show and take it. @param {string} node */
export const shortId = (node) => node.slice(0, 12);
