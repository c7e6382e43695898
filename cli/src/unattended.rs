//! Pushes what Nix builds without a person watching: from queues on disk, in CI jobs, and for commands run by `exec`.
//!
//! Nix's post-build-hook, or a proxy in front of the Nix daemon, queues each build as it ends, so that it is pushed
//! early. They may miss builds, so Nix's database is searched for the rest when a run ends.

mod burst; // Gathers builds that end in quick succession into one push.
pub(crate) mod evaluation;
pub(crate) mod evaluator; // Decides which paths of a batch may be sent, so that nothing private is published.
pub(crate) mod job;
pub(crate) mod job_dir;
mod process;
pub(crate) mod pusher;
pub(crate) mod run; // The files of a run, and its last pushes.
pub(crate) mod runner; // Identifies a CI job from its environment variables.
pub(crate) mod unhooked; // Finds the builds that the hook has missed.
mod watch;
pub(crate) mod worker;
