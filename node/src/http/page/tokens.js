// The tokens that this node has issued: listing, issuing and revoking.

import { about, call } from "./api.js";
import { card, conclude, dangerous, field, form, h, live, liveSelect, note, prose, select, snippet, table, title, update } from "./dom.js";
import { date } from "./words.js";

/** @type {Record<string, string>} */
const RIGHTS = { r: "pull", w: "push", d: "delete", cc: "create", cr: "configure", cq: "set retention", cd: "destroy", pin: "pin" };
const CHOICES = [{ r: 1 }, { r: 1, w: 1 }, { r: 1, w: 1, d: 1 }];

/** @param {Rights} rights */
const inWords = (rights) => Object.keys(rights).map((right) => RIGHTS[right]).join(", ");

/** @param {HTMLElement} result @param {() => Promise<void>} reload */
function issuing(result, reload) {
  const subject = h("input", { required: "" });
  const [cache, rights] = [liveSelect(() => about.caches.map(({ name }) => name)), select(CHOICES.map(inWords))];
  const days = h("input", { type: "number", min: "1", max: "36500", value: "90", required: "" });
  const issue = async () => {
    const reply = await call("POST tokens", [], {
      subject: subject.value.trim(),
      validity_seconds: days.valueAsNumber * 86400,
      caches: { [cache.value]: CHOICES[rights.selectedIndex] },
    });
    update(result, prose("Copy it now: it is not shown again."), snippet(reply.token));
    result.dataset.token = reply.id;
    if (reply.caveats) conclude(`Issued the token of ${reply.subject}`, reply);
    await reload();
  };
  const fields = [field("Person or job", subject), field("Cache", cache), field("Rights", rights), field("Days", days)];
  return card("Issue a token", form(fields, "Issue", issue), result);
}

export function tokens() {
  const issued = h("div", { role: "status" });
  /** @param {Token} token */
  const revoke = async ({ id, subject }) => {
    conclude(`Revoked the token of ${subject}`, await call("POST tokens/revoke", [], { id }));
    await list.reload();
  };
  /** @param {Token} token */
  const row = (token) => ({
    For: h("span", {}, token.subject, " ", h("code", { class: "soft" }, token.id)),
    Rights: Object.entries(token.caches).map(([cache, rights]) => `${cache}: ${inWords(rights)}`).join("; "),
    "Valid until": token.revoked_at ? "revoked" : date(token.expires_at),
    Action: !token.revoked_at && dangerous("Revoke", `the token of ${token.subject} (${token.id.slice(0, 7)})`,
      () => [note("It stops working for good, here and on each member that learns of this.")], () => revoke(token)),
  });
  const list = live(5, async () => {
    const all = await call("GET tokens");
    if (all.some(({ id, revoked_at }) => revoked_at && id === issued.dataset.token)) update(issued);
    return [table(all.map(row), "This node has issued no token.")];
  });
  return [title("Tokens"), issuing(issued, list.reload), card("Issued by this node", list)];
}
