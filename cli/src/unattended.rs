//! Pushing what Nix builds while nobody watches: queues on disk, CI jobs, and commands below `exec`.
//!
//! A hook or socket only makes a push early. At its end, a run asks Nix's database what was built.

mod burst;
pub(crate) mod job;
mod judge;
mod judgement;
mod process;
pub(crate) mod pusher;
pub(crate) mod run;
pub(crate) mod runner;
mod substituters;
pub(crate) mod unhooked;
pub(crate) mod watch;
pub(crate) mod worker;
