// Searching a cache, and one path with its closure, holders, referrers and pins.

import { call } from "./api.js";
import { announce, button, card, dangerous, field, figures, form, h, live, note, select, snippet, table, title } from "./dom.js";
import { bytes, count, date, pusherName, span } from "./words.js";

const HASH_LENGTH = 32;

/** @param {string} cache @param {string} path */
export const pathLink = (cache, path) =>
  h("a", { href: `#paths/${cache}/${path}` }, path.slice(HASH_LENGTH + 1), " ", h("code", { class: "soft" }, path.slice(0, 7)));

/** Outlasts a visit to one of the results. */
let lastQuery = "";

/** @param {string[]} names @param {string} [chosen] */
function search(names, chosen) {
  const query = h("input", { type: "search", value: chosen ? "" : lastQuery, autocapitalize: "off", spellcheck: "false" });
  const cache = select(["all caches", ...names]);
  if (chosen) cache.value = chosen;
  const summary = h("p", { class: "soft", role: "status" });
  /** For each page up to the one that is shown: the caches that have more, and where they go on. @type {Record<string, string>[]} */
  let pages = [];
  /** @param {typeof pages} next */
  const turn = (next) => {
    pages = next;
    return results.reload();
  };
  /** @type {Record<string, string>} */
  let following = {};
  /** @type {ReturnType<typeof live>} */
  const results = live(0, async () => {
    if (pages.length === 0) {
      lastQuery = query.value;
      pages = [Object.fromEntries((cache.selectedIndex ? [cache.value] : names).map((name) => [name, ""]))];
    }
    const searched = Object.entries(pages[pages.length - 1]);
    const found = await Promise.all(searched.map(([name, after]) => call("GET caches/*/search?q=*&after=*", [name, lastQuery, after])));
    const rows = searched.flatMap(([name], at) =>
      found[at].paths.map(({ path, nar_size, from_nix_store }) => ({
        Path: pathLink(name, path),
        Cache: h("span", {}, name, from_nix_store && h("span", { class: "soft" }, " · shared build")),
        Size: bytes(nar_size),
      })));
    following = Object.fromEntries(searched.flatMap(([name], at) => (found[at].next ? [[name, found[at].next]] : [])));
    const [hasPrevious, hasNext] = [pages.length > 1, Object.keys(following).length > 0];
    const page = hasPrevious || hasNext ? ` on page ${pages.length}. Each page is sorted by itself` : "";
    summary.textContent = rows.length > 0 ? `${count(rows.length, "path")} shown${page}.` : "No path matches.";
    return [
      (hasPrevious || hasNext) && h("div", { class: "row" },
        hasPrevious && button("Previous page", () => turn(pages.slice(0, -1))),
        hasNext && button("Next page", () => turn([...pages, following]))),
      rows.length > 0 && table(rows, ""),
    ];
  });
  cache.onchange = () => turn([]);
  const fields = [field("Name, hash or store path", query), field("Cache", cache)];
  return [title("Paths"), card("Find a path", form(fields, "Search", () => turn([])), summary, results)];
}

/** @param {string} cache @param {PathReport} report @param {() => Promise<void>} reload */
function pins(cache, { path, pins }, reload) {
  // A pin with the name of another one would replace it, so the hash is part of the proposal.
  const proposal = `${path.slice(HASH_LENGTH + 1, 132).replace(/^\.|[?=]/g, "_")}-${path.slice(0, 7)}`;
  const name = h("input", { required: "", value: proposal });
  const pin = async () => {
    await call("PUT caches/*/pins/*", [cache, name.value.trim()], { path });
    await reload();
    announce("Pinned.");
  };
  /** @param {string} pin */
  const unpin = (pin) => button("Unpin", async () => {
    await call("DELETE caches/*/pins/*", [cache, pin]);
    await reload();
    announce("Unpinned.");
  }, { "aria-label": `Unpin ${pin}` });
  return card("Pins",
    table(pins.map((pin) => ({ Pin: pin, Action: unpin(pin) })), "A pin protects this path and its closure from removal."),
    pins.length === 0 && form([field("Name of the pin", name)], "Pin", pin));
}

/** @param {Pusher | null} pusher */
function pushed(pusher) {
  if (!pusher) return "Pushed by: unknown.";
  const took = pusher.build_seconds === undefined ? "" : `, after a build of ${span(pusher.build_seconds)}`;
  return `Pushed by: ${pusherName(pusher)}, ${date(pusher.at)}${took}.`;
}

/** @param {PathReport} report */
function stored({ here, holders, durable, has_bucket }) {
  const places = [here && "this node", ...holders, durable && "the bucket"];
  const lack = has_bucket && !durable ? " It is not in the bucket." : "";
  return `Stored by: ${places.filter(Boolean).join(", ") || "no known machine"}.${lack}`;
}

/** @param {PathReport} report */
function expires({ expiry, pins, referrer_pins }) {
  if (expiry.when === "never") return "It does not expire: the cache has no retention period.";
  if (expiry.when === "pinned") {
    const names = [...new Set([...pins, ...referrer_pins])].join(", ");
    return `It does not expire while a pin keeps it${names && `: ${names}`}.`;
  }
  return expiry.when === "after" ? `Unless it is used, it expires after ${date(expiry.at)}.` : `It does not expire before ${date(expiry.at)}.`;
}

/** @param {string} cache @param {PathReport} report */
function lifetime(cache, report) {
  const rows = [...report.pins.map((pin) => `the pin ${pin}`), ...report.referrers.map((path) => pathLink(cache, path))];
  return card(`Reference count: ${report.reference_count.toLocaleString("en")}`,
    h("p", {}, expires(report)),
    table(rows.map((row) => ({ "Needed by": row })), "No path of this cache refers to it."),
    report.reference_count > rows.length && note(`And ${count(report.reference_count - rows.length, "other path")}.`));
}

/** @param {About} about @param {CacheView} cache @param {string} path */
function details(about, cache, path) {
  const [hash, name] = [path.slice(0, HASH_LENGTH), path.slice(HASH_LENGTH + 1)];
  const remove = async () => {
    const { pinned } = await call("POST caches/*/remove", [cache.name], { paths: [hash] });
    if (pinned.length > 0) throw new Error(`the pin “${pinned[0].pin}” needs this path: unpin it first`);
    location.hash = "paths";
    announce("Deleted.");
  };
  const neededBy = async () => {
    const { needed_by = [] } = await call("POST caches/*/remove", [cache.name], { paths: [hash], dry_run: true });
    if (needed_by.length === 0) return [];
    const advice = await call("GET advice");
    return [h("p", {}, advice.needed_paths), h("ul", {}, ...needed_by.map((path) => h("li", {}, path)))];
  };
  /** @type {ReturnType<typeof live>} */
  const region = live(0, async () => {
    const report = await call("GET caches/*/paths/*", [cache.name, hash]);
    const isCached = !report.from_nix_store;
    return [
      card(`${isCached ? "In" : "Shared with the readers of"} “${cache.name}”`,
        snippet(`${cache.store_dir}/${report.path}`),
        figures({ Size: bytes(report.nar_size), Closure: count(report.closure_paths, "path"), "Size of the closure": bytes(report.closure_bytes) }),
        isCached && h("p", {}, pushed(report.pushed_by)),
        h("p", {}, isCached
          ? stored(report)
          : "Members fetch it from this machine's Nix store. The cache has no copy until it is pushed."),
        isCached && Boolean(cache.rights.d) && dangerous("Delete", report.path, "It leaves this cache on all machines. A new push restores it.", remove, neededBy)),
      isCached && lifetime(cache.name, report),
      isCached && about.admin && pins(cache.name, report, () => region.reload()),
      card("Closure, largest first",
        table(report.closure.map(({ path, nar_size }) => ({ Path: pathLink(cache.name, path), Size: bytes(nar_size) })), ""),
        report.closure_paths > report.closure.length && note(`And ${count(report.closure_paths - report.closure.length, "smaller path")}.`),
        report.closure_missing > 0 && note(`It also needs ${count(report.closure_missing, "path")} from other caches.`)),
    ];
  });
  return [title(name), region];
}

/** @param {About} about @param {string[]} parts */
export function paths(about, [name, path]) {
  const caches = about.caches.filter((cache) => cache.rights.r);
  const cache = caches.find((cache) => !name || cache.name === name);
  if (!cache) return [title("Paths"), note("This needs a token that may pull from the cache.")];
  return path ? details(about, cache, path) : search(caches.map(({ name }) => name), name);
}
