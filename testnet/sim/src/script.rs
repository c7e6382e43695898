//! The actions that a running scenario schedules, and its deadlines.

use std::time::Duration;

use crate::content::NarIndex;
use crate::index::HostIndex;
use crate::scenario::{RunScale, StepAction};

/// Progress and deadlines of a scenario.
#[derive(Debug)]
pub(crate) struct ScriptProgress {
    pub(crate) scale: RunScale,
    /// Time of the last action scheduled so far.
    pub(crate) last_action_at: Duration,
    /// Time allowed to settle after `last_action_at`.
    pub(crate) settle_timeout: Duration,
    pub(crate) linger: Duration,
}

impl ScriptProgress {
    pub(crate) fn deadline(&self) -> Duration {
        self.last_action_at + self.settle_timeout + self.linger
    }
}

#[derive(Clone, Debug)]
pub(crate) enum ScriptedAction {
    Step(Box<StepAction>),
    Push { by: HostIndex, size: u64 },
    Want { by: HostIndex, nars: Vec<NarIndex> },
    Remove { by: HostIndex },
    Start(HostIndex),
    Crash { who: HostIndex, power: bool },
    Wake { who: HostIndex, slept: Duration },
}
