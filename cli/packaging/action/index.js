// Runs `attic-node ci start` as the action's step, and `ci finish` after the job.

const { spawnSync } = require("node:child_process");
const { appendFileSync } = require("node:fs");

/** @param {string} name */
const input = (name) => (process.env[`INPUT_${name.toUpperCase()}`] ?? "").trim();

/**
 * Runs the program as root. Secrets go through the environment, where other users cannot see them.
 * @param {string[]} args
 * @returns {number} its exit code
 */
function run(args) {
  const given = ["ticket", "endpoint", "token"].filter(input).map((name) => [`ATTIC_NODE_${name.toUpperCase()}`, input(name)]);
  const env = { ...process.env, ...Object.fromEntries(given) };
  // sudo would replace PATH, on which both programs lie.
  const sudo = process.getuid?.() === 0 ? [] : ["sudo", "--non-interactive", "--preserve-env", "env", `PATH=${env.PATH}`, "HOME=/root"];
  const [program, ...words] = [...sudo, input("program") || "attic-node", "ci", ...args];
  const { status, error } = spawnSync(program, words, { env, stdio: "inherit" });
  if (error) console.log(`::error::cannot run ${program}: ${error.message}`);
  return status ?? 1;
}

if (process.env.STATE_phase === undefined) {
  /** @param {string} phase */
  const save = (phase) => appendFileSync(process.env.GITHUB_STATE ?? "", `phase=${phase}\n`);
  save("started");
  const audience = input("audience") ? [`--audience=${input("audience")}`] : [];
  process.exitCode = run(["start", ...audience, "--", input("cache") || "main"]);
  // A start that fails cleans up itself, and must not end another job on the same machine.
  if (process.exitCode !== 0) save("failed");
} else if (process.env.STATE_phase === "started") {
  process.exitCode = run(["finish"]);
}
