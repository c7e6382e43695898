//! Two background workers that announce which paths this node has, and which ones its clients have read.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::replica::change_error::LogChangeError;
use crate::sys::worker::{UNTIL_WOKEN, Worker};

/// The worker that announces the paths in the outbox. When a cache is newly shared with the cluster, it also announces
/// its existing paths, a page at a time.
pub(super) struct OutboxAnnouncer {
    member: Arc<Member>,
    /// When the outbox is next announced. It is `None` until `retry_due` first signals that the log accepts records.
    retry_at: Option<Instant>,
}

impl OutboxAnnouncer {
    pub(super) fn new(member: &Arc<Member>) -> Self {
        Self {
            member: Arc::clone(member),
            retry_at: None,
        }
    }

    async fn announce_outbox(&self) -> Result<(), LogChangeError> {
        let member = &self.member;
        let pending = member.blocking(|member| member.announcer.backlog()).await;
        // Records that are still on their way to the log must not be sent twice.
        let _ = timeout(LOG_WAIT_MAX, member.context.log.written()).await;
        let announced = member.blocking(move |member| member.announcer.announce_pending(&pending));
        announced.await
    }
}

impl Worker for OutboxAnnouncer {
    type Error = LogChangeError;

    fn name(&self) -> &'static str {
        "announcer"
    }

    async fn step(&mut self) -> Result<Duration, LogChangeError> {
        let Some(mut retry_at) = self.retry_at else {
            return Ok(UNTIL_WOKEN);
        };
        let retry_due = &self.member.announcer.retry_due;
        let is_requested = retry_due.notified().now_or_never().is_some();
        let mut announced = Ok(());
        if is_requested || Instant::now() >= retry_at {
            announced = self.announce_outbox().await;
            retry_at = Instant::now();
            if announced.is_ok() {
                retry_at += RETRY_EVERY;
            }
            self.retry_at = Some(retry_at);
        }
        let pages_started_at = Instant::now();
        let member = &self.member;
        let has_more_pages = member.blocking(|member| member.configs.announce_next_pages());
        if has_more_pages.await? {
            // The pause is about as long as the work, which leaves half of the time to clients.
            sleep(pages_started_at.elapsed().clamp(PAUSE_MIN, PAUSE_MAX)).await;
            return Ok(Duration::ZERO);
        }
        announced.map(|()| retry_at.duration_since(Instant::now()))
    }

    async fn woken(&mut self) {
        let announcer = &self.member.announcer;
        tokio::select! {
            () = announcer.pages_due.notified(), if self.retry_at.is_some() => {}
            () = announcer.retry_due.notified() => self.retry_at = Some(Instant::now()),
        }
    }
}

/// The worker that announces reads of paths that this node does not store, so that the paths do not expire. Such reads
/// are recorded only in memory, so they cannot wait for the periodic announcement.
pub(super) struct UnstoredPathUseAnnouncer(pub(super) Arc<Member>);

impl Worker for UnstoredPathUseAnnouncer {
    type Error = LogChangeError;

    fn name(&self) -> &'static str {
        "announcer of reads"
    }

    async fn step(&mut self) -> Result<Duration, LogChangeError> {
        sleep(READS_DEBOUNCE).await;
        let announce = |member: &Member| member.retention.announce_unstored_uses();
        self.0.blocking(announce).await?;
        Ok(UNTIL_WOKEN)
    }

    async fn woken(&mut self) {
        self.0.retention.unstored_read.notified().await;
    }
}

/// Reads are collected for this long, so that a burst of them is announced together.
const READS_DEBOUNCE: Duration = Duration::from_secs(2);
const RETRY_EVERY: Duration = Duration::from_secs(15);
const LOG_WAIT_MAX: Duration = Duration::from_secs(2);
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
