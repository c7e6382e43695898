// Searching a cache, and one path with its closure, holders, referrers and pins.

import { about, call } from "./api.js";
import { bullets, button, card, conclude, dangerous, field, figures, form, h, live, liveSelect, note, snippet, table, title, update } from "./dom.js";
import { pinForm, pinTable } from "./pins.js";
import { bytes, count, date, pusherName, span } from "./words.js";

const HASH_LENGTH = 32;

/** @param {string} cache @param {string} path */
export const pathLink = (cache, path) =>
  h("a", { href: `#paths/${cache}/${path}` }, path.slice(HASH_LENGTH + 1), " ", h("code", { class: "soft" }, path.slice(0, 7)));

/** Outlasts a visit to one of the results. */
let lastQuery = "";

const readable = () => about.caches.filter(({ rights }) => rights.r);

/** Fails for a cache that this token may not read, as when it is gone. @param {string} name */
function findCache(name) {
  const cache = readable().find((cache) => cache.name === name);
  if (!cache) throw new Error(`this token may pull from no cache that is called “${name}”`);
  return cache;
}

/** @param {string} [chosen] */
function search(chosen) {
  /**
   * The search that is shown, kept in the browser's history for the way back. `cache` is empty for all caches.
   * `pages` has an entry for each page after the first: the caches that have more, and where they go on.
   * @type {{ text: string, cache: string, pages: Record<string, string>[] }}
   */
  let shown = history.state ?? { text: chosen ? "" : lastQuery, cache: chosen ?? "", pages: [] };
  const names = () => readable().map(({ name }) => name);
  const query = h("input", { type: "search", value: shown.text, autocapitalize: "off", spellcheck: "false" });
  const cache = liveSelect(() => ["all caches", ...names()]);
  if (shown.cache) cache.value = shown.cache;
  const summary = h("p", { class: "soft", role: "status" });
  /** @param {typeof shown} next */
  const show = (next) => {
    shown = next;
    history.replaceState(shown, "");
    return results.reload();
  };
  const begin = () => show({ text: query.value, cache: cache.selectedIndex ? cache.value : "", pages: [] });
  /** @type {Record<string, string>} */
  let following = {};
  /** @type {ReturnType<typeof live>} */
  const results = live(0, async () => {
    const { text, pages } = shown;
    lastQuery = text;
    summary.textContent = "";
    if (names().length === 0) return [note("This needs a token that may pull from a cache.")];
    const starts = pages.at(-1) ?? Object.fromEntries((shown.cache ? [findCache(shown.cache).name] : names()).map((name) => [name, ""]));
    const searched = Object.entries(starts).filter(([name]) => names().includes(name));
    const found = await Promise.all(searched.map(([name, after]) => call("GET caches/*/search?q=*&after=*", [name, text, after])));
    const rows = searched.flatMap(([name], at) =>
      found[at].paths.map(({ path, nar_size, from_nix_store }) => ({
        Path: pathLink(name, path),
        Cache: h("span", {}, name, from_nix_store && h("span", { class: "soft" }, " · shared build")),
        Size: bytes(nar_size),
      })));
    following = Object.fromEntries(searched.flatMap(([name], at) => (found[at].next ? [[name, found[at].next]] : [])));
    const [hasPrevious, hasNext] = [pages.length > 0, Object.keys(following).length > 0];
    const page = hasPrevious || hasNext ? ` on page ${pages.length + 1}. Each page is sorted by itself` : "";
    summary.textContent = rows.length > 0 ? `${count(rows.length, "path")} shown${page}.` : "No path matches.";
    return [
      (hasPrevious || hasNext) && h("div", { class: "row" },
        hasPrevious && button("Previous page", () => show({ ...shown, pages: shown.pages.slice(0, -1) })),
        hasNext && button("Next page", () => show({ ...shown, pages: [...shown.pages, following] }))),
      rows.length > 0 && table(rows, ""),
    ];
  });
  cache.onchange = begin;
  const fields = [field("Name, hash or store path", query), field("Cache", cache)];
  return [title("Paths"), card("Find a path", form(fields, "Search", begin), summary, results)];
}

/** @param {Pusher | null} pusher */
function pushed(pusher) {
  if (!pusher) return "Pushed by: unknown.";
  const took = pusher.build_seconds === undefined ? "" : `, after a build of ${span(pusher.build_seconds)}`;
  return `Pushed by: ${pusherName(pusher)}, ${date(pusher.at)}${took}.`;
}

/** @param {PathReport} report */
function stored({ here, holders, holders_off, durable, has_bucket }) {
  const members = holders.map((name) => (holders_off.includes(name) ? `${name} (off)` : name));
  const places = [here && "this node", ...members, durable && "the bucket"];
  const lack = has_bucket && !durable ? " It is not in the bucket." : "";
  const isOutOfReach = !here && !durable && holders.length > 0 && holders_off.length === holders.length;
  return `Stored by: ${places.filter(Boolean).join(", ") || "no known machine"}.${lack}`
    + (isOutOfReach ? " No machine that stores it can be reached now." : "");
}

/** @param {PathReport} report */
function expires({ expiry, pins, referrer_pins }) {
  if (expiry.when === "never") return "It does not expire: the cache has no retention period.";
  if (expiry.when === "pinned") {
    const names = [...new Set([...pins, ...referrer_pins])].join(", ");
    return `It does not expire while a pin keeps it${names && `: ${names}`}.`;
  }
  if (expiry.at * 1000 <= Date.now()) return "It is overdue. Unless it is used, a coming collection removes it.";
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

/** @param {string} cache @param {string} path */
function deletion(cache, path) {
  /** @param {boolean} dry_run */
  const remove = async (dry_run) => {
    const reply = await call("POST caches/*/remove", [cache], { paths: [path.slice(0, HASH_LENGTH)], dry_run });
    if (reply.absent.length > 0) throw new Error("the cache no longer has this path");
    const remedy = about.admin ? "unpin it first" : "ask the person who runs this node to unpin it";
    if (reply.pinned.length > 0) throw new Error(`${reply.caveats?.at(-1)?.text}; ${remedy}`);
    return reply;
  };
  const effects = async () => {
    const { needed_by = [] } = await remove(true);
    return [
      note("It leaves this cache, here and on each member that learns of this. A new push restores it."),
      needed_by.length > 0 && h("p", {}, (await call("GET advice")).needed_paths),
      bullets(needed_by),
    ];
  };
  return dangerous("Delete", path, effects, async () => {
    const reply = await remove(false);
    location.hash = "paths";
    conclude(`Deleted ${path}`, reply);
  });
}

/** @param {string} cache @param {PathReport} report */
const closure = (cache, report) => card("Closure, largest first",
  table(report.closure.map(({ path, nar_size }) => ({ Path: pathLink(cache, path), Size: bytes(nar_size) })), ""),
  report.closure_paths > report.closure.length && note(`And ${count(report.closure_paths - report.closure.length, "smaller path")}.`),
  report.closure_missing > 0 && note(`It also needs ${count(report.closure_missing, "path")} from other caches.`));

/** @param {string} cache @param {string} path */
function details(cache, path) {
  const [hash, name] = [path.slice(0, HASH_LENGTH), path.slice(HASH_LENGTH + 1)];
  const reload = () => region.reload();
  // Versions of a package have the same name, so the hash is part of the pin's.
  const proposal = `${name.slice(0, 99).replace(/^\.|[?=]/g, "_")}-${hash.slice(0, 7)}`;
  // The form stands outside the region, so that an update keeps what was typed.
  const pinning = Object.assign(pinForm(cache, path, proposal, reload), { hidden: true });
  const below = h("div");
  const load = async () => {
    const { store_dir, rights } = findCache(cache);
    const report = await call("GET caches/*/paths/*", [cache, hash]);
    const isCached = !report.from_nix_store;
    pinning.hidden = !isCached || !about.admin || report.pins.length > 0;
    update(below, closure(cache, report));
    return [
      card(`${isCached ? "In" : "Shared with the readers of"} “${cache}”`,
        snippet(`${store_dir}/${report.path}`),
        figures({ Size: bytes(report.nar_size), Closure: count(report.closure_paths, "path"), "Size of the closure": bytes(report.closure_bytes) }),
        isCached && h("p", {}, pushed(report.pushed_by)),
        h("p", {}, isCached
          ? stored(report)
          : "Members fetch it from this machine's Nix store. The cache has no copy until it is pushed."),
        isCached && Boolean(rights.d) && deletion(cache, report.path)),
      isCached && lifetime(cache, report),
      about.admin && report.pins.length > 0 && pinTable(cache, report.pins, reload),
    ];
  };
  /** @type {ReturnType<typeof live>} */
  const region = live(5, () => load().catch((error) => {
    pinning.hidden = true;
    update(below);
    throw error;
  }));
  return [title(name), region, pinning, below];
}

/** @param {string[]} parts */
export const paths = ([cache, path]) => (path ? details(cache, path) : search(cache));
