// The node at a glance: the mesh, traffic, builds, caches, recent pushes and the next collection.

import { call } from "./api.js";
import { card, figures, h, live, note, prose, table, title } from "./dom.js";
import { mesh } from "./mesh.js";
import { pathLink } from "./paths.js";
import { SOURCES, plot } from "./plot.js";
import { asAdmin, bytes, count, date, span } from "./words.js";

async function numbers() {
  const { sent, store, cluster, bucket, nix_store: shared, delta_saved_bytes, counted_since } = await call("GET status?recent=true");
  return [
    card(`Served since ${date(counted_since)}`, figures({
      ...Object.fromEntries(SOURCES.map(([source, label]) => [label, bytes(sent[source])])),
      "Saved by deltas": bytes(delta_saved_bytes),
    })),
    card("Now", figures({
      "On disk, with index": bytes(store.disk_bytes),
      "Free disk": bytes(store.free_bytes ?? 0),
      "Waiting for the bucket": bucket && cluster ? count(bucket.waiting, "path") : "not in use",
      "Nix store shared": shared.state === "on" ? count(shared.paths, "path") : shared.state.startsWith("paused") ? "paused" : "no",
    })),
  ];
}

async function builds() {
  const { under_way, fetched, saved_seconds } = (await call("GET status?recent=true")).builds;
  const rows = under_way.slice(0, 20).map(({ path, member, seconds, is_awaited }) => ({
    Build: path?.replace(/^\w+-/, "") ?? "not known here",
    Machine: member ?? "this one",
    "Running for": span(seconds),
    "Awaited here": is_awaited ? "yes" : "no",
  }));
  return [
    figures({ "Under way": count(under_way.length, "build"), "Fetched instead": count(fetched, "build"), "Build time saved": span(saved_seconds) }),
    rows.length > 0 && table(rows, ""),
    rows.length + fetched === 0 && prose("With `sudo attic-node build-once on`, machines that need the same derivation let one of them build it."),
  ];
}

/** @param {About} about */
async function caches(about) {
  const usage = about.admin ? (await call("GET usage")).caches : [];
  const rows = about.caches.map((cache) => {
    const size = usage.find(({ name }) => name === cache.name);
    return {
      Cache: h("a", { href: `#paths/${cache.name}` }, cache.name),
      Access: cache.public ? "public" : "private",
      ...(about.admin && { "On this node": size && `${count(size.paths, "path")}, ${bytes(size.file_bytes)}` }),
      Retention: cache.retention_seconds ? span(cache.retention_seconds) : "for ever",
      Keys: h("code", {}, [cache.public_key, ...cache.old_public_keys].join(" ")),
    };
  });
  return [table(rows, "This token may read no cache.")];
}

async function pushes() {
  const rows = (await call("GET pushes")).slice(0, 10).map(({ cache, path, nar_size, at }) =>
    ({ Path: pathLink(cache, path), Cache: cache, Size: bytes(nar_size), Arrived: date(at) }));
  return [table(rows, "Nothing was pushed since the node started.")];
}

/** @param {About} about */
async function collection(about) {
  const [status, next] = await Promise.all([call("GET status?recent=true"), call("GET gc/next")]);
  const paths = next.expired.reduce((sum, { paths }) => sum + paths, next.evicted_paths);
  const rows = next.expired.flatMap(({ cache, named = [] }) =>
    named.slice(0, 10).map((path) => ({ Path: pathLink(cache, path), Cache: cache })));
  return [
    prose(`Due ${date(status.next_collection_at)}. As of now it would remove ${count(paths, "path")} and free ${bytes(next.freed_bytes)}.`),
    rows.length > 0 && table(rows, ""),
    paths > rows.length && prose(`\`${asAdmin(about)} gc --dry-run\` shows more.`),
  ];
}

/** @param {About} about */
export const overview = (about) => [
  title("Overview"),
  about.admin && card("Mesh", mesh()),
  about.admin && card("Served in the last 24 hours", live(5, plot)),
  about.admin ? live(3, numbers) : note("The admin token also shows traffic, sizes, machines and tokens."),
  about.admin && card("Builds", live(2, builds)),
  card("Caches", live(2, () => caches(about))),
  card("Recent pushes", live(2, pushes)),
  about.admin && card("Next garbage collection", live(300, () => collection(about))),
];
