//! Verifies the packs in the S3 bucket that are suspected of damage. A keeper does this, and publishes a mark for each
//! damaged one. A *copy* is one occurrence of a chunk or manifest; another pack may have it too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use attic_store::bucket::BucketError;
use attic_store::bucket::pack::find_damaged_records;
use attic_store::{ChunkId, ChunkLocation, PackId};
use bytes::Bytes;
use tokio::time::sleep;

use crate::bucket::damage::{DAMAGE_MARK_PREFIX, PACKS_MAX};
use crate::bucket::{SharedBucket, keys};
use crate::sys::log::chain;
use crate::sys::random::random;
use crate::sys::task::blocking;
use crate::sys::worker::CpuShare;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VerifyRoundOutcome {
    /// All suspects were read.
    Complete,
    /// Some suspects failed and need another read.
    RetryNeeded,
    BucketUnreachable,
}

impl SharedBucket {
    /// Stops using a bad copy and queues its pack for verification by a keeper.
    pub(crate) fn avoid_copy(&self, key: &[u8; 32], location: &ChunkLocation) {
        // Garbage collection may have deleted the pack, which is no damage.
        if !self.index.covered_packs().contains(&location.pack) {
            return;
        }
        self.index.hide_copy(&ChunkId::from_bytes(*key), location);
        let now = Instant::now();
        self.damage().avoided_since.insert(location.pack, now);
        if self.suspect_pack(location.pack) {
            tracing::error!(pack = %location.pack, offset = location.frame_range().start, "unexpected bytes in the bucket");
        }
    }

    /// Queues a pack for verification by a keeper. Returns whether the suspicion is new.
    pub(crate) fn suspect_pack(&self, pack: PackId) -> bool {
        let is_new = self.damage().suspect(pack);
        if is_new {
            self.damage_found.notify_one();
        }
        is_new
    }

    /// Queues packs that a member has reported, except recently verified or unindexed ones. Returns `false` if the
    /// queue has no space for all of them. Blocks on the disk.
    pub(crate) fn receive_suspects(&self, mut packs: Vec<PackId>) -> bool {
        let known = self.index.covered_packs();
        let mut damage = self.damage();
        packs.retain(|pack| known.contains(pack) && !self.verified.contains(pack));
        if packs.iter().filter(|pack| damage.suspect(**pack)).count() > 0 {
            self.damage_found.notify_one();
        }
        packs
            .iter()
            .all(|pack| damage.packs.contains(pack) || damage.suspects.contains_key(pack))
    }

    /// Verifies each suspect once. A long round ends early on confirmed damage, so that repair can begin. It pauses
    /// nine tenths of the time (`CpuShare::Awaited`), because members could report the whole bucket.
    pub(crate) async fn verify_suspects(self: &Arc<Self>) -> VerifyRoundOutcome {
        let round: Vec<PackId> = self.damage().suspects.keys().copied().collect();
        let until = Instant::now() + ROUND_MIN;
        let mut outcome = VerifyRoundOutcome::Complete;
        for pack in round {
            let began = Instant::now();
            let bad_copies = match self.verify_pack(pack).await {
                Ok(bad_copies) => bad_copies,
                // A server that cannot read its own disk returns arbitrary errors. If a test object works, the server
                // is up and the entire pack is bad.
                Err(error)
                    if !matches!(error, BucketError::Busy { .. })
                        && self.is_round_trip_intact().await =>
                {
                    Some(Vec::new())
                }
                Err(error) => {
                    tracing::debug!(%pack, cause = chain(&error), "cannot read a pack to verify it");
                    return VerifyRoundOutcome::BucketUnreachable;
                }
            };
            match bad_copies {
                None => {
                    self.verified.insert(pack);
                    self.damage().suspects.remove(&pack);
                    self.index.restore_copies(pack);
                }
                Some(copies) if self.damage().record_failure(pack) >= FAILURES_MAX => {
                    for (key, location) in copies {
                        self.index.hide_copy(&key, &location);
                    }
                    self.record_damaged_pack(pack);
                }
                Some(_) => outcome = VerifyRoundOutcome::RetryNeeded,
            }
            if Instant::now() > until && !self.unreported_packs().is_empty() {
                break;
            }
            sleep(CpuShare::Awaited.pause_after(began.elapsed())).await;
        }
        outcome
    }

    /// Verifies damaged packs again and clears the intact ones. Returns their number.
    pub(crate) async fn clear_intact_packs(self: &Arc<Self>) -> Result<usize, BucketError> {
        let mut cleared = 0;
        for pack in self.damaged_packs().into_iter().take(REVERIFIED_MAX) {
            if let Ok(None) = self.verify_pack(pack).await {
                self.remote.delete(&mark_key(&pack)).await?;
                self.damage().forget(&pack);
                self.index.restore_copies(pack);
                cleared += 1;
            }
        }
        Ok(cleared)
    }

    /// Whether a test object can be written and read back. First waits out the client's pause after failed requests.
    async fn is_round_trip_intact(&self) -> bool {
        if let Some(until) = self.remote.health().breaker_open_until {
            let left = until.duration_since(SystemTime::now());
            sleep(left.unwrap_or_default()).await;
        }
        let key = format!("check/read-{:016x}", u64::from_le_bytes(random()));
        let written = Bytes::from_static(b"attic-node");
        if self.remote.put(&key, written.clone()).await.is_err() {
            return false;
        }
        let read_back = self.remote.get(&key, written.len() as u64).await;
        // A leftover probe is harmless.
        let _ = self.remote.delete(&key).await;
        read_back.is_ok_and(|read_back| read_back == written)
    }

    /// Reads a pack and returns the key and location of each damaged chunk or manifest in it. The list is empty if the
    /// entire pack is unusable. Returns `None` if the pack is intact or deleted.
    async fn verify_pack(
        &self,
        pack: PackId,
    ) -> Result<Option<Vec<(ChunkId, ChunkLocation)>>, BucketError> {
        let bytes = match self.remote.get(&pack.object_key(), VERIFIED_LEN_MAX).await {
            Err(BucketError::NotFound { .. }) => {
                if self.index.covered_packs().contains(&pack) {
                    self.forget_vanished_pack(pack);
                }
                return Ok(None);
            }
            // Includes a pack in cold storage: paths that rely on it cannot be restored.
            Err(error) if error.is_object_specific() => return Ok(Some(Vec::new())),
            read => read?,
        };
        Ok(
            match blocking(move || find_damaged_records(pack, &bytes)).await {
                Some(copies) if copies.is_empty() => None,
                copies => Some(copies.unwrap_or_default()),
            },
        )
    }

    pub(crate) async fn write_damage_marks(&self, packs: &[PackId]) -> Result<(), BucketError> {
        for pack in packs {
            let mark = mark_key(pack);
            if self.remote.head(&mark).await?.is_none() {
                self.remote.put(&mark, Bytes::new()).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn read_damage_marks(&self) -> Result<BTreeSet<PackId>, BucketError> {
        let marks = keys(&*self.remote, DAMAGE_MARK_PREFIX).await?;
        let pack = |key: &String| key.strip_prefix(DAMAGE_MARK_PREFIX)?.parse().ok();
        let marked: BTreeSet<PackId> = marks.iter().filter_map(pack).collect();
        self.damage().apply_marks(marked.clone());
        Ok(marked)
    }

    /// Clears the damage marks of deleted packs.
    pub(crate) async fn clear_obsolete_marks(&self) -> Result<(), BucketError> {
        let marked = self.read_damage_marks().await?;
        for pack in self.damaged_packs() {
            if self.remote.head(&pack.object_key()).await?.is_some() {
                continue;
            }
            if marked.contains(&pack) {
                self.remote.delete(&mark_key(&pack)).await?;
            }
            self.damage().forget(&pack);
        }
        Ok(())
    }

    /// The next batch of damaged packs that this node has yet to report.
    pub(crate) fn unreported_packs(&self) -> Vec<PackId> {
        let damage = self.damage();
        damage.unreported.iter().copied().take(PACKS_MAX).collect()
    }
}

/// Maximum size of a verified object: a full pack plus one record.
const VERIFIED_LEN_MAX: u64 = 160 << 20;
/// Most damaged packs that one call of `clear_intact_packs` reads again.
const REVERIFIED_MAX: usize = 64;
/// How long a round continues before confirmed damage is repaired.
const ROUND_MIN: Duration = Duration::from_secs(60);
/// Failed verifications, outside an outage, after which a pack counts as damaged.
pub(crate) const FAILURES_MAX: u32 = 2;

fn mark_key(pack: &PackId) -> String {
    format!("{DAMAGE_MARK_PREFIX}{pack}")
}

#[cfg(test)]
mod tests {
    use attic_p2p::ids::ClusterId;
    use attic_store::bucket::BucketOp;
    use attic_store::bucket::memory::{InjectedFault, MemoryBucket};
    use attic_store::bucket::pack::PackBuilder;
    use tempfile::TempDir;

    use super::*;
    use crate::bucket::client::ClusterBucketClient;

    /// A bucket with two healthy packs that are suspected.
    async fn suspicious() -> (TempDir, Arc<MemoryBucket>, Arc<SharedBucket>, [PackId; 2]) {
        let dir = TempDir::new().unwrap();
        let remote = Arc::new(MemoryBucket::new());
        let cluster = ClusterId::from_bytes([1; 16]);
        let client = ClusterBucketClient::new(remote.clone(), String::new());
        let shared = SharedBucket::open(client, "memory".to_owned(), "", cluster, dir.path());
        let shared = Arc::new(shared.unwrap());
        let packs = [1, 2].map(|number| {
            let mut builder = PackBuilder::new([number; 24]);
            builder.add_manifest(&[number; 100]);
            let built = builder.finish();
            remote.insert_object(&built.id.object_key(), built.bytes);
            shared
                .index
                .insert_pack(built.id, built.contents.locations(built.id));
            shared.suspect_pack(built.id);
            built.id
        });
        (dir, remote, shared, packs)
    }

    /// A server that cannot read an object any more responds with an error, each time.
    #[tokio::test]
    async fn a_repeatedly_unreadable_pack_counts_as_damaged() {
        let (_dir, remote, shared, [first, _]) = suspicious().await;
        for round in 1..=FAILURES_MAX {
            assert_eq!(shared.damaged_count(), 0);
            remote.inject_next_fault(BucketOp::Get, InjectedFault::ResponseLost);
            let is_last = round == FAILURES_MAX;
            let expected = [
                VerifyRoundOutcome::RetryNeeded,
                VerifyRoundOutcome::Complete,
            ][usize::from(is_last)];
            assert_eq!(shared.verify_suspects().await, expected, "{round}");
        }
        assert_eq!(shared.damaged_packs(), BTreeSet::from([first]));
        assert_eq!(
            shared.clear_intact_packs().await.unwrap(),
            1,
            "it is readable again"
        );
        assert_eq!(shared.damaged_count(), 0);
    }

    /// Regression: an archived pack blocked verification of all later packs.
    #[tokio::test]
    async fn an_archived_pack_counts_as_damaged_and_does_not_block_others() {
        let (_dir, remote, shared, [first, second]) = suspicious().await;
        remote.archive(&first.object_key());
        for _ in 0..FAILURES_MAX {
            assert_eq!(shared.damaged_count(), 0);
            shared.verify_suspects().await;
        }
        assert_eq!(shared.damaged_packs(), BTreeSet::from([first]));
        assert!(!shared.damage().suspects.contains_key(&second));
    }

    #[tokio::test]
    async fn an_outage_damages_nothing() {
        let (_dir, remote, shared, _) = suspicious().await;
        remote.set_down(true);
        for _ in 0..=FAILURES_MAX {
            assert_eq!(
                shared.verify_suspects().await,
                VerifyRoundOutcome::BucketUnreachable
            );
        }
        remote.set_down(false);
        assert_eq!(shared.verify_suspects().await, VerifyRoundOutcome::Complete);
        assert_eq!(shared.damaged_count(), 0);
    }

    /// Reports cause at most one read per day of a healthy pack, and no read of an unknown one.
    #[tokio::test]
    async fn members_cannot_have_packs_read_again_and_again() {
        let (_dir, _, shared, packs) = suspicious().await;
        assert_eq!(shared.verify_suspects().await, VerifyRoundOutcome::Complete);
        let invented = PackId::from_bytes([9; 16]);
        let count = || shared.damage().suspects.len();
        assert!(shared.receive_suspects(vec![packs[0], invented]));
        assert_eq!(count(), 0);
        shared.suspect_pack(packs[0]);
        assert_eq!(count(), 1, "a local read counts");
    }
}
