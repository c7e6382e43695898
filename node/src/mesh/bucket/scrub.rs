//! Detects and repairs corruption in the bucket.
//!
//! A node that reads damaged bytes avoids that copy for a while and reports it to a keeper. The
//! keeper reads the whole pack, and confirms the damage only after two bad reads in a row, because
//! network and disk errors can be transient. Keepers also divide up all packs and read each once
//! per `s3.scrub-period`. A pack whose length changed counts as damaged without a read.
//!
//! The keeper marks a damaged pack with an empty object, which stays until the pack is deleted or
//! proves intact. No keeper relies on a marked pack or prefers it to a rewritten copy. A collection
//! then rewrites its live data ([`super::collect`]).

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use attic_p2p::ids::NodeId;
use attic_p2p::placement::rank;
use attic_store::PackId;
use attic_store::bucket::BucketError;
use attic_store::bucket::pack::{Place, damaged_copies};
use bytes::Bytes;
use tokio::time::{sleep, timeout};

use crate::api::bucket::CollectRequest;
use crate::app::App;
use crate::http::bucket::collect_bucket;
use crate::mesh::Mesh;
use crate::mesh::bucket::{SharedBucket, keys};
use crate::mesh::query::{PACKS_MAX, Query, Reply};
use crate::sys::data_dir::{Secrecy, read_file, replace_file};
use crate::sys::log::chain;
use crate::sys::random::random;
use crate::sys::recent::{Bounds, Recent};
use crate::sys::task::blocking;

/// Known and suspected damage in a bucket.
pub(super) struct Damage {
    /// Damaged packs, found locally or marked by a keeper.
    pub(super) packs: BTreeSet<PackId>,
    /// Damaged packs not yet reported to a keeper.
    untold: BTreeSet<PackId>,
    /// Damaged packs that are marked in the bucket.
    marked: BTreeSet<PackId>,
    /// Packs awaiting verification by a keeper, with their failure counts.
    suspects: BTreeMap<PackId, u32>,
    /// Packs with copies that are being avoided, and since when.
    doubted: BTreeMap<PackId, Instant>,
    /// Recently verified packs.
    examined: Recent<PackId, ()>,
}

impl Damage {
    pub(super) fn new() -> Damage {
        Damage {
            packs: BTreeSet::new(),
            untold: BTreeSet::new(),
            marked: BTreeSet::new(),
            suspects: BTreeMap::new(),
            doubted: BTreeMap::new(),
            examined: Recent::new(Bounds {
                ttl: EXAMINED_FOR,
                len_max: EXAMINED_MAX,
                weight_max: EXAMINED_MAX,
            }),
        }
    }

    /// Records locally found damage. Returns whether it is new.
    pub(super) fn note(&mut self, pack: PackId) -> bool {
        self.suspects.remove(&pack);
        let is_news = self.packs.insert(pack);
        if is_news {
            self.untold.insert(pack);
        }
        is_news
    }

    /// Queues a pack for verification. Returns whether the suspicion is new.
    fn suspect(&mut self, pack: PackId) -> bool {
        let is_news = !self.packs.contains(&pack) && !self.suspects.contains_key(&pack);
        if is_news && self.suspects.len() < SUSPECTS_MAX {
            self.suspects.insert(pack, 0);
        }
        is_news
    }

    /// Queues packs for their scheduled scrub, ignoring the queue limit.
    fn have_turns(&mut self, packs: Vec<PackId>) {
        for pack in packs {
            if !self.packs.contains(&pack) {
                self.suspects.entry(pack).or_default();
            }
        }
    }

    /// Counts a failed verification outside an outage. Returns the pack's total.
    fn failed(&mut self, pack: PackId) -> u32 {
        let failures = self.suspects.entry(pack).or_default();
        *failures += 1;
        *failures
    }

    /// Records that a pack was verified.
    fn examined(&mut self, pack: PackId) {
        self.suspects.remove(&pack);
        self.examined.keep(pack, (), 1, Instant::now());
    }

    /// Drops a pack that is deleted or proved intact.
    pub(super) fn forget(&mut self, pack: &PackId) {
        self.packs.remove(pack);
        self.untold.remove(pack);
        self.marked.remove(pack);
        self.suspects.remove(pack);
    }

    /// Applies all keepers' marks. A mark that disappeared was withdrawn.
    fn take_marks(&mut self, marked: BTreeSet<PackId>) {
        let gone = self.marked.difference(&marked);
        let gone: Vec<PackId> = gone
            .filter(|pack| !self.untold.contains(pack))
            .copied()
            .collect();
        gone.iter().for_each(|pack| self.forget(pack));
        self.packs.extend(&marked);
        self.marked = marked;
    }

    /// Removes and returns the packs whose doubt expired without confirmed damage.
    fn doubted_no_more(&mut self) -> Vec<PackId> {
        let is_over = |(pack, since): &(&PackId, &Instant)| {
            !self.packs.contains(pack) && since.elapsed() >= DOUBTED_FOR
        };
        let over = self.doubted.iter().filter(is_over);
        let over: Vec<PackId> = over.map(|(pack, _)| *pack).collect();
        self.doubted.retain(|pack, _| !over.contains(pack));
        over
    }
}

/// The outcome of a verification round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Examined {
    /// All suspects were read.
    All,
    /// Some suspects failed and need another read.
    Again,
    /// The bucket does not answer.
    Unanswered,
}

/// The result of verifying a pack.
enum Finding {
    /// Intact or deleted.
    Whole,
    /// The damaged copies. Empty if the whole pack is damaged.
    Damaged(Vec<([u8; 32], Place)>),
}

/// Scrubs the bucket and repairs or reports damage until the mesh stops.
pub(crate) async fn scrub(app: Arc<App>, mesh: Arc<Mesh>, shared: Arc<SharedBucket>) {
    shared.known().await;
    let period = app.config.s3.as_ref().map(|s3| s3.scrub_period);
    let file = mesh.announcer.files.bucket().join("scrubbed");
    let mut sweep = Sweep::resume(period.unwrap_or_default(), file);
    loop {
        let pause = match mesh.is_writing_behind() {
            true => {
                let turns = sweep.turns(&mesh, &shared).await;
                shared.damage().have_turns(turns);
                let examined = shared.examine_suspects().await;
                if shared.damage().suspects.is_empty() {
                    sweep.note();
                }
                match (shared.heal(&app).await, examined) {
                    (true, Examined::All) => sweep.pause(),
                    (true, Examined::Again) => READ_AGAIN_AFTER,
                    (false, _) | (_, Examined::Unanswered) => {
                        // Do not wake for new reports: each attempt lists the whole bucket.
                        sleep(TRY_AGAIN_AFTER).await;
                        continue;
                    }
                }
            }
            false => match shared.tell(&mesh).await {
                true => sweep.pause(),
                // No keeper is connected, or this node is about to be one.
                false => TELL_AGAIN_AFTER,
            },
        };
        let _ = timeout(pause, shared.damage_news.notified()).await;
        for pack in shared.damage().doubted_no_more() {
            shared.index.trust(pack);
        }
    }
}

impl SharedBucket {
    /// Stops using a bad copy and queues its pack for verification by a keeper.
    pub(crate) fn doubt(&self, key: &[u8; 32], at: &Place) {
        // The pack may have been collected.
        if !self.index.packs().contains(&at.pack) {
            return;
        }
        self.index.forget_copy(key, at);
        self.damage().doubted.insert(at.pack, Instant::now());
        if self.suspect(at.pack) {
            tracing::error!(pack = %at.pack, offset = at.offset, "unexpected bytes in the bucket");
        }
    }

    /// Queues a pack for verification by a keeper. Returns whether the suspicion is new.
    pub(crate) fn suspect(&self, pack: PackId) -> bool {
        let is_news = self.damage().suspect(pack);
        if is_news {
            self.damage_news.notify_one();
        }
        is_news
    }

    /// Queues packs reported by a member, except recently verified or unindexed ones. Returns
    /// `false` if not all fit. Blocks on the disk.
    pub(crate) fn hear_suspicion(&self, mut packs: Vec<PackId>) -> bool {
        let known = self.index.packs();
        let now = Instant::now();
        let mut damage = self.damage();
        packs.retain(|pack| known.contains(pack) && damage.examined.find(pack, now).is_none());
        let is_news = packs.iter().filter(|pack| damage.suspect(**pack)).count() > 0;
        let is_known =
            |pack: &PackId| damage.packs.contains(pack) || damage.suspects.contains_key(pack);
        let all = packs.iter().all(is_known);
        if is_news {
            self.damage_news.notify_one();
        }
        all
    }

    /// Verifies each suspect once. Ends a long round early so that confirmed damage gets repaired.
    ///
    /// Reads only a tenth of the time, because members could report the whole bucket.
    async fn examine_suspects(self: &Arc<Self>) -> Examined {
        let round: Vec<PackId> = self.damage().suspects.keys().copied().collect();
        let until = Instant::now() + ROUND_MIN;
        let mut examined = Examined::All;
        for pack in round {
            let began = Instant::now();
            let found = match self.examine(pack).await {
                Ok(Finding::Whole) => None,
                Ok(Finding::Damaged(copies)) => Some(copies),
                // A server that cannot read its own disk aborts the response or returns an
                // arbitrary error.
                Err(error)
                    if !matches!(error, BucketError::Busy { .. }) && self.gives_back().await =>
                {
                    Some(Vec::new())
                }
                Err(error) => {
                    tracing::debug!(%pack, cause = chain(&error), "cannot read a pack to verify it");
                    return Examined::Unanswered;
                }
            };
            match found {
                None => {
                    self.damage().examined(pack);
                    self.index.trust(pack);
                }
                Some(copies) if self.damage().failed(pack) >= FAILURES_MAX => {
                    for (key, place) in copies {
                        self.index.forget_copy(&key, &place);
                    }
                    self.note_damaged(pack);
                }
                Some(_) => examined = Examined::Again,
            }
            if Instant::now() > until && !self.untold().is_empty() {
                break;
            }
            sleep(began.elapsed() * 9).await;
        }
        examined
    }

    /// Verifies damaged packs again and clears the intact ones. Returns their number.
    pub(super) async fn acquit(self: &Arc<Self>) -> Result<usize, BucketError> {
        let mut acquitted = 0;
        for pack in self.damaged_packs().into_iter().take(ACQUITTED_MAX) {
            if let Ok(Finding::Whole) = self.examine(pack).await {
                self.remote.delete(&mark_key(&pack)).await?;
                self.damage().forget(&pack);
                self.index.trust(pack);
                acquitted += 1;
            }
        }
        Ok(acquitted)
    }

    /// Whether a probe object can be written and read back.
    async fn gives_back(&self) -> bool {
        if let Some(until) = self.remote.health().breaker_open_until {
            let left = until.duration_since(SystemTime::now());
            sleep(left.unwrap_or_default()).await;
        }
        let key = format!("check/read-{:016x}", u64::from_le_bytes(random()));
        let given = Bytes::from_static(b"attic-node");
        if self.remote.put(&key, given.clone()).await.is_err() {
            return false;
        }
        let back = self.remote.get(&key, given.len() as u64).await;
        // A leftover probe is harmless.
        let _ = self.remote.delete(&key).await;
        back.is_ok_and(|back| back == given)
    }

    /// Reads and verifies a whole pack.
    async fn examine(self: &Arc<Self>, pack: PackId) -> Result<Finding, BucketError> {
        let bytes = match self.remote.get(&pack.object_key(), EXAMINED_LEN_MAX).await {
            // Missing packs are detected by listing.
            Err(BucketError::NotFound { .. }) => return Ok(Finding::Whole),
            // Includes a pack in cold storage: paths that rely on it cannot be restored.
            Err(error) if error.is_of_object() => return Ok(Finding::Damaged(Vec::new())),
            read => read?,
        };
        let damaged = blocking(move || damaged_copies(pack, &bytes)).await;
        Ok(match damaged {
            Some(copies) if copies.is_empty() => Finding::Whole,
            Some(copies) => Finding::Damaged(copies),
            None => Finding::Damaged(Vec::new()),
        })
    }

    /// Reports damaged and suspect packs to a keeper. Returns `false` if no keeper accepts them.
    async fn tell(&self, mesh: &Mesh) -> bool {
        let untold = {
            let damage = self.damage();
            let suspects = damage
                .suspects
                .keys()
                .filter(|pack| !damage.untold.contains(pack));
            let all = damage.untold.iter().chain(suspects);
            all.copied().take(PACKS_MAX).collect::<Vec<PackId>>()
        };
        if untold.is_empty() {
            return true;
        }
        let question = Query::Damaged(untold.clone()).encode();
        for keeper in keepers(mesh) {
            let answer = mesh.network.request(keeper, question.clone()).await;
            let answer = answer.ok().and_then(|answer| Reply::decode(&answer));
            if answer == Some(Reply::Damaged) {
                self.forget_untold(&untold);
                self.damage()
                    .suspects
                    .retain(|pack, _| !untold.contains(pack));
                return true;
            }
        }
        false
    }

    /// Marks newly damaged packs and rewrites their live data. Returns whether this succeeded.
    async fn heal(self: &Arc<Self>, app: &Arc<App>) -> bool {
        let found = self.untold();
        if found.is_empty() {
            return true;
        }
        if let Err(error) = self.mark(&found).await {
            tracing::warn!(
                cause = chain(&error),
                "damage in the bucket is not marked yet"
            );
            return false;
        }
        match collect_bucket(app, CollectRequest::default()).await {
            Ok(reply) => {
                tracing::info!(healed = reply.healed, "finished a repair run on the bucket");
                self.forget_untold(&found);
                true
            }
            Err(failure) => {
                tracing::warn!(%failure, "cannot repair the bucket yet");
                false
            }
        }
    }

    async fn mark(&self, packs: &[PackId]) -> Result<(), BucketError> {
        for pack in packs {
            let mark = mark_key(pack);
            if self.remote.head(&mark).await?.is_none() {
                self.remote.put(&mark, Bytes::new()).await?;
            }
        }
        Ok(())
    }

    /// Reads all keepers' damage marks.
    pub(super) async fn read_marks(&self) -> Result<BTreeSet<PackId>, BucketError> {
        let marks = keys(&*self.remote, DAMAGED).await?;
        let marks = marks.iter().filter_map(|key| marked_pack(key));
        let marked: BTreeSet<PackId> = marks.collect();
        self.damage().take_marks(marked.clone());
        Ok(marked)
    }

    /// Clears the damage marks of deleted packs.
    pub(super) async fn clear_marks(&self) -> Result<(), BucketError> {
        let marked = self.read_marks().await?;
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

    /// The next batch of unreported damaged packs.
    fn untold(&self) -> Vec<PackId> {
        let damage = self.damage();
        damage.untold.iter().copied().take(PACKS_MAX).collect()
    }

    fn forget_untold(&self, told: &[PackId]) {
        let mut damage = self.damage();
        damage.untold.retain(|pack| !told.contains(pack));
    }
}

/// Connected keepers.
fn keepers(mesh: &Mesh) -> Vec<NodeId> {
    let peers = mesh.network.peers();
    let is_connected = |node: &NodeId| peers.iter().any(|peer| peer.node == *node);
    mesh.view
        .keepers()
        .into_iter()
        .filter(is_connected)
        .collect()
}

/// Visits all packs once per period in the order of their random ids. All keepers reach the same id
/// at the same time.
struct Sweep {
    period: Duration,
    /// The time up to which packs have been scheduled.
    done: Duration,
    /// Persists `done` in Unix seconds, so that packs due during downtime are scrubbed later.
    file: PathBuf,
}

impl Sweep {
    fn resume(period: Duration, file: PathBuf) -> Sweep {
        let noted = read_file(&file).ok();
        let noted = noted.and_then(|text| Some(Duration::from_secs(text.trim().parse().ok()?)));
        Sweep {
            period,
            done: noted.unwrap_or_else(since_1970),
            file,
        }
    }

    /// Records that all due packs have been verified.
    fn note(&self) {
        if self.period.is_zero() {
            return;
        }
        let text = format!("{}\n", self.done.as_secs());
        if let Err(error) = replace_file(&self.file, &text, Secrecy::Public) {
            tracing::debug!(
                cause = chain(&error),
                "cannot save the scrub's read position"
            );
        }
    }

    /// How long to wait for the next turns.
    fn pause(&self) -> Duration {
        match self.period.is_zero() {
            true => LOOK_MAX,
            false => (self.period / 1000).clamp(LOOK_MIN, LOOK_MAX),
        }
    }

    /// This keeper's share of the packs that became due since the last call.
    async fn turns(&mut self, mesh: &Arc<Mesh>, shared: &Arc<SharedBucket>) -> Vec<PackId> {
        let now = since_1970();
        let since = std::mem::replace(&mut self.done, now);
        let (looking, shared, period) = (Arc::clone(mesh), Arc::clone(shared), self.period);
        let turns = blocking(move || {
            let keepers = keepers(&looking);
            let is_own = |pack: &PackId| {
                let all = keepers.iter().copied().chain([looking.me]);
                rank(pack.as_bytes(), all).first() == Some(&looking.me)
            };
            let packs = shared.index().packs().into_iter();
            let packs = packs.filter(|pack| has_turn(pack, period, since, now));
            packs.filter(is_own).collect()
        });
        turns.await
    }
}

/// Whether a pack becomes due between `since` and `now`.
fn has_turn(pack: &PackId, period: Duration, since: Duration, now: Duration) -> bool {
    let period = period.as_millis();
    let name = pack.as_bytes().first_chunk().expect("16 bytes");
    let turn = (u128::from(u64::from_be_bytes(*name)) * period) >> 64;
    // Turns up to `at`, counted from one period before 1970 to avoid underflow.
    let turns = |at: Duration| (at.as_millis() + period - turn).checked_div(period);
    turns(now) > turns(since)
}

fn since_1970() -> Duration {
    let now = std::time::SystemTime::now();
    now.duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default()
}

fn mark_key(pack: &PackId) -> String {
    format!("{DAMAGED}{pack}")
}

fn marked_pack(key: &str) -> Option<PackId> {
    key.strip_prefix(DAMAGED)?.parse().ok()
}

/// Key prefix of damage marks: one empty object per pack.
const DAMAGED: &str = "damaged/";
/// Maximum size of a verified object: a full pack plus one record.
const EXAMINED_LEN_MAX: u64 = 160 << 20;
/// Maximum suspects awaiting verification.
const SUSPECTS_MAX: usize = 4096;
/// Failed verifications, outside an outage, after which a pack counts as damaged.
const FAILURES_MAX: u32 = 2;
const READ_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// How long a bad copy is avoided if no keeper confirms the damage.
const DOUBTED_FOR: Duration = Duration::from_secs(5 * 60);
/// Maximum damaged packs verified again by a collection that finds lost data.
const ACQUITTED_MAX: usize = 64;
/// How long members' reports about a verified pack are ignored.
const EXAMINED_FOR: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum packs tracked as recently verified.
const EXAMINED_MAX: usize = 1 << 16;
/// How long a round continues before confirmed damage is repaired.
const ROUND_MIN: Duration = Duration::from_secs(60);
const TRY_AGAIN_AFTER: Duration = Duration::from_secs(5 * 60);
const TELL_AGAIN_AFTER: Duration = Duration::from_secs(5);
const LOOK_MIN: Duration = Duration::from_secs(1);
const LOOK_MAX: Duration = Duration::from_secs(10 * 60);

#[cfg(test)]
mod tests {
    use attic_p2p::ids::ClusterId;
    use attic_store::bucket::Operation;
    use attic_store::bucket::memory::{Fault, MemoryBucket};
    use attic_store::bucket::pack::PackBuilder;
    use tempfile::TempDir;

    use super::*;

    /// A bucket with two healthy packs that are suspected.
    async fn suspicious(dir: &TempDir) -> (Arc<MemoryBucket>, Arc<SharedBucket>, [PackId; 2]) {
        let remote = Arc::new(MemoryBucket::new());
        let cluster = ClusterId::from_bytes([1; 16]);
        let shared = SharedBucket::open(remote.clone(), "memory".to_owned(), cluster, dir.path());
        let shared = Arc::new(shared.unwrap());
        let packs = [1, 2].map(|number| {
            let mut builder = PackBuilder::new([number; 24]);
            builder.add_manifest(&[number; 100]);
            let built = builder.finish();
            remote.set(&built.id.object_key(), built.bytes);
            shared.index().add(built.id, &built.contents);
            shared.suspect(built.id);
            built.id
        });
        (remote, shared, packs)
    }

    /// A server that cannot read an object any more answers with an error, each time.
    #[tokio::test]
    async fn a_repeatedly_unreadable_pack_counts_as_damaged() {
        let dir = TempDir::new().unwrap();
        let (remote, shared, [first, _]) = suspicious(&dir).await;
        for round in 1..=FAILURES_MAX {
            assert_eq!(shared.damaged_count(), 0);
            remote.script_next(Operation::Get, Fault::AnswerLost);
            let is_last = round == FAILURES_MAX;
            let wanted = [Examined::Again, Examined::All][usize::from(is_last)];
            assert_eq!(shared.examine_suspects().await, wanted, "{round}");
        }
        assert_eq!(shared.damaged_packs(), BTreeSet::from([first]));
        assert_eq!(
            shared.acquit().await.unwrap(),
            1,
            "it can be read after all"
        );
        assert_eq!(shared.damaged_count(), 0);
    }

    /// Regression: an archived pack blocked verification of all later packs.
    #[tokio::test]
    async fn an_archived_pack_counts_as_damaged_and_does_not_block_others() {
        let dir = TempDir::new().unwrap();
        let (remote, shared, [first, second]) = suspicious(&dir).await;
        remote.archive(&first.object_key());
        for _ in 0..FAILURES_MAX {
            assert_eq!(shared.damaged_count(), 0);
            shared.examine_suspects().await;
        }
        assert_eq!(shared.damaged_packs(), BTreeSet::from([first]));
        assert!(!shared.damage().suspects.contains_key(&second));
    }

    #[tokio::test]
    async fn an_outage_damages_nothing() {
        let dir = TempDir::new().unwrap();
        let (remote, shared, _) = suspicious(&dir).await;
        remote.down(true);
        for _ in 0..=FAILURES_MAX {
            assert_eq!(shared.examine_suspects().await, Examined::Unanswered);
        }
        remote.down(false);
        assert_eq!(shared.examine_suspects().await, Examined::All);
        assert_eq!(shared.damaged_count(), 0);
    }

    /// Reports cause at most one read per day of a healthy pack, and no read of an unknown one.
    #[tokio::test]
    async fn members_cannot_have_packs_read_again_and_again() {
        let dir = TempDir::new().unwrap();
        let (_remote, shared, packs) = suspicious(&dir).await;
        assert_eq!(shared.examine_suspects().await, Examined::All);
        let invented = PackId::from_bytes([9; 16]);
        let count = || shared.damage().suspects.len();
        assert!(shared.hear_suspicion(vec![packs[0], invented]));
        assert_eq!(count(), 0);
        shared.suspect(packs[0]);
        assert_eq!(count(), 1, "what was read here counts");
    }

    #[test]
    fn every_pack_has_one_turn_in_a_period() {
        let start = Duration::from_secs(1_800_000_123);
        for period in [1, 60, 86_400 * 365].map(Duration::from_secs) {
            for first in [0, 1, 100, 255] {
                let pack = PackId::from_bytes([first; 16]);
                let steps = (0..50).map(|step| start + period / 25 * step);
                let turns = steps.filter(|at| has_turn(&pack, period, *at, *at + period / 25));
                assert_eq!(turns.count(), 2, "{period:?} {first}");
            }
        }
        let pack = PackId::from_bytes([7; 16]);
        assert!(!has_turn(&pack, Duration::ZERO, Duration::ZERO, start));
    }
}
