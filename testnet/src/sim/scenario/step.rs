//! Scenario steps.

use serde::Deserialize;

use crate::sim::scenario::units::{Hosts, Size, Span};
use crate::sim::scenario::{Network, Scaled};

/// A step with exactly one verb set.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Step {
    /// Time since the start.
    pub(crate) at: Scaled<Span>,
    pub(crate) push: Option<Push>,
    pub(crate) fetch: Option<Fetch>,
    pub(crate) remove: Option<Remove>,
    pub(crate) partition: Option<Partition>,
    pub(crate) heal: Option<Heal>,
    pub(crate) crash: Option<Crash>,
    pub(crate) start: Option<Who>,
    pub(crate) image: Option<Who>,
    pub(crate) restore: Option<Who>,
    pub(crate) fill: Option<Who>,
    pub(crate) space: Option<Who>,
    pub(crate) sleep: Option<Sleep>,
    pub(crate) clock: Option<Skew>,
    pub(crate) revoke: Option<Revoke>,
    pub(crate) churn: Option<Churn>,
    pub(crate) network: Option<Network>,
    pub(crate) measure: Option<Measure>,
}

/// Paths are pushed.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Push {
    /// These hosts take turns, one path each.
    pub(crate) by: Hosts,
    pub(crate) paths: Scaled<usize>,
    /// Size of each NAR on the wire.
    #[serde(default = "small_nar")]
    pub(crate) size: Scaled<Size>,
    /// Pushes are spread evenly over this period.
    #[serde(default)]
    pub(crate) within: Scaled<Span>,
}

/// Clients request every path pushed so far.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Fetch {
    /// Each of these hosts fetches every path.
    pub(crate) by: Hosts,
    /// Hosts start at random times within this period.
    #[serde(default)]
    pub(crate) within: Span,
}

/// Paths that were pushed are removed.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Remove {
    /// These hosts take turns, one path each.
    pub(crate) by: Hosts,
    pub(crate) paths: Scaled<usize>,
    #[serde(default)]
    pub(crate) within: Scaled<Span>,
}

/// Blocks traffic between `side` and all other hosts.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Partition {
    pub(crate) side: Hosts,
    /// Only what this side sends is lost.
    #[serde(default)]
    pub(crate) one_way: bool,
}

/// Ends all partitions.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Heal {}

/// Kills node processes.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Crash {
    pub(crate) who: Hosts,
    /// Power loss: unflushed writes may be lost, and connections are not closed.
    #[serde(default)]
    pub(crate) power: bool,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Who {
    pub(crate) who: Hosts,
}

/// Suspends hosts, like a closed laptop or a stopped process.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Sleep {
    pub(crate) who: Hosts,
    /// How long; to the end if not given.
    #[serde(rename = "for")]
    pub(crate) span: Option<Scaled<Span>>,
}

/// Clocks are wrong from now on.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Skew {
    pub(crate) who: Hosts,
    #[serde(default)]
    pub(crate) ahead: Span,
    #[serde(default)]
    pub(crate) behind: Span,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Revoke {
    pub(crate) who: Hosts,
    pub(crate) by: Hosts,
}

/// Hosts come and go.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Churn {
    pub(crate) who: Hosts,
    /// Fraction of the hosts that crash each minute, restarting 30 seconds later.
    pub(crate) per_minute: f64,
    #[serde(rename = "for")]
    pub(crate) span: Scaled<Span>,
}

/// Restarts measurement from this point.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Measure {}

impl Step {
    /// The number of verbs set.
    pub(super) fn verbs(&self) -> usize {
        [
            self.push.is_some(),
            self.fetch.is_some(),
            self.remove.is_some(),
            self.partition.is_some(),
            self.heal.is_some(),
            self.crash.is_some(),
            self.start.is_some(),
            self.image.is_some(),
            self.restore.is_some(),
            self.fill.is_some(),
            self.space.is_some(),
            self.sleep.is_some(),
            self.clock.is_some(),
            self.revoke.is_some(),
            self.churn.is_some(),
            self.network.is_some(),
            self.measure.is_some(),
        ]
        .into_iter()
        .filter(|is| *is)
        .count()
    }
}

fn small_nar() -> Scaled<Size> {
    Scaled::One(Size(50_000))
}
