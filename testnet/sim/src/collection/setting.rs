//! The fault profiles of the garbage collection simulation, and the deliberate bugs that it must catch.

use std::time::Duration;

use clap::ValueEnum;

/// The members and faults of a run.
#[derive(Clone, Copy, Debug)]
pub struct FaultProfile {
    /// The setting's name.
    pub name: &'static str,
    /// Keepers of the bucket.
    pub(super) keepers: usize,
    /// Other members.
    pub(super) members: usize,
    /// Log exchange interval; `None` is never.
    pub(super) exchange_every: Option<Duration>,
    /// Network partitions form and heal.
    pub(super) partitions: bool,
    /// Members sleep for longer than the grace period.
    pub(super) sleeps: bool,
    /// Members die permanently.
    pub(super) deaths: bool,
    /// Keepers lose all state and are replaced by keepers restored from the bucket.
    pub(super) losses: bool,
    /// Maximum clock error.
    pub(super) skew: Duration,
    /// Probability that a keeper crashes after a request.
    pub(super) crashes: f64,
    /// Probability of a lost response. The request takes effect immediately, late or never.
    pub(super) lost: f64,
    /// Probability that a request fails.
    pub(super) refused: f64,
    /// Length of a single bucket outage.
    pub(super) outage: Duration,
    /// How long a pack must have been seen to be dead.
    pub(super) grace: Duration,
    /// A member without write access removes others' paths.
    pub(super) has_liar: bool,
    /// A writer announces paths without holding their data.
    pub(super) has_pretender: bool,
    /// A member sends logs to only one peer.
    pub(super) has_withholder: bool,
    /// Probability that an action pushes an existing path again.
    pub(super) repushes: f64,
    /// Probability that an action removes a path.
    pub(super) removals: f64,
    /// Probability that a chunk is shared with another path.
    pub(super) shared: f64,
}

/// No faults.
const CALM: FaultProfile = FaultProfile {
    name: "calm",
    keepers: 2,
    members: 2,
    exchange_every: Some(Duration::from_millis(700)),
    partitions: false,
    sleeps: false,
    deaths: false,
    losses: false,
    skew: Duration::ZERO,
    crashes: 0.0,
    lost: 0.0,
    refused: 0.0,
    outage: Duration::ZERO,
    grace: Duration::from_secs(30),
    has_liar: false,
    has_pretender: false,
    has_withholder: false,
    repushes: 0.25,
    removals: 0.35,
    shared: 0.4,
};

/// All settings. Each schedule is a few hundred requests.
pub const SETTINGS: [FaultProfile; 16] = [
    CALM,
    FaultProfile {
        name: "upload-against-delete",
        grace: Duration::ZERO,
        repushes: 0.5,
        removals: 0.45,
        ..CALM
    },
    FaultProfile {
        name: "dedup-of-what-is-condemned",
        grace: Duration::ZERO,
        repushes: 0.1,
        removals: 0.45,
        shared: 0.85,
        ..CALM
    },
    FaultProfile {
        name: "partitions",
        partitions: true,
        grace: Duration::from_secs(10),
        ..CALM
    },
    FaultProfile {
        name: "laptops-that-sleep",
        sleeps: true,
        grace: Duration::from_secs(20),
        ..CALM
    },
    FaultProfile {
        name: "members-that-are-gone",
        keepers: 3,
        deaths: true,
        crashes: 0.001,
        ..CALM
    },
    FaultProfile {
        name: "clocks-five-minutes-off",
        skew: Duration::from_mins(5),
        partitions: true,
        ..CALM
    },
    FaultProfile {
        name: "clocks-a-day-off",
        skew: Duration::from_hours(24),
        crashes: 0.005,
        ..CALM
    },
    FaultProfile {
        name: "crashes",
        crashes: 0.03,
        grace: Duration::ZERO,
        ..CALM
    },
    FaultProfile {
        name: "lost-answers",
        lost: 0.06,
        refused: 0.03,
        grace: Duration::ZERO,
        ..CALM
    },
    FaultProfile {
        name: "liar-and-withholder",
        members: 4,
        has_liar: true,
        has_withholder: true,
        ..CALM
    },
    FaultProfile {
        name: "false-references",
        members: 4,
        has_pretender: true,
        crashes: 0.005,
        grace: Duration::ZERO,
        ..CALM
    },
    FaultProfile {
        name: "an-hour-without-the-bucket",
        outage: Duration::from_hours(1),
        crashes: 0.005,
        grace: Duration::from_secs(10),
        ..CALM
    },
    FaultProfile {
        name: "no-exchange-at-all",
        exchange_every: None,
        grace: Duration::ZERO,
        crashes: 0.005,
        ..CALM
    },
    FaultProfile {
        name: "keepers-restored-from-the-bucket",
        keepers: 3,
        exchange_every: Some(Duration::from_secs(5)),
        losses: true,
        partitions: true,
        grace: Duration::ZERO,
        ..CALM
    },
    FaultProfile {
        name: "everything",
        keepers: 3,
        members: 4,
        exchange_every: Some(Duration::from_secs(3)),
        partitions: true,
        sleeps: true,
        deaths: true,
        losses: true,
        skew: Duration::from_mins(5),
        crashes: 0.01,
        lost: 0.03,
        refused: 0.02,
        grace: Duration::from_secs(5),
        has_liar: true,
        has_pretender: true,
        has_withholder: true,
        shared: 0.6,
        ..CALM
    },
];

impl FaultProfile {
    /// Looks up a setting by name.
    pub fn named(name: &str) -> Option<FaultProfile> {
        SETTINGS.into_iter().find(|setting| setting.name == name)
    }
}

/// A deliberate bug in all keepers of a run, used to test the oracle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mutant {
    /// Marks records durable once their references are written, without checking condemnations.
    TrustsItsIndex,
    /// Deletes condemned packs without rereading the journals.
    LooksOnlyOnce,
    /// Collects while behind the journals, and treats unknown records as dead.
    TakesUnknownForDead,
    /// Releases a pack in favour of any other reference, even one whose packs are condemned or
    /// gone.
    TrustsOtherReferences,
    /// Forgets its condemnations after a crash.
    ForgetsCondemnations,
    /// Never deletes anything.
    CollectsNothing,
}
