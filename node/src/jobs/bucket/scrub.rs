//! Detects and repairs corrupt packs in the bucket.
//!
//! A node that reads damaged bytes treats the pack as a suspect: it avoids that copy for a while and reports it to a
//! keeper. The keeper reads the whole pack, and confirms the damage only after two bad reads in a row, because network
//! and disk errors can be transient. Keepers also *scrub*: they divide up all packs and read each once per
//! `s3.scrub-period`, unless that is zero. A pack whose length changed counts as damaged without a read.
//!
//! The mark of a damaged pack stays until the pack is deleted or proves intact. No
//! keeper relies on a marked pack or prefers it to a rewritten copy. A garbage collection then rewrites its live data.
//!
//! When packs vanish without this keeper deleting them, it searches the journals for the affected paths, and uploads
//! these paths again.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::placement::rank;
use attic_store::PackId;
use tokio::time::sleep;

use crate::api::bucket::BucketGcRequest;
use crate::bucket::SharedBucket;
use crate::bucket::damage::PACKS_MAX;
use crate::bucket::verify::VerifyRoundOutcome;
use crate::cluster::context::ClusterContext;
use crate::cluster::files::ClusterFiles;
use crate::cluster::network::request::ReportDamagedPacks;
use crate::jobs::bucket::collect::BucketCollector;
use crate::sys::file::FileError;
use crate::sys::log::chain;
use crate::sys::worker::Worker;

/// The worker that verifies and repairs packs on a keeper. On any other member it reports damage to a keeper.
pub(super) struct BucketScrubber {
    context: ClusterContext,
    bucket: Arc<SharedBucket>,
    collector: Arc<BucketCollector>,
    schedule: ScrubSchedule,
    /// The number of vanished packs when the journals were last searched for their paths.
    vanished: u64,
}

impl BucketScrubber {
    pub(super) fn new(
        context: &ClusterContext,
        bucket: &Arc<SharedBucket>,
        collector: &Arc<BucketCollector>,
    ) -> Self {
        let s3 = context.local.config.s3.as_ref();
        let period = s3.map(|s3| s3.scrub_period);
        Self {
            schedule: ScrubSchedule::resume(period.unwrap_or_default(), &context.members.files),
            context: context.clone(),
            bucket: Arc::clone(bucket),
            collector: Arc::clone(collector),
            vanished: 0,
        }
    }
}

impl Worker for BucketScrubber {
    type Error = FileError;

    fn name(&self) -> &'static str {
        "bucket scrubber"
    }

    async fn step(&mut self) -> Result<Duration, FileError> {
        let context = &self.context;
        let shared = &self.bucket;
        shared.wait_for_first_listing().await;
        // If nobody has confirmed a pack's damage in time, downloads may use its copies of chunks again.
        for pack in shared.damage().take_expired_suspicions() {
            shared.index.restore_copies(pack);
        }
        if !context.is_keeper() {
            // A failed report is retried soon, since a keeper may become reachable, or this node may become one.
            let is_reported = report_damage(shared, context).await;
            return Ok(if is_reported {
                self.schedule.pause()
            } else {
                REPORT_AGAIN_AFTER
            });
        }
        // Packs that are due for a scrub join the suspects. The schedule is saved only once all of those are read.
        let due_packs = self.schedule.due_packs(context, shared).await;
        shared.damage().schedule_scrub(due_packs);
        let examined = shared.verify_suspects().await;
        let mut saved = Ok(());
        if shared.damage().suspects.is_empty() {
            saved = self.schedule.save(&context.members.files).await;
        }
        let vanished = shared.losses.vanished_packs();
        if vanished != self.vanished && self.collector.requeue_broken_paths().await {
            self.vanished = vanished;
        }
        let pause = match (repair_damage(shared, &self.collector).await, examined) {
            // The counts still differ if the search for the paths of vanished packs has to be repeated.
            (true, VerifyRoundOutcome::Complete) if vanished != self.vanished => READ_AGAIN_AFTER,
            (true, VerifyRoundOutcome::Complete) => self.schedule.pause(),
            (true, VerifyRoundOutcome::RetryNeeded) => READ_AGAIN_AFTER,
            (false, _) | (_, VerifyRoundOutcome::BucketUnreachable) => {
                // The worker sleeps here so that new reports cannot wake it, as each attempt lists the entire bucket.
                sleep(PAUSE_AFTER_FAILURE).await;
                Duration::ZERO
            }
        };
        saved.map(|()| pause)
    }

    async fn woken(&mut self) {
        self.bucket.damage_found.notified().await;
    }
}

/// Schedules every pack once per period, at a moment that its random id determines. All keepers thus find the same
/// packs due, and each takes those for which it ranks first by rendezvous hashing.
struct ScrubSchedule {
    period: Duration,
    /// The time since 1970 up to which packs have been scheduled.
    done: Duration,
}

impl ScrubSchedule {
    fn resume(period: Duration, files: &ClusterFiles) -> Self {
        let saved = files.list(SCHEDULE_FILE).trim().parse().ok();
        let done = saved.map_or_else(since_1970, Duration::from_secs);
        Self { period, done }
    }

    async fn save(&self, files: &ClusterFiles) -> Result<(), FileError> {
        if self.period.is_zero() {
            return Ok(());
        }
        let text = format!("{}\n", self.done.as_secs());
        files.save_text(SCHEDULE_FILE, text).await
    }

    fn pause(&self) -> Duration {
        if self.period.is_zero() {
            PAUSE_MAX
        } else {
            (self.period / 1000).clamp(PAUSE_MIN, PAUSE_MAX)
        }
    }

    /// Returns this keeper's share of the packs that have become due since the last call.
    async fn due_packs(
        &mut self,
        context: &ClusterContext,
        bucket: &Arc<SharedBucket>,
    ) -> Vec<PackId> {
        let now = since_1970();
        let since = std::mem::replace(&mut self.done, now);
        let bucket = Arc::clone(bucket);
        let period = self.period;
        let due_packs = context.blocking(move |context| {
            let keepers = [context.connected_keepers(), vec![context.me]].concat();
            bucket
                .index
                .covered_packs()
                .into_iter()
                .filter(|pack| is_due(pack, period, since, now))
                .filter(|pack| rank(pack.as_bytes(), keepers.clone())[0] == context.me)
                .collect()
        });
        due_packs.await
    }
}

fn is_due(pack: &PackId, period: Duration, since: Duration, now: Duration) -> bool {
    let period = period.as_millis();
    let name = pack.as_bytes().first_chunk().expect("16 bytes");
    // The id, read as a fraction of 2^64, is the pack's offset within each period.
    let phase = (u128::from(u64::from_be_bytes(*name)) * period) >> 64;
    // The closure counts the visits up to `at`. It starts one period before 1970 to avoid an underflow.
    let visits = |at: Duration| (at.as_millis() + period - phase).checked_div(period);
    visits(now) > visits(since)
}

fn since_1970() -> Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Reports suspects and packs with confirmed damage (`unreported`) to a keeper. Returns `false` if none accepts them.
async fn report_damage(bucket: &SharedBucket, context: &ClusterContext) -> bool {
    let packs: Vec<PackId> = {
        let damage = bucket.damage();
        let suspects = damage
            .suspects
            .keys()
            .filter(|pack| !damage.unreported.contains(pack));
        let all = damage.unreported.iter().chain(suspects);
        all.copied().take(PACKS_MAX).collect()
    };
    if packs.is_empty() {
        return true;
    }
    for keeper in context.connected_first(context.view.keepers()) {
        let report = ReportDamagedPacks(packs.clone());
        if context.call(keeper, report).await.is_ok() {
            let mut damage = bucket.damage();
            damage.unreported.retain(|pack| !packs.contains(pack));
            damage.suspects.retain(|pack, _| !packs.contains(pack));
            return true;
        }
    }
    false
}

/// Marks and rewrites the damaged packs that a keeper has yet to repair (`unreported`). Returns whether this succeeded.
async fn repair_damage(bucket: &Arc<SharedBucket>, collector: &Arc<BucketCollector>) -> bool {
    let found = bucket.unreported_packs();
    if found.is_empty() {
        return true;
    }
    if let Err(error) = bucket.write_damage_marks(&found).await {
        let cause = chain(&error);
        tracing::warn!(cause, "damage in the bucket is not marked yet");
        return false;
    }
    match collector.collect(BucketGcRequest::default()).await {
        Ok(reply) => {
            tracing::info!(healed = reply.healed, "finished a repair run on the bucket");
            let mut damage = bucket.damage();
            damage.unreported.retain(|pack| !found.contains(pack));
            true
        }
        Err(failure) => {
            tracing::warn!(%failure, "cannot repair the bucket yet");
            false
        }
    }
}

/// This file has [`ScrubSchedule::done`] in seconds, so that packs due during downtime are scrubbed later.
const SCHEDULE_FILE: &str = "bucket/scrubbed";
/// The pause after an inconclusive read of a pack, or an incomplete search of the journals.
const READ_AGAIN_AFTER: Duration = Duration::from_secs(10);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_mins(5);
const REPORT_AGAIN_AFTER: Duration = Duration::from_secs(5);
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_mins(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pack_has_one_turn_in_a_period() {
        let start = Duration::from_secs(1_800_000_123);
        for period in [1, 60, 86_400 * 365].map(Duration::from_secs) {
            for first in [0, 1, 100, 255] {
                let pack = PackId::from_bytes([first; 16]);
                let steps = (0..50).map(|step| start + period / 25 * step);
                let due_packs = steps.filter(|at| is_due(&pack, period, *at, *at + period / 25));
                assert_eq!(due_packs.count(), 2, "{period:?} {first}");
            }
        }
        let pack = PackId::from_bytes([7; 16]);
        assert!(!is_due(&pack, Duration::ZERO, Duration::ZERO, start));
    }
}
