//! Pushes what Nix builds without a person watching: from queues on disk, in CI jobs, and for commands run by `exec`.
//!
//! A hook or proxy socket only makes a push early. At its end, a run queries Nix's database for what was built.

mod burst;
mod evaluation;
mod evaluator;
pub(crate) mod job;
mod process;
pub(crate) mod pusher;
pub(crate) mod run;
pub(crate) mod runner;
mod substituters;
pub(crate) mod unhooked;
pub(crate) mod watch;
pub(crate) mod worker;
