// A picture of the members: this machine in the middle, and each other one at the end of its route.

import { call } from "./api.js";
import { h, live, svg } from "./dom.js";
import { wired } from "./wires.js";
import { bytes, count, date, shortId, sum } from "./words.js";

/** @typedef {Peer & { name: string, incoming: number, outgoing: number }} Member with rates in bytes a second */
/** @typedef {{ members: Member[], behind: Branch[] }} Branch a box, and the boxes that are reached through it */

/** With more other members than this, those on the same route share a box. */
const UNGROUPED_MAX = 8;
/** So many relays and members that keep all still get a box of their own. */
const PROMINENT_MAX = 4;
/** In one box. */
const NAMES_MAX = 24;
const RATES_MAX = 3;
/** Bytes are counted a chunk at a time, so a slow link would flicker in a shorter window. */
const RATE_WINDOW_MS = 5000;

/** In the order of their boxes. @type {Record<string, string>} */
const ROUTES = {
  direct: "direct",
  web: "over https",
  relayed: "through",
  out_of_reach: "out of reach, seen by",
  banned: "banned",
  not_dialed: "dialed only when needed",
  away: "away",
};

const TRAITS = /** @type {const} */ ([
  { key: "shares_store", label: "shares", meaning: "shares its Nix store", shape: "M8 10V2M5 5l3-3 3 3M3 9v5h10V9" },
  { key: "keeps_all", label: "keeps all", meaning: "keeps all paths", shape: "M2 3h12v3H2zM3 6v8h10V6M7 9h2" },
  { key: "paused", label: "paused", meaning: "has paused sharing", shape: "M5.5 3v10M10.5 3v10" },
  { key: "temporary", label: "CI job", meaning: "is a CI job, and not counted", shape: "M5 3l8 5-8 5z" },
]);

const DIRECTIONS = /** @type {const} */ ([
  { key: "incoming", arrow: "↓", meaning: "to this machine" },
  { key: "outgoing", arrow: "↑", meaning: "from this machine" },
]);

/** As in `status`, the CI jobs of other machines do not count. @param {Peer} peer */
export const isMember = (peer) => peer.is_self || !peer.temporary;

export function mesh() {
  const withRates = rateMeter();
  return wired(live(2, async () => {
    const members = withRates((await call("GET peers?all=true&verdicts=true")).filter(({ state }) => state !== "left"));
    members.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
    const self = members.find(({ is_self }) => is_self);
    const others = members.filter((member) => member !== self);
    if (!self || others.length === 0) {
      return [h("p", { class: "soft" }, "This is the only machine. ", h("a", { href: "#machines" }, "Invite another."))];
    }
    return [
      h("div", { class: "mesh" },
        h("div", { class: "box self", id: self.node },
          h("strong", {}, self.name), h("small", {}, "this machine"), badges(self), rates(others)),
        ...halves(branches(others)).map((side) => h("div", { class: "side" }, ...side.map((branch) => boxes(branch, self.node))))),
      legend(members),
    ];
  }));
}

/** The node only counts bytes. Rates are the differences between its responses. */
function rateMeter() {
  /** @type {{ at: number, peers: Map<string, Peer> }[]} */
  let samples = [];
  /** @param {Peer[]} peers @returns {Member[]} */
  return (peers) => {
    const now = Date.now();
    // The tab may have been hidden since the last response.
    samples = samples.filter(({ at }) => at < now && now - at < 90_000);
    while (samples.length > 1 && now - samples[0].at > RATE_WINDOW_MS) samples.shift();
    samples.push({ at: now, peers: new Map(peers.map((peer) => [peer.node, peer])) });
    /** @param {number} size negative after a restart of the node */
    const rate = (size) => (size > 0 ? Math.ceil((1000 * size) / (now - samples[0].at)) : 0);
    return peers.map((peer) => {
      const before = samples[0].peers.get(peer.node) ?? peer;
      return {
        ...peer,
        name: peer.name ?? shortId(peer.node),
        incoming: rate(peer.received_bytes - before.received_bytes),
        outgoing: rate(peer.sent_bytes - before.sent_bytes),
      };
    });
  };
}

/** @param {Peer} peer */
const routeOf = (peer) => (peer.url ? "web" : peer.route ?? (peer.not_dialed ? "not_dialed" : peer.state));

/** @param {Member[]} members @returns {Branch[]} */
function branches(members) {
  const relays = members.filter(({ node, route }) => route === "direct" && members.some(({ via }) => via === node));
  const prominent = [...new Set([...relays, ...members.filter(({ keeps_all }) => keeps_all)])].slice(0, PROMINENT_MAX);
  const single = members.length > UNGROUPED_MAX ? prominent : members;
  const forks = relays.filter((relay) => single.includes(relay));
  /** @param {Member} [relay] @returns {Branch[]} */
  const behind = (relay) => Object.keys(ROUTES).flatMap((route) => {
    const alike = members.filter((member) => routeOf(member) === route && forks.find(({ node }) => node === member.via) === relay);
    const group = alike.filter((member) => !single.includes(member));
    // A large group gets two boxes, which can stand on both sides.
    const split = !relay && group.length > NAMES_MAX ? Math.ceil(group.length / 2) : 0;
    const parts = [group.slice(0, split), group.slice(split)];
    return [
      ...alike.filter((member) => single.includes(member)).map((member) => ({ members: [member], behind: behind(member) })),
      ...parts.filter((part) => part.length > 0).map((part) => ({ members: part, behind: [] })),
    ];
  });
  return behind();
}

/** Splits the branches into two columns of about the same height. @param {Branch[]} all */
function halves(all) {
  /** @param {Branch[]} some @returns {number} */
  const lines = (some) => sum(some.map(({ members, behind }) => 3 + Math.min(members.length, NAMES_MAX) / 3 + lines(behind)));
  const heights = all.map((_, at) => Math.max(lines(all.slice(0, at)), lines(all.slice(at))));
  const split = heights.indexOf(Math.min(...heights));
  return [all.slice(0, split), all.slice(split)];
}

/** @param {Branch} branch @param {string} from @returns {HTMLElement} */
function boxes({ members, behind }, from) {
  const [first] = members;
  const route = routeOf(first);
  const carried = [...members, ...behind.flatMap((branch) => branch.members)];
  const flows = DIRECTIONS.map(({ key }) => key).filter((key) => carried.some((member) => member[key] > 0));
  const via = members.every((member) => member.via === first.via) ? first.via_name : "several members";
  const way = via ? `${ROUTES[route]} ${via}` : ROUTES[route];
  return h("div", { class: "branch" },
    h("div", { class: `box ${route}`, id: first.node, "data-from": from, "data-route": route, "data-flows": flows.join(" ") },
      ...(members.length > 1 ? group(members, way) : machine(first, way))),
    ...behind.map((branch) => boxes(branch, first.node)));
}

/** The worst problem of these members colours their dot. @param {Member[]} members */
function dot(members) {
  const problems = members.flatMap(({ verdict }) => verdict?.problems ?? []);
  return `dot ${["error", "warning"].find((worst) => problems.some(({ severity }) => severity === worst)) ?? ""}`;
}

/** @param {Member} member @param {string} way */
function machine(member, way) {
  const { name, rtt_ms, last_seen, reason = "" } = member;
  const detail = routeOf(member) === "away" ? last_seen && `since ${date(last_seen)}` : rtt_ms && `· ${Math.ceil(rtt_ms)}\u00a0ms`;
  return [
    h("strong", { class: dot([member]), title: name }, name),
    rates([member]),
    h("small", { title: reason }, detail ? `${way} ${detail}` : way),
    badges(member),
  ];
}

/** @param {Member[]} members @param {string} way */
function group(members, way) {
  /** @param {Member} member */
  const load = (member) => member.incoming + member.outgoing;
  const busiest = members.filter(load).sort((a, b) => load(b) - load(a)).slice(0, RATES_MAX);
  return [
    h("strong", { class: dot(members) }, count(members.length, "machine")),
    rates(members),
    h("small", {}, way),
    h("div", { class: "tags" },
      ...members.slice(0, NAMES_MAX).map((member) =>
        h("span", { title: member.name }, ...traits([member]).map(icon), member.name)),
      members.length > NAMES_MAX && h("a", { href: "#machines" }, `and ${members.length - NAMES_MAX} more`)),
    ...busiest.map((member) => h("small", { class: "busy" }, h("span", {}, member.name), rates([member]))),
  ];
}

/** @param {Member[]} members */
const rates = (members) => h("span", { class: "rates" }, ...DIRECTIONS.map(({ key, arrow, meaning }) => {
  const rate = sum(members.map((member) => member[key]));
  return rate > 0 && h("span", { class: key, title: meaning }, `${arrow}\u00a0${bytes(rate)}/s`);
}));

/** @param {Peer[]} peers */
const traits = (peers) => TRAITS.filter(({ key }) => peers.some((peer) => peer[key]));

/** @param {typeof TRAITS[number]} trait */
const icon = ({ key, meaning, shape }) =>
  svg("svg", { class: `icon ${key}`, viewBox: "0 0 16 16", role: "img", "aria-label": meaning }, svg("path", { d: shape }));

/** @param {Peer} peer */
export const badges = (peer) =>
  h("div", { class: "tags" }, ...traits([peer]).map((trait) => h("span", { title: trait.meaning }, icon(trait), trait.label)));

/** @param {Member[]} members */
const legend = (members) => h("div", { class: "legend" },
  h("b", {}, `${members.filter(isMember).filter(({ state }) => state === "connected").length} of ${members.filter(isMember).length} connected`),
  ...traits(members).map((trait) => h("span", {}, icon(trait), trait.meaning)),
  ...DIRECTIONS.map(({ key, arrow, meaning }) => h("span", {}, h("b", { class: key }, arrow), ` ${meaning}`)));
