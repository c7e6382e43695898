//! The timed steps of a scenario, as they are written in its TOML file.

use serde::de::Error;
use serde::{Deserialize, Deserializer};

use crate::scenario::network::NetworkConditions;
use crate::scenario::scale::ScaledValue;
use crate::scenario::units::{ByteSize, HostSelection, TimeSpan};

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(crate) struct ScenarioStep {
    /// Time since the start.
    pub(crate) at: ScaledValue<TimeSpan>,
    #[serde(flatten, deserialize_with = "one_action")]
    pub(crate) verb: StepAction,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "lowercase")]
pub(crate) enum StepAction {
    /// The hosts take turns to push one path each, evenly over `within`.
    Push {
        by: HostSelection,
        paths: ScaledValue<usize>,
        /// Size of each NAR on the wire.
        #[serde(default = "small_nar")]
        size: ScaledValue<ByteSize>,
        #[serde(default)]
        within: ScaledValue<TimeSpan>,
    },
    /// Each host fetches every path pushed so far, starting at a random time in `within`.
    Fetch {
        by: HostSelection,
        #[serde(default)]
        within: TimeSpan,
    },
    /// The hosts take turns to remove one pushed path each.
    Remove {
        by: HostSelection,
        paths: ScaledValue<usize>,
        #[serde(default)]
        within: ScaledValue<TimeSpan>,
    },
    /// Blocks traffic between `side` and all other hosts.
    Partition {
        side: HostSelection,
        /// Only traffic from this side is lost.
        #[serde(default)]
        one_way: bool,
    },
    /// Ends all partitions.
    Heal {},
    /// Kills node processes.
    Crash {
        who: HostSelection,
        /// Power loss: unflushed writes may be lost, and connections are not closed.
        #[serde(default)]
        power: bool,
    },
    /// Starts absent or crashed hosts.
    Start { who: HostSelection },
    /// Copies disks.
    Image { who: HostSelection },
    /// Restarts hosts from the copies of their disks.
    Restore { who: HostSelection },
    /// Fills disks.
    Fill { who: HostSelection },
    /// Frees full disks.
    Space { who: HostSelection },
    /// Suspends hosts, like a closed laptop; to the end if no time is given.
    Sleep {
        who: HostSelection,
        #[serde(rename = "for")]
        span: Option<ScaledValue<TimeSpan>>,
    },
    /// Clocks are wrong from now on.
    Clock {
        who: HostSelection,
        #[serde(default)]
        ahead: TimeSpan,
        #[serde(default)]
        behind: TimeSpan,
    },
    /// The first host of `by` publishes revocations.
    Revoke {
        who: HostSelection,
        by: HostSelection,
    },
    /// Each minute a fraction of the hosts crashes, and restarts 30 seconds later.
    Churn {
        who: HostSelection,
        per_minute: f64,
        #[serde(rename = "for")]
        span: ScaledValue<TimeSpan>,
    },
    /// Changes the network conditions.
    Network(NetworkConditions),
    /// Restarts measurement from this point.
    Measure {},
}

/// Requires exactly one action in a step. A flattened enum alone would ignore all keys after the first action.
fn one_action<'de, D: Deserializer<'de>>(deserializer: D) -> Result<StepAction, D::Error> {
    let actions = toml::Table::deserialize(deserializer)?;
    match actions.len() {
        1 => StepAction::deserialize(toml::Value::Table(actions)).map_err(Error::custom),
        count => Err(Error::custom(format!("step has {count} verbs, not one"))),
    }
}

fn small_nar() -> ScaledValue<ByteSize> {
    ScaledValue::One(ByteSize(50_000))
}
