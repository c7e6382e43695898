// The frame of the page: navigation, signing in, and the node's health.

import { Refusal, about, call, currentToken, isSignedIn, setAbout, signIn, signOut } from "./api.js";
import { announce, banner, button, byId, card, changeView, field, form, h, note, prose, refreshFollowers, snippet, title, update } from "./dom.js";
import { machines } from "./machines.js";
import { overview } from "./overview.js";
import { paths } from "./paths.js";
import { askForToken, setup } from "./setup.js";
import { tokens } from "./tokens.js";
import { command } from "./words.js";

/** @typedef {(parts: string[]) => Child[]} View */

/** @returns {Problem} */
const outage = () => ({
  severity: "error",
  title: "The node does not answer",
  detail: "",
  remedy: `Run \`${about ? command("doctor") : "attic-node doctor"}\` on its machine. This page keeps trying.`,
});

/** Whether the last health check has failed. */
let isDown = false;
/** Whether the page has gone into the browser's history. */
let isHidden = false;

function render() {
  /** @type {Record<string, View>} */
  const views = {
    Use: setup,
    ...(isSignedIn() && { Overview: overview, Paths: paths }),
    ...(about.admin && { Machines: machines, Tokens: tokens }),
  };
  // The page of a cache is for those who want to use it.
  const isOfCache = !location.pathname.endsWith("/");
  const [wanted, ...parts] = (location.hash.slice(1) || (isOfCache ? "use" : "overview")).split("/");
  const current = Object.keys(views).find((name) => name.toLowerCase() === wanted);
  const links = Object.keys(views).map((name) =>
    h("a", { href: `#${name.toLowerCase()}`, "aria-current": name === current ? "page" : "false" }, name));
  update(byId("views"), ...(isSignedIn() ? links : []));
  update(byId("account"), isSignedIn() ? button("Sign out", leave)
    : current ? h("a", { href: "#overview" }, "Sign in") : h("a", { href: "#use" }, "Use this cache"));
  const fallback = isSignedIn() ? unavailableView : signInView;
  byId("view").replaceChildren(h("div", {}, ...(current ? views[current](parts) : fallback())));
  document.title = `${current ?? (isSignedIn() ? "Not available" : "Sign in")} · ${about.machine ?? "attic-node"}`;
}

function navigate() {
  if (!about || isHidden) return;
  changeView();
  showHealth();
  render();
  document.querySelector("h1")?.focus();
}

function leave() {
  signOut();
  location.replace(location.pathname);
}

const unavailableView = () => [
  title("This view is not available"),
  note(about.admin ? "Choose one from the list above." : "Your token opens the views in the list above. The others need the admin token."),
];

function signInView() {
  const token = h("input", { type: "password", required: "", autocomplete: "off" });
  const usualDirectory = about.service ? "/var/lib/attic-node" : "~/.local/share/attic-node";
  const submit = async () => {
    const wasVisitor = about.visitor;
    await signIn(token.value);
    await checkHealth();
    if (wasVisitor && !about.admin) history.replaceState(null, "", "#use");
    navigate();
  };
  if (about.visitor) {
    return [
      title("Sign in to use this cache"),
      card("1. Get a token", ...askForToken()),
      card("2. Paste it", form([field("Token", token)], "Sign in", submit), note("It stays in this tab. The admin token works too.")),
    ];
  }
  return [
    title("Sign in to see this node at work"),
    note("The dashboard shows the builds and time that the cache has saved, the members and their traffic, and who stores each path."),
    card("1. Print the admin token",
      prose(`Run this on the node's machine. ${about.shell ? "" : "If the node has another data directory, the file is there. "}The demo prints its token.`),
      snippet(`${about.service ? "sudo " : ""}cat ${about.shell?.token_file ?? `${usualDirectory}/admin-token`}`)),
    card("2. Paste it", form([field("Token", token)], "Sign in", submit),
      note("It stays in this tab. Any other token works too, and shows the caches that it may read.")),
    h("p", {}, "Nix needs no sign-in for a public cache: ", h("a", { href: "#use" }, "see how to set it up"), "."),
  ];
}

function showHealth() {
  const problems = isDown ? [outage()] : about.problems.filter((problem) => !problem.for_administrator);
  const isHealthy = problems.every(({ severity }) => severity === "notice");
  /** @param {Problem} problem */
  const show = ({ severity, title, detail, remedy }) => banner(severity, `${title}.`, detail && note(detail), prose(remedy));
  // A closed laptop is everyday life, so notices are folded away, and no news for somebody who looks for a path.
  const isForOperator = ["#overview", "#machines"].includes(location.hash) || (!location.hash && isSignedIn());
  const notices = isForOperator ? problems.filter(({ severity }) => severity === "notice") : [];
  const isOpen = byId("health").querySelector("details")?.open;
  update(byId("health"),
    isHealthy && !about.visitor && banner("good", "This node is healthy."),
    ...problems.filter(({ severity }) => severity !== "notice").map(show),
    notices.length > 0 && h("details", isOpen ? { open: "" } : {},
      h("summary", { class: "soft" }, notices.map(({ title }) => `${title}.`).join(" ")), ...notices.map(show)));
}

/** The part of the node's description on which the views depend. @param {About} about */
const outline = ({ caches, in_cluster }) => JSON.stringify([caches, in_cluster]);

/** @returns {Promise<void>} */
async function checkHealth() {
  const token = currentToken();
  try {
    const answer = await call("GET about?shell=true");
    // After a sign-in, a late response would bring the earlier rights back.
    if (token !== currentToken() || isHidden) return;
    const isFirst = !about;
    const hasChanged = isFirst || isDown || outline(answer) !== outline(about);
    setAbout(answer);
    if (isDown) byId("message").replaceChildren();
    isDown = false;
    update(byId("names"), about.machine ?? "attic-node",
      about.machine && h("small", {}, about.cluster ? `in cluster ${about.cluster}` : "in no cluster"));
    update(byId("version"), `attic-node ${about.version} at ${location.host}`);
    if (isFirst) render();
    else if (hasChanged) refreshFollowers();
  } catch (error) {
    if (token !== currentToken() || isHidden) return;
    if (error instanceof Refusal && error.status === 403 && isSignedIn()) {
      signOut();
      announce(`You were signed out: ${error.message}.`, "error");
      await checkHealth();
      return navigate();
    }
    isDown = true;
  }
  showHealth();
}

async function watchHealth() {
  if (!document.hidden || !about) await checkHealth();
  setTimeout(watchHealth, 3000);
}

// The back/forward cache would show the page as it was, although its user may have signed out since.
addEventListener("pagehide", () => {
  isHidden = true;
  document.title = "attic-node";
  document.body.replaceChildren();
});
addEventListener("pageshow", ({ persisted }) => persisted && location.reload());
// A duplicate of this tab has signed out.
addEventListener("storage", () => {
  const wasSignedIn = byId("views").hasChildNodes();
  if (wasSignedIn && !isSignedIn()) leave();
});
addEventListener("hashchange", navigate);
// The last check may be old, and a view that fails must not stand below "healthy".
addEventListener("hashchange", checkHealth);
document.addEventListener("visibilitychange", checkHealth);
watchHealth();
