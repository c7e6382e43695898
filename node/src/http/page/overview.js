// The node at a glance: its savings, the members, traffic, builds, caches, recent pushes and the next collection.

import { about, call } from "./api.js";
import { card, figures, h, live, note, prose, table, title } from "./dom.js";
import { headline } from "./headline.js";
import { mesh } from "./mesh.js";
import { pathLink } from "./paths.js";
import { SOURCES, plot } from "./plot.js";
import { adminCommand, bytes, count, date, pusherName, span, sum } from "./words.js";

/** A figure that is zero or not in use is left out. */
async function numbers() {
  const { sent, store, cluster, bucket, nix_store: shared, delta_saved_bytes, counted_since } = await call("GET status?recent=true");
  const peers = cluster ? await call("GET peers?all=true") : [];
  const toMembers = sum(peers.map(({ sent_bytes }) => sent_bytes));
  const served = [...SOURCES.map(([source, label]) => ({ label, size: sent[source] })), { label: "Saved by deltas", size: delta_saved_bytes }]
    .filter(({ size }) => size > 0);
  return [
    figures({
      "On disk, with index": bytes(store.disk_bytes),
      "Free disk": store.free_bytes === undefined ? undefined : bytes(store.free_bytes),
      "Waiting for the bucket": bucket && cluster ? count(bucket.waiting, "path") : undefined,
      "Nix store shared": shared.state === "on" ? count(shared.paths, "path") : shared.state.startsWith("paused") ? "paused" : undefined,
    }),
    served.length > 0 && note(`Served to Nix since ${date(counted_since)}. ${served.map(({ label, size }) => `${label}: ${bytes(size)}.`).join(" ")}`),
    toMembers > 0 && note(`Sent to other members since the node started: ${bytes(toMembers)}.`),
  ];
}

async function builds() {
  const { under_way } = (await call("GET status?recent=true")).builds;
  const rows = under_way.slice(0, 20).map(({ path, member, seconds, is_awaited }) => ({
    Build: path?.replace(/^\w+-/, "") ?? "not known here",
    Machine: member ?? "this one",
    "Running for": span(seconds),
    "Awaited here": is_awaited ? "yes" : "no",
  }));
  return [rows.length > 0 && card("Builds under way", table(rows, ""))];
}

async function caches() {
  const usage = about.admin ? (await call("GET usage")).caches : [];
  const rows = about.caches.map((cache) => {
    const size = usage.find(({ name }) => name === cache.name);
    return {
      Cache: cache.rights.r ? h("a", { href: `#paths/${cache.name}` }, cache.name) : cache.name,
      Access: cache.public ? "public" : "private",
      ...(about.admin && { "On this node": size && `${count(size.paths, "path")}, ${bytes(size.file_bytes)}` }),
      Retention: cache.retention_seconds ? span(cache.retention_seconds) : "for ever",
      Keys: h("code", {}, [cache.public_key, ...cache.old_public_keys].join(" ")),
    };
  });
  return [table(rows, "This token may read no cache.")];
}

async function pushes() {
  // A reference arrives with a later push, and keeps the time of its own.
  const all = (await call("GET pushes")).map((push) => ({ ...push, at: push.pushed_by?.at ?? push.at }));
  const rows = all.sort((one, other) => other.at - one.at).slice(0, 10).map(({ cache, path, nar_size, at, pushed_by }) =>
    ({ Path: pathLink(cache, path), Cache: cache, Size: bytes(nar_size), "Pushed by": pusherName(pushed_by), Time: date(at) }));
  return [table(rows, "Nothing was pushed since the node started.")];
}

async function collection() {
  const [status, next] = await Promise.all([call("GET status?recent=true"), call("GET gc/next")]);
  const paths = next.expired.reduce((total, { paths }) => total + paths, next.evicted_paths);
  const rows = next.expired.flatMap(({ cache, named = [] }) =>
    named.slice(0, 10).map((path) => ({ Path: pathLink(cache, path), Cache: cache })));
  return [
    prose(`Due ${date(status.next_collection_at)}. As of now it would remove ${count(paths, "path")} and free ${bytes(next.freed_bytes)}.`),
    rows.length > 0 && table(rows, ""),
    paths > rows.length && prose(`\`${adminCommand("gc --dry-run")}\` shows more.`),
  ];
}

export const overview = () => [
  title("Overview"),
  about.admin ? live(5, headline) : note("The admin token also shows savings, traffic, sizes, machines and tokens."),
  about.admin && card("Cluster", mesh()),
  about.admin && live(2, builds),
  about.admin && card("Served to Nix in the last 24 hours", live(5, plot)),
  card("Recent pushes", live(2, pushes)),
  about.admin && card("This machine", live(3, numbers)),
  card("Caches", live(2, caches)),
  about.admin && card("Next garbage collection", live(300, collection)),
];
