//! Tells systemd that the node is ready, and keeps telling it that the node is alive.

use sd_notify::{NotifyState, notify, watchdog_enabled};
use tokio::time::sleep;

/// Sends the readiness notification, and starts the heartbeat. Does nothing unless systemd expects them.
///
/// The heartbeat is a task among those that serve requests, so it stops when they are stuck. It is sent ten times per
/// watchdog timeout, so that a short delay does not get the node killed.
pub(super) fn start() {
    let _ = notify(&[NotifyState::Ready]);
    if let Some(limit) = watchdog_enabled() {
        tokio::spawn(async move {
            loop {
                let _ = notify(&[NotifyState::Watchdog]);
                sleep(limit / 10).await;
            }
        });
    }
}
