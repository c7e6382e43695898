// The top of the overview: the work that the cache has saved, and the machines that need attention.

import { call } from "./api.js";
import { banner, figures, h, note, prose } from "./dom.js";
import { bytes, count, date, span, sum } from "./words.js";

/** @param {Savings[]} all */
function savings(all) {
  /** @param {keyof Savings} key */
  const total = (key) => sum(all.map((one) => one[key]));
  const machines = all.length > 1 ? `On ${count(all.length, "machine")}` : "On this machine";
  const since = note(`${machines}, since ${date(Math.min(...all.map(({ since }) => since)))}.`);
  if (total("builds") + total("bytes") === 0) return [h("p", {}, "Nothing yet: Nix has fetched no path from the team."), since];
  const atLeast = total("untimed_builds") > 0 ? "at least " : "";
  return [
    figures({
      "Fetched instead of built": total("builds") > 0 ? count(total("builds"), "build") : undefined,
      "Build time spared": total("builds") > total("untimed_builds") ? atLeast + span(total("build_seconds"), atLeast ? Math.floor : Math.round) : undefined,
      "Not from the internet, unpacked": total("bytes") > 0 ? bytes(total("bytes")) : undefined,
    }),
    since,
  ];
}

/** This machine's own problems are above every view. @param {Peer} peer */
const troubles = ({ name, node, is_self, verdict }) => (is_self ? [] : verdict?.problems ?? [])
  .map(({ severity, title }) => banner(severity, `${name ?? node}: ${title}.`,
    prose("`attic-node status` on that machine gives the cause and the remedy.")));

/** Only an administrator gets the verdicts of the members, with their savings. */
export async function headline() {
  const peers = await call("GET peers?all=true&verdicts=true");
  const team = peers.flatMap(({ verdict }) => (verdict ? [verdict.savings] : []));
  const all = team.length > 0 ? team : [(await call("GET status?recent=true")).savings];
  return [...peers.flatMap(troubles), h("section", { class: "headline" }, h("h2", {}, "Saved in the last seven days"), ...savings(all))];
}
