//! Simulates a cluster of `attic-p2p` state machines on one thread, in virtual time.
//!
//! A [`Scenario`] defines the hosts, network and steps. [`run`] executes it and returns
//! measurements and violations in a [`RunOutcome`]. Runs are deterministic: a seed gives the same
//! [`RunOutcome::trace`] on every machine.
//!
//! The replica, directory, log comparison, membership gate, fetching and serving are the node's
//! real code, with real keys, certificates and signatures. Connections, gossipsub, disks, clocks
//! and the local store are modelled. Chunks carry only their length and true identity.
//!
//! [`collection`] is a second simulator, of keepers that collect garbage in one bucket,
//! [`admins`] a third, of administrators that change a partitioned cluster, [`builds`] a fourth,
//! of machines that need the same derivations, and [`copies`] a fifth, of members that keep and
//! remove paths. [`jobs`] runs three years of CI.

pub use crate::batch::{run_seeds, thread_count};
pub use crate::mutant::Mutant;
pub use crate::oracle::Violation;
pub use crate::outcome::{PlotSamples, RunOptions, RunOutcome};
pub use crate::scenario::{RunScale, Scenario};
pub use crate::simulation::run;

pub mod admins;
mod batch;
pub mod builds;
pub mod collection;
mod content;
pub mod copies;
pub mod credentials;
mod dialing;
mod disk;
mod download;
mod event_queue;
mod flow;
mod gate;
mod gossip;
mod host;
mod index;
pub mod jobs;
mod link;
mod liveness;
mod logs;
mod measurements;
mod message;
mod mutant;
mod oracle;
mod outcome;
pub mod report;
pub mod scenario;
mod script;
mod seed;
mod simulation;
mod world;
