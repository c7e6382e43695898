//! Probes the S3 bucket, the members' clocks and the queue of builds to push for the health report, and caches results.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::timeout;

use crate::auto_push::queue::QueueHealth;
use crate::bucket::SharedBucket;
use crate::cluster::context::ClusterContext;
use crate::jobs::gc::clock::ahead_of_members;
use crate::sys::clock::unix_now;

/// The latest result of each probe.
#[derive(Default)]
pub(crate) struct HealthProbes {
    /// When the bucket was last probed, and whether it failed to respond.
    bucket: Mutex<Option<(Instant, bool)>>,
    clocks: Mutex<Option<ClockComparison>>,
    /// The state of the push queue, with the time until which it is reused.
    queue: Mutex<Option<(Instant, Arc<QueueHealth>)>>,
}

/// How old a result may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeFreshness {
    /// For a single request, such as one `status` command.
    Current,
    /// For the admin's web page, which polls only while it is visible.
    Watched,
    /// For a display that polls every few seconds. Providers bill each request to a bucket.
    Recent,
    /// For a response that must not wait: neither the bucket nor the clocks are probed.
    CachedOnly,
}

/// The last comparison with the members' clocks: its time, the number of peers, and this clock's lead in seconds.
#[derive(Clone, Copy)]
struct ClockComparison {
    compared_at: Instant,
    peers: usize,
    ahead: Option<i64>,
}

impl HealthProbes {
    /// Whether the bucket fails to respond within [`BUCKET_TIMEOUT`]. A node that only reads may not
    /// have noticed an outage otherwise.
    pub(crate) async fn is_bucket_silent(
        &self,
        shared: &Arc<SharedBucket>,
        freshness: ProbeFreshness,
    ) -> bool {
        let last = *self.bucket.lock();
        if freshness == ProbeFreshness::CachedOnly {
            return last.is_some_and(|(at, is_silent)| is_silent && at.elapsed() < AGE_SHORT);
        }
        if freshness != ProbeFreshness::Current
            && let Some((at, is_silent)) = last
        {
            let is_down = is_silent || !shared.is_reachable();
            let age_max = match freshness {
                _ if is_down => AGE_SHORT,
                ProbeFreshness::Watched => AGE_WATCHED,
                _ => AGE_LONG,
            };
            if at.elapsed() < age_max {
                return is_silent;
            }
        }
        let is_silent = timeout(BUCKET_TIMEOUT, shared.probe()).await.is_err();
        *self.bucket.lock() = Some((Instant::now(), is_silent));
        is_silent
    }

    /// Reads the push queue from disk. Anybody can trigger this, so a result lasts ten times as long as the read.
    pub(crate) fn queue_health(&self, dir: &Path) -> Arc<QueueHealth> {
        let mut last = self.queue.lock();
        let start = Instant::now();
        if let Some((until, health)) = &*last
            && start < *until
        {
            return Arc::clone(health);
        }
        let health = Arc::new(QueueHealth::read(dir, unix_now()));
        *last = Some((start + 10 * start.elapsed(), Arc::clone(&health)));
        health
    }

    /// Returns the seconds by which this node's clock is ahead of the members': the median by magnitude, so that one
    /// wrong member is not blamed on this node. A result is reused only while the number of peers is unchanged.
    pub(crate) async fn clock_ahead(
        &self,
        context: &ClusterContext,
        freshness: ProbeFreshness,
    ) -> Option<i64> {
        let age_max = match freshness {
            ProbeFreshness::Current => AGE_SHORT,
            ProbeFreshness::Watched | ProbeFreshness::Recent => AGE_LONG,
            ProbeFreshness::CachedOnly => {
                let last = (*self.clocks.lock())?;
                return last.ahead.filter(|_| last.compared_at.elapsed() < AGE_LONG);
            }
        };
        let last = *self.clocks.lock();
        let connected = context.network.peers().len();
        if let Some(last) = last
            && last.peers == connected
            && last.compared_at.elapsed() < age_max
        {
            return last.ahead;
        }
        let mut all = ahead_of_members(context, CLOCK_TIMEOUT).await;
        all.sort_unstable_by_key(|ahead| ahead.unsigned_abs());
        let ahead = all.len().checked_sub(1).map(|last| all[last / 2]);
        *self.clocks.lock() = Some(ClockComparison {
            compared_at: Instant::now(),
            peers: connected,
            ahead,
        });
        ahead
    }
}

pub(crate) const BUCKET_TIMEOUT: Duration = Duration::from_secs(2);
const CLOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long results are reused: briefly for `Current` or a bucket that is down, and long for other `Recent` requests.
const AGE_SHORT: Duration = Duration::from_secs(5);
const AGE_WATCHED: Duration = Duration::from_secs(10);
const AGE_LONG: Duration = Duration::from_mins(2);
