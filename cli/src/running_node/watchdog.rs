//! Tells systemd that the node is ready, and keeps telling it that the node is alive.

use std::time::Duration;

use sd_notify::{NotifyState, notify, watchdog_enabled};
use tokio::time::sleep;

/// Sends the readiness notification, and starts the heartbeat. Does nothing unless systemd expects them.
///
/// The heartbeat is a task among those that serve requests, so it stops when they are stuck. It is sent ten times per
/// watchdog timeout, so that a short delay does not get the node killed.
pub(super) fn start() {
    let _ = notify(false, &[NotifyState::Ready]);
    let mut limit_micros = 0;
    if watchdog_enabled(false, &mut limit_micros) {
        tokio::spawn(async move {
            loop {
                let _ = notify(false, &[NotifyState::Watchdog]);
                sleep(Duration::from_micros(limit_micros) / 10).await;
            }
        });
    }
}
