// Requests to the node, its latest description of itself, and the token, which lives in this tab alone.

const KEY = "attic-node-token";
const SESSION_KEY = "attic-node-session";
const ENDED_KEY = "attic-node-ended-sessions";
const ENDED_MAX = 100;
const NO_ANSWER = "the node did not answer";

/** The node answered, but with an error. */
export class Refusal extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** Set before the first view is shown, and replaced by each health check. @type {About} */
export let about;

/** @param {About} latest */
export function setAbout(latest) {
  about = latest;
}

/** A page in the browser's history may have its own copy of the tab's storage, so all copies must learn of a sign-out. */
const endedSessions = () => localStorage.getItem(ENDED_KEY)?.split(" ") ?? [];

export function currentToken() {
  const session = sessionStorage.getItem(SESSION_KEY);
  if (session !== null && endedSessions().includes(session)) sessionStorage.clear();
  return sessionStorage.getItem(KEY);
}

export const isSignedIn = () => currentToken() !== null;

export function signOut() {
  const session = sessionStorage.getItem(SESSION_KEY);
  if (session !== null) localStorage.setItem(ENDED_KEY, [...endedSessions(), session].slice(-ENDED_MAX).join(" "));
  sessionStorage.clear();
}

/** @param {string} pasted */
export async function signIn(pasted) {
  const token = pasted.replace(/^\W*Bearer\s|[^!-~]|["'`]/gi, "");
  await call("GET about?shell=true", [], undefined, token);
  sessionStorage.setItem(SESSION_KEY, crypto.getRandomValues(new Uint32Array(2)).join("-"));
  sessionStorage.setItem(KEY, token);
}

/**
 * @template {keyof Answers} Route
 * @param {Route} route
 * @param {string[]} parts one for each `*` of the route
 * @param {object} [body]
 * @returns {Promise<Answers[Route]>}
 */
export async function call(route, parts = [], body, token = currentToken()) {
  let next = 0;
  const [method, path] = route.replace(/\*/g, () => encodeURIComponent(parts[next++])).split(" ");
  const response = await fetch(`_node/v1/${path}`, {
    method,
    body: JSON.stringify(body),
    cache: "no-store",
    headers: { "Content-Type": "application/json", ...(token !== null && { Authorization: `Bearer ${token}` }) },
    signal: AbortSignal.timeout(route.startsWith("GET about") ? 10_000 : 120_000),
  }).catch(() => {
    throw new Error(NO_ANSWER);
  });
  if (response.ok) return JSON.parse((await response.text()) || "null");
  // The node's own errors are JSON. A proxy answers with these codes in its place.
  const message = [502, 503, 504].includes(response.status) ? NO_ANSWER : `the answer was ${response.status}`;
  const error = await response.json().catch(() => ({ message }));
  throw new Refusal(response.status, error.message);
}
