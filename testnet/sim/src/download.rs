//! The state of one NAR download on a simulated host.

use std::collections::BTreeSet;
use std::time::Duration;

use attic_p2p::fetch::FetchScheduler;
use attic_p2p::wire::RequestPriority;

use crate::index::HostIndex;

/// The download of one NAR.
pub(crate) struct HostDownload {
    pub(crate) fetch: FetchScheduler,
    /// Chunks that are in the store.
    pub(crate) chunks: Vec<bool>,
    /// Whether requests name a base. A wrong delta ends that.
    pub(super) has_base: bool,
    /// Index into the host's `slots`.
    pub(crate) slot: u32,
    /// The monotonic time of its start, until a peer has said what it has.
    pub(crate) unanswered_since: Option<Duration>,
    /// The scheduled wake-up.
    pub(super) wake: Option<Duration>,
    pub(super) priority: RequestPriority,
    /// The chunk a sequential reader is waiting for, since when, and its longest wait.
    pub(super) reader: u32,
    pub(super) reader_since: Duration,
    pub(super) reader_wait: Duration,
    /// Peers that were sent a have query and keep sending updates.
    pub(crate) watched: BTreeSet<HostIndex>,
    /// When its progress was last checked, and the bytes that had arrived by then.
    pub(super) checked_at: Duration,
    pub(super) arrived_at_check: u64,
}
