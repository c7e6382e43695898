// The members of the cluster: their state and rights, inviting and revoking.

import { call } from "./api.js";
import { announce, button, card, dangerous, field, form, h, live, modal, note, prose, select, snippet, table, title, update } from "./dom.js";
import { badges } from "./mesh.js";
import { asAdmin, bytes, date, shortId } from "./words.js";

/** @type {Record<string, string>} */
const TONES = { connected: "good", away: "away", banned: "error" };

/** @param {string} text @param {Child[]} details */
const withDetails = (text, ...details) => h("div", {}, text, ...details.map((it) => it && h("div", { class: "soft" }, it)));

/** @param {string[]} patterns */
const caches = (patterns) => (patterns.includes("*") ? "all" : patterns.join(", ").replace(/^-public\b/, "public caches") || "nothing");

/** @param {Peer} peer */
function route(peer) {
  if (peer.route === "relayed") return `through ${peer.via_name}`;
  if (peer.route === "out_of_reach") return `out of reach, seen by ${peer.via_name}`;
  const [, , host, , port] = peer.address?.split("/") ?? [];
  const address = host && (peer.direction === "inbound" ? host : `${host}:${port}`);
  return peer.route === "direct" ? `direct, ${address}` : address;
}

/** @param {string[]} names @param {string} program */
const rotations = (names, program) =>
  names.length > 0 && h("div", {}, prose("It may know the signing keys of these caches. Quarantine what it may have pushed, then replace them and end each old key:"),
    snippet(names.map((name) => `${program} key rotate ${name}\n${program} key retire ${name} KEY`).join("\n")));

/** @param {Peer} peer @param {(reply: RightsReply) => Promise<void>} done */
function editRights(peer, done) {
  const [read, write] = [peer.read, peer.write].map((list) => h("input", { value: list.join(" "), autocapitalize: "off", spellcheck: "false" }));
  const role = select(["member", "keeper", "administrator"]);
  role.value = peer.admin ? "administrator" : peer.role;
  const explanation = note("");
  role.onchange = () => {
    read.disabled = write.disabled = role.value === "administrator";
    explanation.textContent = read.disabled
      ? "An administrator controls the cluster and reads every private cache. Only a new cluster undoes this against its will."
      : "Names of caches, with spaces between them; * matches any characters. A keeper writes the bucket.";
  };
  role.dispatchEvent(new Event("change"));
  /** @param {HTMLInputElement} input */
  const words = (input) => input.value.split(/[\s,]+/).filter(Boolean);
  const save = async () => {
    dialog.close();
    if (role.value === "administrator") return done(await call("PUT peers/*/admin", [peer.node]));
    if (peer.admin) await call("DELETE peers/*/admin", [peer.node]);
    return done(await call("PATCH peers/*/rights", [peer.node], { role: role.value, read: words(read), write: words(write) }));
  };
  const editor = form([field("Role", role), field("Reads", read), field("Writes", write), explanation], "Save", save);
  editor.append(button("Cancel", () => dialog.close()));
  const dialog = modal(`Rights of ${peer.name ?? peer.node}`, editor);
}

/** @param {string} program */
function members(program) {
  const advice = h("div", { role: "status" });
  /** @param {Peer} peer */
  const revoke = async (peer) => {
    const { caches = [], keys_to_rotate = [], open_tickets = [], was_admin } = await call("POST peers/*/revoke", [peer.node], {});
    update(advice,
      was_admin && prose(`It was an administrator. If somebody else may read its disk, run \`${program} cluster refound\`.`),
      ...open_tickets.map((id) => prose(`An open ticket lets it in again. Withdraw it: \`${program} ticket revoke ${id}\``)),
      rotations(keys_to_rotate, program),
      caches.length > 0 && prose(`It made these caches, which only new ones can replace: ${caches.join(", ")}.`));
    await list.reload();
    announce("Revoked.");
  };
  /** @param {RightsReply} reply */
  const changed = async ({ pending, unknown_caches, keys_to_rotate }) => {
    update(advice, unknown_caches.length > 0 && prose(`No cache matches: ${unknown_caches.join(", ")}.`), rotations(keys_to_rotate, program));
    await list.reload();
    announce(pending ? "Saved. It gains the rights when it next meets an administrator." : "Saved.");
  };
  /** @param {Peer} peer @param {boolean} mayChange */
  const row = (peer, mayChange) => {
    const name = peer.name ?? peer.node;
    const problems = peer.verdict?.problems ?? [];
    const tone = problems[0]?.severity ?? TONES[peer.state];
    const health = peer.verdict && problems.length === 0 ? ", healthy" : "";
    const state = h("span", { class: `dot ${tone}` }, (peer.is_self ? "this machine" : peer.state) + health);
    const seen = peer.state !== "connected" && peer.last_seen ? `last seen ${date(peer.last_seen)}` : null;
    return {
      Machine: withDetails(peer.name ?? "", h("code", { title: peer.node }, shortId(peer.node)), `version ${peer.version ?? "unknown"}`),
      State: h("div", {}, state, withDetails("", ...problems.map(({ title }) => `${title}.`), route(peer), seen, peer.reason,
        peer.needs_upgrade && "needs an upgrade to carry paths through a relay"), badges(peer)),
      Rights: withDetails(`${peer.admin ? "administrator" : peer.role}${peer.pending ? " (pending)" : ""}`,
        !peer.admin && `reads ${caches(peer.read)}`, !peer.admin && `writes ${caches(peer.write)}${peer.no_key ? " (no key)" : ""}`),
      Traffic: !peer.is_self && withDetails("", `${bytes(peer.sent_bytes)} sent`, `${bytes(peer.received_bytes)} received`),
      ...(mayChange && {
        Actions: !peer.is_self && h("div", { class: "row" },
          button("Rights", () => editRights(known.get(peer.node) ?? peer, changed), { "aria-label": `Rights of ${name}` }),
          dangerous("Revoke", name, "It is shut out of the cluster, and needs a new ticket to return.", () => revoke(peer))),
      }),
    };
  };
  /** A row that looks the same keeps its buttons, so they look the member up. @type {Map<string, Peer>} */
  const known = new Map();
  const list = live(3, async () => {
    const peers = await call("GET peers?all=true&verdicts=true");
    for (const peer of peers) known.set(peer.node, peer);
    const mayChange = peers.some((peer) => peer.is_self && peer.admin);
    const present = peers.filter((peer) => peer.state !== "left");
    const left = peers.length - present.length;
    return [
      present.length > 0 && table(present.map((peer) => row(peer, mayChange)), ""),
      left > 0 && note(`${left} ${left === 1 ? "machine has" : "machines have"} left lately.`),
      present.length < 2 && note("This is the only machine."),
      present.length > 1 && !mayChange && note("Only an administrator can invite, revoke and change rights."),
    ];
  });
  return card("Members", list, advice);
}

/** @param {string} program */
async function tickets(program) {
  // A node in no cluster has none.
  const known = await call("GET cluster/tickets").catch(() => []);
  const rows = known.filter(({ withdrawn }) => !withdrawn).map(({ id, uses_left, role, read, write, expires }) => ({
    Ticket: h("code", {}, id),
    Admits: uses_left === undefined ? "any number" : `${uses_left} more`,
    Grants: withDetails(role, `reading ${caches(read)}`, `writing ${caches(write)}`),
    Expires: date(expires),
  }));
  return rows.length > 0 ? [table(rows, ""), prose(`These are the valid tickets that this node knows. \`${program} ticket revoke ID\` withdraws one.`)] : [];
}

/** @param {About} about */
function invitation(about) {
  const names = about.caches.map(({ name }) => name);
  const [read, write] = [select(["public caches", "all caches", ...names]), select(["no cache", ...names])];
  const result = h("div", { role: "status" });
  const invite = async () => {
    const terms = {
      role: "member",
      read: [["-public", "*"][read.selectedIndex] ?? read.value],
      write: write.selectedIndex ? [write.value] : [],
      expires_seconds: 7 * 86400,
      uses: 1,
    };
    const command = await call("POST advice/install", [], terms);
    const { ticket } = await call("POST cluster/invites", [], terms);
    update(result,
      prose("Run this on the new machine within 7 days, in a network from which it reaches this one. It works once; treat it like a password."),
      snippet(command.replace("TICKET", ticket)),
      !about.service && prose("For a node in the foreground, run `attic-node join TICKET` instead."));
  };
  return card("Invite a machine", form([field("It may read", read), field("It may push to", write)], "Make a ticket", invite), result,
    live(3, () => tickets(asAdmin(about))));
}

/** @param {About} about */
export function machines(about) {
  const inviting = live(0, async () => {
    const self = (await call("GET peers?all=true")).find(({ is_self }) => is_self);
    // The first ticket makes the cluster.
    return [(!self || self.admin) && invitation(about)];
  });
  return [title("Machines"), members(asAdmin(about)), inviting];
}
