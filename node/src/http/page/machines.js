// The members of the cluster: their state and rights, inviting and revoking.

import { about, call } from "./api.js";
import { button, card, caveatLines, conclude, dangerous, field, form, h, live, liveSelect, modal, note, prose, select, snippet, table, title, update } from "./dom.js";
import { badges } from "./mesh.js";
import { adminCommand, bytes, date, shortId } from "./words.js";

/** @type {Record<string, string>} */
const TONES = { connected: "good", away: "away", banned: "error" };

/** The pattern that stands for all public caches. */
const PUBLIC = "-public";

/** @param {string} text @param {Child[]} details */
const withDetails = (text, ...details) => h("div", {}, text, ...details.map((it) => it && h("div", { class: "soft" }, it)));

/** @param {string[]} patterns */
const caches = (patterns) => (patterns.includes("*") ? "all" : patterns.map((it) => (it === PUBLIC ? "public caches" : it)).join(", ") || "nothing");

/** @param {Peer} peer */
function route(peer) {
  if (peer.url) return `over ${peer.url}`;
  if (peer.route === "relayed") return `through ${peer.via_name}`;
  if (peer.route === "out_of_reach") return `out of reach, seen by ${peer.via_name}`;
  const [, , host, , port] = peer.address?.split("/") ?? [];
  const address = host && (peer.direction === "inbound" ? host : `${host}:${port}`);
  return peer.route === "direct" ? `direct, ${address}` : address;
}

/** Members choose their own names, and two may have the same. @param {Peer} peer */
const fullName = ({ name, node }) => (name ? `${name} (${shortId(node)})` : node);

/** A name in another script must not reorder the text around it. @param {string} name */
const person = (name) => h("bdi", {}, name);

/** @param {Peer} peer */
const owners = ({ people }) => people && h("span", {}, "belongs to ", person(people.join(", ")));

/** @param {Peer} peer @param {() => Promise<void>} reload */
function editRights(peer, reload) {
  const [read, write] = [peer.read, peer.write].map((list) =>
    h("input", { value: list.filter((it) => it !== PUBLIC).join(" "), autocapitalize: "off", spellcheck: "false" }));
  const readsPublic = h("input", { type: "checkbox" });
  readsPublic.checked = peer.read.includes(PUBLIC);
  const role = select(["member", "keeper", "administrator"]);
  role.value = peer.admin ? "administrator" : peer.role;
  const explanation = note("");
  role.onchange = () => {
    readsPublic.disabled = read.disabled = write.disabled = role.value === "administrator";
    explanation.textContent = read.disabled
      ? "An administrator controls the cluster and reads every private cache. Only a new cluster undoes this against its will."
      : "Names of caches, with spaces between them; * matches any characters. A keeper writes the bucket.";
  };
  role.dispatchEvent(new Event("change"));
  /** @param {HTMLInputElement} input */
  const words = (input) => input.value.split(/[\s,]+/).filter(Boolean);
  const save = async () => {
    const reads = readsPublic.checked ? [PUBLIC, ...words(read)] : words(read);
    const reply = role.value === "administrator"
      ? await call("PUT peers/*/admin", [peer.node])
      : await call("PATCH peers/*/rights", [peer.node], { role: role.value, read: reads, write: words(write), demote: peer.admin });
    dialog.close();
    const isDemoted = peer.admin && role.value !== "administrator";
    const rest = isDemoted ? peer.state !== "connected" && "it is away, and if it has the cluster key, it keeps that until it is back"
      : reply.pending && "it gains the new ones when it next meets an administrator";
    conclude(`Saved the rights of ${fullName(peer)}${rest ? `; ${rest}` : ""}`, reply);
    await reload();
  };
  const editor = form([field("Role", role), field("Reads", read), field("And all public caches", readsPublic), field("Writes", write), explanation], "Save", save);
  editor.append(button("Cancel", () => dialog.close()));
  const dialog = modal(`Rights of ${fullName(peer)}`, editor);
}

/** @param {HTMLElement} invitation shown only while this node may invite */
function members(invitation) {
  /** @param {Peer} peer */
  const revoke = async (peer) => {
    conclude(`Revoked ${fullName(peer)}`, await call("POST peers/*/revoke", [peer.node], {}));
    await list.reload();
  };
  /** @param {Peer} peer */
  const revokeEffects = async (peer) => [
    note("It is shut out of the cluster, and needs a new ticket to return. The ticket that admitted it is withdrawn, unless it is a CI job. "
      + "The cluster loses the paths that only it stores, and the tokens that it has issued stop working on the others."),
    ...caveatLines(await call("GET peers/*/revocation", [peer.node])),
  ];
  /** @param {Peer} peer @param {boolean} mayChange */
  const row = (peer, mayChange) => {
    const name = fullName(peer);
    const problems = peer.verdict?.problems ?? [];
    const tone = problems[0]?.severity ?? TONES[peer.state];
    const health = peer.verdict && problems.length === 0 ? ", healthy" : "";
    const state = h("span", { class: `dot ${tone}` }, (peer.is_self ? "this machine" : peer.state) + health);
    const seen = peer.state !== "connected" && peer.last_seen ? `last seen ${date(peer.last_seen)}` : null;
    return {
      Machine: withDetails(peer.name ?? "", owners(peer), h("code", { title: peer.node }, shortId(peer.node)), `version ${peer.version ?? "unknown"}`),
      State: h("div", {}, state, withDetails("", ...problems.map(({ title }) => `${title}.`), route(peer), seen,
        peer.needs_upgrade ? "is refused, as its version is older than 0.9.0, or than 0.11.0 in a cluster with team caches: upgrade it" : peer.reason), badges(peer)),
      Rights: withDetails(`${peer.admin ? "administrator" : peer.temporary ? "CI job" : peer.role}${peer.pending ? " (pending)" : ""}`,
        !peer.admin && `reads ${caches(peer.read)}`, !peer.admin && `writes ${caches(peer.write)}${peer.no_key ? " (no key)" : ""}`),
      Traffic: !peer.is_self && withDetails("", `${bytes(peer.sent_bytes)} sent`, `${bytes(peer.received_bytes)} received`),
      ...(mayChange && {
        Actions: !peer.is_self && h("div", { class: "row" },
          button("Rights", () => editRights(known.get(peer.node) ?? peer, list.reload), { "aria-label": `Rights of ${name}` }),
          dangerous("Revoke", name, () => revokeEffects(peer), () => revoke(peer))),
      }),
    };
  };
  /** A row that looks the same keeps its buttons, so they look the member up. @type {Map<string, Peer>} */
  const known = new Map();
  const list = live(3, async () => {
    const peers = await call("GET peers?all=true&verdicts=true");
    for (const peer of peers) known.set(peer.node, peer);
    const mayChange = peers.some((peer) => peer.is_self && peer.admin);
    // The first ticket makes the cluster.
    invitation.hidden = !mayChange && peers.some((peer) => peer.is_self);
    const present = peers.filter((peer) => peer.state !== "left");
    const left = peers.filter((peer) => peer.state === "left" && !peer.temporary);
    return [
      present.length > 0 && table(present.map((peer) => row(peer, mayChange)), ""),
      ...left.map((peer) => h("p", { class: "soft" }, `${fullName(peer)} has left.`, peer.people && " It ", owners(peer))),
      present.length < 2 && note("This is the only machine."),
      present.length > 1 && !mayChange && note("Only an administrator can invite, revoke and change rights."),
    ];
  });
  return card("Members", list);
}

/** @param {Ticket} ticket */
const isValid = ({ withdrawn, uses_left }) => !withdrawn && uses_left !== 0;

/** @param {Ticket[]} tickets @param {() => Promise<void>} reload */
function ticketTable(tickets, reload) {
  /** @param {Ticket} ticket */
  const withdraw = async ({ id }) => {
    const { unheeding } = await call("POST cluster/tickets/revoke", [], { id });
    /** @type {NonNullable<Caveats["caveats"]>} */
    const caveats = unheeding.map(({ name, node }) =>
      ({ kind: "warning", text: `the member ${name ?? node} is away, and admits the ticket's holders until it meets another member` }));
    conclude("Withdrew the ticket", caveats.length > 0 ? { caveats } : null);
    await reload();
  };
  /** @param {Ticket} ticket */
  const row = (ticket) => {
    const users = [...(ticket.used_by ?? []).map(({ name, node }) => name ?? shortId(node)), ...(ticket.used_by_jobs ? ["CI jobs"] : [])];
    const effects = () => [note(`It never admits a machine again. Those that have joined stay members${ticket.used_by_jobs ? ", but CI jobs need a new ticket" : ""}.`)];
    return {
      Ticket: h("div", {}, ticket.person && h("div", {}, "for ", person(ticket.person)), h("code", {}, ticket.id)),
      Admits: withDetails(ticket.uses_left === undefined ? "any number" : ticket.uses_left ? `${ticket.uses_left} more` : "nobody: used up",
        users.length > 0 && `used by ${users.join(", ")}`),
      Grants: withDetails(ticket.role, `reading ${caches(ticket.read)}`, `writing ${caches(ticket.write)}`),
      Expires: date(ticket.expires),
      Action: isValid(ticket) && dangerous("Withdraw", `the ticket ${shortId(ticket.id)}`, effects, () => withdraw(ticket)),
    };
  };
  const rows = tickets.filter(({ withdrawn }) => !withdrawn).map(row);
  return rows.length > 0 ? [table(rows, ""), note("These are the tickets that this node knows, until they expire.")] : [];
}

/** The first ticket makes a cluster, which gets the public caches. @param {CacheView} cache */
const isOfCluster = (cache) => (about.in_cluster ? cache.shared : cache.public);

async function localCaches() {
  const names = about.caches.filter((cache) => !isOfCluster(cache)).map(({ name }) => name);
  const when = about.in_cluster ? "" : " after the first ticket";
  return names.map((name) =>
    prose(`Members do not get the local cache “${name}”. To share it${when}, run \`${adminCommand(`cache configure ${name} --share`)}\`.`));
}

function invitation() {
  // Rights name a cache as the cluster does.
  const names = () => about.caches.filter(isOfCluster).map(({ name, founded_as }) => founded_as ?? name);
  const read = liveSelect(() => ["public caches", "all caches", ...names()]);
  const write = liveSelect(() => ["no cache", ...names()]);
  const name = h("input", { maxlength: "64" });
  const result = h("div", { role: "status" });
  /** The id of the ticket that `result` shows. @type {string | undefined} */
  let shown;
  /** @type {ReturnType<typeof live>} */
  const tickets = live(3, async () => {
    const wasShown = shown;
    const known = about.in_cluster || wasShown ? await call("GET cluster/tickets") : [];
    if (wasShown && wasShown === shown && !known.filter(isValid).some(({ id }) => id === wasShown)) {
      shown = undefined;
      update(result, note("The ticket was used or withdrawn, and admits nobody any more."));
    }
    return ticketTable(known, tickets.reload);
  });
  const invite = async () => {
    const terms = {
      role: "member",
      read: [[PUBLIC, "*"][read.selectedIndex] ?? read.value],
      write: write.selectedIndex ? [write.value] : [],
      expires_seconds: 7 * 86400,
      uses: 1,
      person: name.value.trim() || undefined,
    };
    const command = await call("POST advice/install", [], terms);
    const before = about.in_cluster || shown ? await call("GET cluster/tickets") : [];
    const { ticket } = await call("POST cluster/invites", [], terms);
    shown = (await call("GET cluster/tickets")).find(({ id }) => !before.some((old) => old.id === id))?.id;
    update(result,
      prose("Run this on the new machine within 7 days:"),
      snippet(command),
      prose("It asks for this ticket. It works once; treat it like a password."),
      snippet(ticket),
      note(about.public_url ? `It also works from home, at ${about.public_url}` : "It works only in a network from which the new machine reaches this one."),
      note("On NixOS, the command prints the options for the module instead."),
      !about.service && prose("For a node in the foreground, run `attic-node join -` instead."));
  };
  return card("Invite a machine", form([field("Person", name), field("It may read", read), field("It may push to", write)], "Make a ticket", invite),
    live(0, localCaches), result, tickets);
}

export function machines() {
  const inviting = Object.assign(invitation(), { hidden: true });
  return [title("Machines"), members(inviting), inviting];
}
