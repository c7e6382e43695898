//! The time limits for holding a client's request while the answer to its lookup is "not yet", and the list of the
//! requests that are held.
//!
//! Only bytes of the awaited transfer, or of those that it is queued behind, restart the wait. A new connection or an
//! answered ping does not. Meanwhile the source is dialed anew every second, because TCP doubles its pause after each
//! lost packet. A source that is tried in the last seconds adds up to 10 s.

use std::sync::{Arc, Weak};
use std::time::Duration;

use attic_p2p::fetch::NO_SOURCE_AFTER;
use attic_p2p::link::{OUTAGE_MAX, Reachability};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::fetch::download::progress::ProgressClock;
use crate::fetch::download::remote::RemoteNar;

/// The requests that have waited for members or the bucket, for `status` and the log.
#[derive(Default)]
pub(crate) struct HeldRequests(Mutex<Vec<Weak<HeldRequest>>>);

pub(crate) struct HeldRequest {
    /// The names of the sources that it waits for.
    pub(crate) sources: Vec<String>,
    /// The name of its path, if that is known and anybody may see it.
    pub(crate) public_path: Option<String>,
    pub(crate) clock: Arc<ProgressClock>,
}

impl HeldRequests {
    /// Lists a request until it is dropped. Returns whether it is the only one that waits for its sources.
    pub(super) fn add(&self, request: &Arc<HeldRequest>) -> bool {
        let mut all = self.0.lock();
        all.retain(|other| other.strong_count() > 0);
        let mut others = all.iter().filter_map(Weak::upgrade);
        let is_first = others.all(|other| other.sources != request.sources);
        all.push(Arc::downgrade(request));
        is_first
    }

    /// Returns the requests that make no progress now.
    pub(crate) fn stalled(&self) -> Vec<Arc<HeldRequest>> {
        let all = self.0.lock();
        let requests = all.iter().filter_map(Weak::upgrade);
        requests
            .filter(|request| request.clock.idle_time() >= REPORT_AFTER)
            .collect()
    }
}

impl HeldRequest {
    /// Returns for how many more seconds the request is held at most, unless it makes progress.
    pub(crate) fn seconds_left(&self) -> u64 {
        OUTAGE_MAX.saturating_sub(self.clock.idle_time()).as_secs() + 1
    }
}

/// How often the lookup of a held request is repeated.
pub(super) const RETRY_EVERY: Duration = Duration::from_millis(250);
/// A request is reported once it has made no progress for this long. A working source is never that slow to begin.
pub(super) const REPORT_AFTER: Duration = Duration::from_secs(3);
/// A narinfo request is held for less than [`OUTAGE_MAX`] in all, however many sources fail one after the other.
pub(super) const NARINFO_HOLD_MAX: Duration = OUTAGE_MAX.saturating_sub(RETRY_EVERY);
/// The longest wait for a NAR on a busy node. It is below the five minutes after which Nix gives a request up.
pub(super) const NAR_HOLD_MAX: Duration = Duration::from_mins(4);

/// Waits until a download has had a few seconds, and its source is out of reach or `is_overdue`. Other sources are then
/// worth a try.
pub(super) async fn until_out_of_reach(nar: &dyn RemoteNar, is_overdue: impl Fn() -> bool) {
    sleep(NO_SOURCE_AFTER).await;
    while nar.reachability() == Reachability::Reachable && !is_overdue() {
        sleep(RETRY_EVERY).await;
    }
}
