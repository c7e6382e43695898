// The top of the overview: the machines that need attention, whether builds are safely copied, and the work
// that the cache has saved.

import { about, call } from "./api.js";
import { banner, card, figures, h, note, prose } from "./dom.js";
import { isMember } from "./mesh.js";
import { bytes, count, date, span, sum } from "./words.js";

/** @param {Savings[]} all @param {number} silent */
function savings(all, silent) {
  /** @param {keyof Savings} key */
  const total = (key) => sum(all.map((one) => one[key]));
  const machines = all.length > 1 ? `On ${count(all.length, "machine")}` : "On this machine";
  const since = note(`${machines}, since ${date(Math.min(...all.map(({ since }) => since)))}.`
    + (silent > 0 ? ` Not counted: ${count(silent, "member")} that did not answer.` : ""));
  if (total("builds") + total("bytes") === 0) return [h("p", {}, "Nothing yet: Nix has fetched no path from the team."), since];
  const atLeast = total("untimed_builds") > 0 ? "at least " : "";
  return [
    figures({
      "Fetched instead of built": total("builds") > 0 ? count(total("builds"), "build") : undefined,
      "Build time spared": total("builds") > total("untimed_builds") ? atLeast + span(total("build_seconds"), atLeast ? Math.floor : Math.round) : undefined,
      "Downloads spared (unpacked)": total("bytes") > 0 ? bytes(total("bytes")) : undefined,
    }),
    since,
  ];
}

/**
 * One banner for each problem, with all machines that have it. This machine's own are above every view.
 * @param {Peer[]} peers
 */
function troubles(peers) {
  /** @type {Map<string, { severity: string, names: string[] }>} */
  const byTitle = new Map();
  for (const { name, node, verdict } of peers.filter(({ is_self }) => !is_self)) {
    for (const { severity, title } of verdict?.problems ?? []) {
      const trouble = byTitle.get(title) ?? { severity, names: [] };
      trouble.names.push(name ?? node);
      byTitle.set(title, trouble);
    }
  }
  return [...byTitle].map(([title, { severity, names }]) => banner(severity, `${names.join(", ")}: ${title}.`,
    prose(`\`${about.service ? "sudo " : ""}attic-node status\` on ${names.length > 1 ? "each" : "that"} machine gives the cause and the remedy.`)));
}

/** @param {string} whose @param {OwnBuilds | undefined} builds */
function ownBuilds(whose, builds) {
  if (!builds) return [];
  /** @param {number} number */
  const paths = (number) => `${builds.is_estimate ? "about " : ""}${count(number, "path")}`;
  const parts = [];
  if (builds.only_here_paths > 0) {
    parts.push(`${paths(builds.only_here_paths)} (${bytes(builds.only_here_bytes)}) only there: ${builds.because}`);
  }
  if (builds.not_on_server_paths) {
    const servers = Object.entries(builds.servers ?? {})
      .map(([name, state]) => `${name} is ${state === "off" ? "off or paused" : state}`);
    parts.push(`${paths(builds.not_on_server_paths)} not on a server yet: ${servers.join(", ")}`);
  }
  return parts.length > 0 ? [h("p", {}, `Builds of ${whose}: ${parts.join("; ")}.`)] : [];
}

/** Only an administrator gets the health reports of the members, with their savings. */
export async function headline() {
  const peers = (await call("GET peers?all=true&verdicts=true")).filter(isMember);
  const verdicts = peers.flatMap(({ name, node, is_self, verdict }) =>
    (verdict ? [{ ...verdict, whose: is_self ? "this machine" : name ?? node }] : []));
  const all = verdicts.length > 0 ? verdicts : [{ ...await call("GET status?recent=true"), whose: "this machine" }];
  const silent = verdicts.length > 0 ? peers.filter(({ state }) => state !== "left").length - verdicts.length : 0;
  const builds = all.flatMap(({ whose, own_builds }) => ownBuilds(whose, own_builds));
  const done = all.filter(({ whose, own_builds }) => own_builds && ownBuilds(whose, own_builds).length === 0);
  if (done.length > 0) {
    builds.push(h("p", {}, `Builds of ${done.map(({ whose }) => whose).join(", ")}: nothing waits to be copied.`));
  }
  return [
    ...troubles(peers),
    h("section", { class: "headline" }, h("h2", {}, "Saved in the last seven days"), ...savings(all.map((one) => one.savings), silent)),
    ...(builds.length > 0 ? [card("Copies of builds", ...builds)] : []),
  ];
}
