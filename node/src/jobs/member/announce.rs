//! Brings the log and the local caches into agreement, where that is too much work for a request.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::cluster::caches::apply::Applier;
use crate::cluster::caches::configs::CacheConfigs;
use crate::cluster::directory::events::{ClusterEvent, Events};
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::retention::Retention;
use crate::cluster::replica::share_error::log_failure;
use crate::cluster::replica::writer::Writes;

/// Announces what the outbox holds. Begins when the log is writable.
pub(crate) async fn announce_backlog(
    announcer: Arc<PathAnnouncer>,
    configs: Arc<CacheConfigs>,
    has_begun: Arc<OnceCell<()>>,
) {
    // The signal comes once, and this may be the start after a panic.
    has_begun
        .get_or_init(|| announcer.retry_due.notified())
        .await;
    let mut retry_at = Instant::now();
    loop {
        let is_asked = announcer.retry_due.notified().now_or_never().is_some();
        if is_asked || Instant::now() >= retry_at {
            let noted = announcer.blocking(PathAnnouncer::backlog).await;
            // Records that are on their way must not be sent twice.
            let _ = timeout(WRITTEN_MAX, announcer.writer.written()).await;
            log_failure(
                announcer
                    .blocking(move |announcer| announcer.announce_noted(&noted))
                    .await,
            );
            retry_at = Instant::now() + RETRY_EVERY;
        }
        let begun = Instant::now();
        if log_failure(configs.blocking(CacheConfigs::announce_next_pages).await) == Some(true) {
            // Leaves clients half of the time.
            sleep(begun.elapsed().clamp(PAUSE_MIN, PAUSE_MAX)).await;
            continue;
        }
        tokio::select! {
            () = announcer.pages_due.notified() => {}
            () = announcer.retry_due.notified() => retry_at = Instant::now(),
            () = sleep_until(retry_at) => {}
        }
    }
}

/// Completes the removals that a stop has interrupted. From then on, compares all local paths with
/// the directory when it has changed too much to say where.
pub(crate) async fn prune_when_due(
    applier: Arc<Applier>,
    announcer: Arc<PathAnnouncer>,
    events: Events,
) {
    announcer.writer.written().await;
    applier.blocking(Applier::review_removals).await;
    loop {
        announcer.prune_due.notified().await;
        let begun = Instant::now();
        applier.blocking(Applier::review_removals).await;
        log_failure(applier.blocking(Applier::prune_all).await);
        events.send(ClusterEvent::DirectoryApplied);
        sleep(begun.elapsed()).await;
    }
}

/// Announces reads of paths that are not stored. Only memory has them, so they cannot wait.
pub(crate) async fn announce_reads(retention: Arc<Retention>) {
    loop {
        retention.read.notified().await;
        sleep(READS_GATHER_FOR).await;
        log_failure(retention.blocking(Retention::announce_unstored_uses).await);
    }
}

const READS_GATHER_FOR: Duration = Duration::from_secs(2);
const RETRY_EVERY: Duration = Duration::from_secs(15);
const WRITTEN_MAX: Duration = Duration::from_secs(2);
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
