//! The actions that a running scenario schedules, and its deadlines.

use std::time::Duration;

use crate::content::NarIndex;
use crate::index::Index;
use crate::scenario::{Scale, Verb};

/// Progress and deadlines of a scenario.
#[derive(Debug)]
pub(crate) struct Script {
    pub(crate) scale: Scale,
    /// Time of the last action scheduled so far.
    pub(crate) last_act: Duration,
    /// Time allowed to settle after `last_act`.
    pub(crate) settle_timeout: Duration,
    pub(crate) linger: Duration,
}

impl Script {
    pub(crate) fn deadline(&self) -> Duration {
        self.last_act + self.settle_timeout + self.linger
    }
}

/// A scripted action.
#[derive(Clone, Debug)]
pub(crate) enum Act {
    Step(Box<Verb>),
    Push { by: Index, size: u64 },
    Want { by: Index, nars: Vec<NarIndex> },
    Remove { by: Index },
    Start(Index),
    Crash { who: Index, power: bool },
    Wake { who: Index, slept: Duration },
}
