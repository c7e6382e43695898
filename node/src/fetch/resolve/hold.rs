//! The time limits for holding a client's request while the answer to its lookup is "not yet".

use std::time::Duration;

use attic_p2p::fetch::NO_SOURCE_AFTER;
use attic_p2p::link::{OUTAGE_MAX, Reachability};
use tokio::time::sleep;

use crate::fetch::download::remote::RemoteNar;

/// How often the lookup of a held request is repeated.
pub(crate) const RETRY_EVERY: Duration = Duration::from_millis(250);
/// A narinfo request is held for less than [`OUTAGE_MAX`] in all, however many sources fail one after the other.
pub(crate) const NARINFO_HOLD_MAX: Duration = OUTAGE_MAX.saturating_sub(RETRY_EVERY);
/// The longest wait for a NAR on a busy node. It is below the five minutes after which Nix gives a request up.
pub(super) const NAR_HOLD_MAX: Duration = Duration::from_secs(240);

/// Waits until a download has had a few seconds, and its source is out of reach or `is_overdue`. Other sources are then
/// worth a try.
pub(super) async fn until_out_of_reach(nar: &dyn RemoteNar, is_overdue: impl Fn() -> bool) {
    sleep(NO_SOURCE_AFTER).await;
    while nar.reachability() == Reachability::Reachable && !is_overdue() {
        sleep(RETRY_EVERY).await;
    }
}
