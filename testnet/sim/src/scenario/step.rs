//! The timed steps of a scenario, as they are written in its TOML file.

use serde::de::Error;
use serde::{Deserialize, Deserializer};

use crate::scenario::network::NetworkConditions;
use crate::scenario::scale::Scaled;
use crate::scenario::units::{Hosts, Size, Span};

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(crate) struct Step {
    /// Time since the start.
    pub(crate) at: Scaled<Span>,
    #[serde(flatten, deserialize_with = "one_verb")]
    pub(crate) verb: Verb,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "lowercase")]
pub(crate) enum Verb {
    /// The hosts take turns to push one path each, evenly over `within`.
    Push {
        by: Hosts,
        paths: Scaled<usize>,
        /// Size of each NAR on the wire.
        #[serde(default = "small_nar")]
        size: Scaled<Size>,
        #[serde(default)]
        within: Scaled<Span>,
    },
    /// Each host fetches every path pushed so far, starting at a random time in `within`.
    Fetch {
        by: Hosts,
        #[serde(default)]
        within: Span,
    },
    /// The hosts take turns to remove one pushed path each.
    Remove {
        by: Hosts,
        paths: Scaled<usize>,
        #[serde(default)]
        within: Scaled<Span>,
    },
    /// Blocks traffic between `side` and all other hosts.
    Partition {
        side: Hosts,
        /// Only traffic from this side is lost.
        #[serde(default)]
        one_way: bool,
    },
    /// Ends all partitions.
    Heal {},
    /// Kills node processes.
    Crash {
        who: Hosts,
        /// Power loss: unflushed writes may be lost, and connections are not closed.
        #[serde(default)]
        power: bool,
    },
    /// Starts absent or crashed hosts.
    Start { who: Hosts },
    /// Copies disks.
    Image { who: Hosts },
    /// Restarts hosts from the copies of their disks.
    Restore { who: Hosts },
    /// Fills disks.
    Fill { who: Hosts },
    /// Frees full disks.
    Space { who: Hosts },
    /// Suspends hosts, like a closed laptop; to the end if no time is given.
    Sleep {
        who: Hosts,
        #[serde(rename = "for")]
        span: Option<Scaled<Span>>,
    },
    /// Clocks are wrong from now on.
    Clock {
        who: Hosts,
        #[serde(default)]
        ahead: Span,
        #[serde(default)]
        behind: Span,
    },
    /// The first host of `by` publishes revocations.
    Revoke { who: Hosts, by: Hosts },
    /// Each minute a fraction of the hosts crashes, and restarts 30 seconds later.
    Churn {
        who: Hosts,
        per_minute: f64,
        #[serde(rename = "for")]
        span: Scaled<Span>,
    },
    /// Changes the network conditions.
    Network(NetworkConditions),
    /// Restarts measurement from this point.
    Measure {},
}

/// Requires exactly one action in a step. A flattened enum alone would ignore all keys after the first action.
fn one_verb<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Verb, D::Error> {
    let verbs = toml::Table::deserialize(deserializer)?;
    match verbs.len() {
        1 => Verb::deserialize(toml::Value::Table(verbs)).map_err(Error::custom),
        count => Err(Error::custom(format!("step has {count} verbs, not one"))),
    }
}

fn small_nar() -> Scaled<Size> {
    Scaled::One(Size(50_000))
}
