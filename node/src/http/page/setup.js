// How to make Nix use a cache: by the service, or by hand, with the address at which this visitor reached the node.

import { about, call } from "./api.js";
import { button, card, field, h, live, note, prose, select, snippet, title, update } from "./dom.js";
import { adminCommand, command } from "./words.js";

/** The name of a key may hold any visible character. @param {string} text */
const nixString = (text) => `"${text.replace(/["\\$]/g, "\\$&")}"`;

/** @param {string} url @param {string[]} keys @returns {Record<string, Child[]>} */
function platforms(url, keys) {
  const lines = `extra-substituters = ${url}\nextra-trusted-public-keys = ${keys.join(" ")}`;
  /** @param {string} restart */
  const shell = (restart) => [
    prose("Run this in a terminal. With Determinate Nix, the file is `/etc/nix/nix.custom.conf`."),
    snippet(`sudo tee -a /etc/nix/nix.conf <<'END'\n\n${lines}\nEND\nsudo ${restart}`),
  ];
  /** @param {string} name */
  const attributes = (name) => snippet(
    `${name} = {\n  extra-substituters = [ ${nixString(url)} ];\n` +
    `  extra-trusted-public-keys = [ ${keys.map(nixString).join(" ")} ];\n};`);
  return {
    Linux: shell("systemctl restart nix-daemon"),
    macOS: shell("launchctl kickstart -k system/org.nixos.nix-daemon"),
    "NixOS, nix-darwin": [prose("Add this to the system's configuration, and rebuild."), attributes("nix.settings")],
    Flake: [prose("Add this to `flake.nix`. Nix follows it only for its `trusted-users`."), attributes("nixConfig")],
  };
}

/** @param {CacheView} cache */
function byHand(cache) {
  const publicUrl = isHere() && about.public_url;
  const url = new URL(cache.name, publicUrl || location.href);
  const panel = h("div");
  const needsToken = !cache.public || (publicUrl ? cache.closed_at_public_url : cache.needs_token);
  const guess = navigator.userAgent.includes("Macintosh") ? "macOS" : isHere() && about.shell?.is_nixos ? "NixOS" : "Linux";
  /** @type {HTMLButtonElement[]} */
  const choices = [];
  for (const [name, content] of Object.entries(platforms(url.href, [cache.public_key, ...cache.old_public_keys]))) {
    const choose = () => {
      for (const choice of choices) choice.ariaPressed = String(choice.textContent === name);
      panel.replaceChildren(h("div", {}, ...content));
    };
    choices.push(button(name, choose, { "aria-pressed": "false" }));
    if (name.startsWith(guess)) choose();
  }
  return h("div", {},
    prose("This is for machines without attic-node. Nix trusts these keys until you remove them, even after they were retired."),
    h("div", { class: "row", role: "group", "aria-label": "Platform" }, ...choices),
    panel,
    needsToken && prose("Nix also needs your token for this cache. Make this the first line of its `netrc-file`, usually `/etc/nix/netrc`:"),
    needsToken && snippet(`machine ${url.hostname} login x password TOKEN`),
    needsToken && prose(`On the node's machine, \`${tokenCommand(cache.name)}\` prints one.`));
}

/** @param {string} cache */
const tokenCommand = (cache) => adminCommand(`token create --sub NAME --validity 1y --pull ${cache}`);

/** What a colleague without a token has to do. @returns {Child[]} */
export const askForToken = (cache = "main") => [
  prose(`At this address, “${cache}” needs a token. Ask the person who runs this node for one. They run:`),
  snippet(tokenCommand(cache)),
  prose("Sign in with it to see the lines for Nix. Or, with attic-node installed, run this and paste it:"),
  snippet(`attic-node login team ${quotedEndpoint()} -\nattic-node use team:${cache}`),
];

/** Whether the visitor is on the node's machine. */
const isHere = () => /^(localhost|127(\.\d+){3}|\[::1\])$/.test(location.hostname);

/** The node's address for this visitor, with the path below which a proxy serves it. */
const endpoint = () => new URL(".", location.href).href.slice(0, -1);

const quotedEndpoint = () => `'${endpoint().replaceAll("'", "%27")}'`;

/** @param {Advice} advice @param {CacheView} cache */
function fetching(advice, cache) {
  const unreachable = isHere() && !about.public_url && prose(advice.loopback_address);
  if (!about.service) return h("div", {}, byHand(cache), unreachable);
  const inModule = cache.public ? advice.module_for_public_cache : advice.module_for_private_cache;
  return h("div", {},
    prose("On this node's machine, and on members that have this cache, the service keeps Nix's keys up to date. " +
      "`attic-node doctor` shows whether Nix uses the cache there. If it does not:"),
    !(isHere() && about.shell?.is_nixos) && snippet(`sudo attic-node use ${cache.name} --system`),
    prose(`With the module for NixOS or nix-darwin, ${inModule}.`),
    h("details", isHere() ? {} : { open: "" }, h("summary", {}, "Other machines"), unreachable || byHand(cache)));
}

/** @param {CacheView[]} caches */
function pushing(caches) {
  const writable = caches.filter(({ rights }) => rights.w);
  const names = (writable.length > 0 ? writable : caches).map(({ name }) => name);
  const cache = select(names);
  if (names.includes("main")) cache.value = "main";
  const isDirect = isHere() && about.shell && endpoint() === location.origin;
  const panel = h("div");
  const show = () => update(panel, snippet(isDirect
    ? adminCommand(`push ${cache.value} ./result`)
    : `ATTIC_NODE_TOKEN=TOKEN attic-node --endpoint ${quotedEndpoint()} push ${cache.value} ./result`));
  cache.onchange = show;
  show();
  return card("Push your builds",
    prose(isDirect
      ? `\`${command("status")}\` tells whether this machine's builds are safely copied to others. To push a result by hand:`
      : writable.length > 0 ? "Your token may push. Put it in the place of TOKEN:"
      : "Ask the person who runs this node for a token. Then:"),
    names.length > 1 && field("Cache", cache),
    panel);
}

/** @param {Advice} advice */
const office = (advice) => card("Set up an office",
  prose("The other machines get each new build, and the programs that cache.nixos.org has signed. " +
    "Builds are there while their laptop is off, and expire after 30 days without use."),
  prose(`${advice.what_leaves} ${advice.trust}`),
  snippet(advice.office_commands));

/** A tenant's cache is offered only to her, and on its own page. @param {CacheView} cache */
const isForeign = (cache) => cache.tenant && (about.admin || !cache.rights.r);

export function setup() {
  const named = decodeURIComponent(location.pathname.split("/").at(-1) ?? "");
  return [title("Use this Nix cache"), live(0, async () => {
    const advice = await call("GET advice", [], undefined, null);
    const caches = about.caches.filter((cache) => named ? cache.name === named : !isForeign(cache));
    if (caches.length === 0 && about.visitor) return [card("You need a token", ...askForToken(/^[\w+-]+$/.test(named) ? named : undefined))];
    if (caches.length === 0) {
      return [h("p", {}, named ? `No public cache is called “${named}”.` : "This node has no public cache."), note("Sign in to see private caches.")];
    }
    return [
      note("Nix downloads from here what your colleagues have built already."),
      ...caches.map((cache) => card(`Fetch from “${cache.name}”`, fetching(advice, cache))),
      about.visitor && !named && !caches.some(({ name }) => name === "main") && card("The team's own cache", ...askForToken()),
      pushing(caches),
      !about.service && !about.in_cluster && office(advice),
    ];
  })];
}
