//! Deliberately broken nodes, used to test the oracle.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A deliberate bug in all nodes of a run.
///
/// The bugs are in the simulator's drivers; the state machines are unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mutant {
    /// Accepts chunks without verifying them.
    AcceptsWrongBytes,
    /// Accepts path records without checking signatures or rights.
    BelievesAnyRecord,
    /// Forgets removals on restart and serves the paths again.
    ForgetsRemovals,
    /// Never compares logs with a peer.
    NeverCompares,
    /// Admits every peer and stays connected to revoked peers.
    AdmitsAnybody,
    /// Appends to its log after a disk rollback without asking peers for the log's tip.
    WritesBeforeAsking,
    /// Goes back to an older copy of its logs when it starts.
    StartsFromOldView,
    /// Never forgets gossip message ids.
    RemembersAllGossip,
    /// Computes a state that depends on arrival order.
    FoldsByArrival,
}
