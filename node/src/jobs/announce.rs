//! Brings the log and the local caches into agreement, where that is too much work for a request.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::cluster::announce::{Announcer, log_failure};
use crate::cluster::events::{ClusterEvent, Events};
use crate::cluster::flush::written;

/// Announces what the outbox holds, and once after the start which NARs this node has. Begins when
/// the log is writable.
pub(crate) async fn announce_backlog(announcer: Arc<Announcer>) {
    announcer.retry_due.notified().await;
    let (mut retry_at, mut has_holdings_due) = (Instant::now(), true);
    loop {
        let is_asked = announcer.retry_due.notified().now_or_never().is_some();
        if is_asked || Instant::now() >= retry_at {
            let noted = announcer.blocking(Announcer::backlog).await;
            // Records that are on their way must not be sent twice.
            let _ = timeout(WRITTEN_MAX, written(&announcer)).await;
            announcer.apply(move |it| it.announce_noted(&noted)).await;
            retry_at = Instant::now() + RETRY_EVERY;
        }
        let begun = Instant::now();
        if log_failure(announcer.blocking(Announcer::announce_next_pages).await) == Some(true) {
            // Leaves clients half of the time.
            sleep(begun.elapsed().clamp(PAUSE_MIN, PAUSE_MAX)).await;
            continue;
        }
        if has_holdings_due {
            let _ = timeout(WRITTEN_MAX, written(&announcer)).await;
            let announced = announcer.blocking(Announcer::announce_holdings).await;
            has_holdings_due = log_failure(announced).is_none();
        }
        tokio::select! {
            () = announcer.pages_due.notified() => {}
            () = announcer.retry_due.notified() => retry_at = Instant::now(),
            () = sleep_until(retry_at) => {}
        }
    }
}

/// Compares all local paths with the directory when it has changed too much to say where.
pub(crate) async fn prune_when_due(announcer: Arc<Announcer>, events: Events) {
    loop {
        announcer.prune_due.notified().await;
        let begun = Instant::now();
        log_failure(announcer.blocking(Announcer::prune_all).await);
        events.send(ClusterEvent::DirectoryApplied);
        sleep(begun.elapsed()).await;
    }
}

const RETRY_EVERY: Duration = Duration::from_secs(15);
const WRITTEN_MAX: Duration = Duration::from_secs(2);
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
