// The other members of the cluster: their state, inviting and revoking.

import { call } from "./api.js";
import { announce, card, dangerous, field, form, h, live, prose, select, snippet, table, title, update } from "./dom.js";
import { bytes } from "./words.js";

/** @type {Record<string, string>} */
const TONES = { connected: "good", away: "warning", left: "notice", banned: "error" };

function members() {
  const advice = h("div", { role: "status" });
  /** @param {Peer} peer */
  const revoke = async (peer) => {
    const { caches = [] } = await call("POST peers/*/revoke", [peer.node], {});
    update(advice,
      prose("If it could push to a cache, it still has the key: replace that with `attic-node key rotate CACHE`."),
      caches.length > 0 && prose(`It made these caches, which only new ones can replace: ${caches.join(", ")}.`));
    await list.reload();
    announce("Revoked.");
  };
  /** @param {Peer} peer */
  const row = (peer) => ({
    Machine: h("span", {}, peer.name, " ", h("code", { class: "soft", title: peer.node }, peer.node.slice(-6))),
    State: h("span", { class: `dot ${TONES[peer.state]}` }, peer.state, peer.reason && `: ${peer.reason}`),
    Role: peer.role,
    Version: peer.version ?? "unknown",
    "Sent to it": bytes(peer.sent_bytes),
    Received: bytes(peer.received_bytes),
    Action: dangerous("Revoke", peer.name ?? peer.node, "It is shut out of the cluster, and needs a new ticket to return.", () => revoke(peer)),
  });
  const list = live(3, async () => [table((await call("GET peers")).map(row), "This is the only machine.")]);
  return card("Other members", list, advice);
}

/** @param {About} about */
function invitation(about) {
  const names = about.caches.map(({ name }) => name);
  const [read, write] = [select(["all caches", ...names]), select(["no cache", ...names])];
  const result = h("div", { role: "status" });
  const invite = async () => {
    const { ticket } = await call("POST cluster/invites", [], {
      role: "member",
      read: [read.selectedIndex ? read.value : "*"],
      write: write.selectedIndex ? [write.value] : [],
      expires_seconds: 7 * 86400,
      uses: 1,
    });
    update(result,
      prose("Run this on the new machine within 7 days. It works once; treat it like a password."),
      snippet(`sudo attic-node install ${ticket}`));
  };
  return card("Invite a machine", form([field("It may read", read), field("It may push to", write)], "Make a ticket", invite), result);
}

/** @param {About} about */
export const machines = (about) => [title("Machines"), members(), invitation(about)];
