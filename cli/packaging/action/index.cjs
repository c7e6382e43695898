// Runs `attic-node ci start` as the action's step, and `ci finish` after the job.
// The file's name keeps it a CommonJS module in a repository of "type": "module".

const { spawnSync } = require("node:child_process");
const { accessSync, appendFileSync, constants, existsSync, readFileSync } = require("node:fs");

/** The variables that the program and Nix read. */
const NEEDED = /^(ATTIC_NODE_\w+|ACTIONS_ID_TOKEN_REQUEST_\w+|GITHUB_(RUN_ID|RUN_ATTEMPT|JOB)|RUNNER_(NAME|TEMP)|NIX_\w+|SSL_CERT_\w+|(https?|all|no)_proxy)$/i;

const DEPENDABOT = "dependabot[bot]";
const DEPENDABOT_EVENTS = /^(pull_request(_review(_comment)?)?|push|create|deployment(_status)?)$/;

/** @param {string} name */
const input = (name) => (process.env[`INPUT_${name.toUpperCase()}`] ?? "").trim();

/** @param {string} text */
const quote = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** Root and the owner of a single-user Nix need no sudo. */
function ownsNix() {
  try {
    accessSync("/nix/var/nix", constants.W_OK);
    return true;
  } catch {
    return process.getuid?.() === 0;
  }
}

/** Source: "Using secrets in GitHub Actions" and "Troubleshooting Dependabot on GitHub Actions" in GitHub's docs. */
function getsNoSecrets() {
  const { GITHUB_EVENT_NAME: name = "", GITHUB_EVENT_PATH: file, GITHUB_ACTOR: actor } = process.env;
  if (actor === DEPENDABOT && DEPENDABOT_EVENTS.test(name)) return true;
  if (!file || !name.startsWith("pull_request")) return false;
  const { head, base, user } = JSON.parse(readFileSync(file, "utf8")).pull_request ?? {};
  if (name === "pull_request_target") return actor === DEPENDABOT && user?.login === DEPENDABOT;
  return head?.repo?.full_name !== base?.repo?.full_name;
}

/**
 * Secrets go through the environment, where other users cannot see them. sudo would log the values of the variables
 * that it keeps, so a shell behind it reads them from standard input.
 * @param {string[]} args
 * @returns {number} the program's exit code
 */
function run(args) {
  const given = ["ticket", "endpoint", "token"].filter(input).map((name) => [`ATTIC_NODE_${name.toUpperCase()}`, input(name)]);
  const env = { ...process.env, ...Object.fromEntries(given) };
  // sudo also replaces PATH, on which both programs lie.
  const kept = Object.entries(env).filter(([name]) => name === "PATH" || NEEDED.test(name));
  const assignments = kept.map(([name, value]) => `${name}=${quote(value ?? "")}`);
  const script = `export HOME=/root ${assignments.join(" ")}; exec "$@"\n`;
  const needsSudo = !ownsNix();
  const sudo = needsSudo ? ["sudo", "--non-interactive", "sh", "-s", "--"] : [];
  const [program, ...words] = [...sudo, input("program") || "attic-node", "ci", ...args];
  const { status, error } = spawnSync(program, words, { env, input: needsSudo ? script : undefined, stdio: ["pipe", "inherit", "inherit"] });
  if (error) console.log(`::error::cannot run ${program}: ${error.message}`);
  return status ?? 1;
}

if (process.env.STATE_phase === undefined) {
  /** @param {string} phase */
  const save = (phase) => appendFileSync(process.env.GITHUB_STATE ?? "", `phase=${phase}\n`);
  save("started");
  const options = input("audience") ? [`--audience=${input("audience")}`] : [];
  for (const name of ["pull", "exclude"]) {
    for (const word of input(name).split(/[\s,]+/).filter(Boolean)) options.push(`--${name}=${word}`);
  }
  if (input("size-max")) options.push(`--size-max=${input("size-max")}`);
  if (input("logs").toLowerCase() === "true") options.push("--logs");
  if (input("allow-read-only").toLowerCase() === "true" || getsNoSecrets()) options.push("--allow-read-only");
  process.exitCode = run(["start", ...options, "--", input("cache") || "main"]);
  // A start that fails cleans up itself.
  if (process.exitCode !== 0) save("failed");
} else if (process.env.STATE_phase === "started") {
  // A line is one path if that exists, so that a name may have spaces.
  const paths = input("paths").split(/\s*\n\s*/).flatMap((line) => (existsSync(line) ? [line] : line.split(/\s+/)));
  process.exitCode = run(["finish", ...paths.filter(Boolean).map((path) => `--path=${path}`)]);
}
