//! Performs one garbage collection of the packs in the bucket.
//!
//! The [`Collector`] state machine orders the requests, and this module performs them. A keeper first condemns a pack.
//! If the pack is still unused after that, the keeper dooms it, which makes the deletion final, and deletes it;
//! otherwise the pack is saved. A pack is condemned only after it has been garbage for `s3.grace` by the local clock,
//! as reads may be in flight. Safety does not depend on this delay.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::collector::{
    ClockReadings, CollectionPlan, Collector, KeepReason, PackState, PlanInput, RecordLiveness,
    ReferenceOverflow, RepackReason, SafetyLimits, StopReason, outdated_keys,
};
use attic_p2p::ids::{NodeId, RecordId};
use attic_p2p::journal::{
    CONDEMNATIONS, Condemnations, JournalEntry, newest_condemnations, parse_entry_key,
};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::signed::Signed;
use attic_store::bucket::{BucketError, ListedObject, retry_under_new_key};
use attic_store::{PackId, StorePath};
use bytes::Bytes;
use futures::StreamExt;
use thiserror::Error;
use tokio::task::block_in_place;
use tokio::time::sleep;

use crate::api::bucket::{BucketGcReply, BucketGcRequest, PackTotals};
use crate::api::failure::Failure;
use crate::bucket::clock::{server_time, unix_time};
use crate::bucket::{SharedBucket, fan_out, keys, list_journals};
use crate::cluster::context::ClusterContext;
use crate::cluster::membership::members::now;
use crate::directory::view::{PathKey, key_of};
use crate::jobs::bucket::backlog::WriteError;
use crate::jobs::bucket::check::BucketChecker;
use crate::jobs::bucket::collect::dead_packs::{DeadPack, read_dead_packs, write_dead_packs};
use crate::jobs::bucket::collect::journal_cache::JournalCache;
use crate::jobs::bucket::journal_logs::decode;
use crate::jobs::bucket::uploader::{BucketUploader, read_condemnations};
use crate::sys::clock::unix_now;
use crate::sys::file::FileError;
use crate::sys::random::random;

/// An error that ended a run. The next run resumes the work.
#[derive(Debug, Error)]
pub(crate) enum CollectError {
    #[error("this node is not a keeper of the bucket, or the bucket's contents are not known yet")]
    NotReady,
    /// The bucket has log segments that this node's copy of the logs lacks. Which paths are live is then unknown, as
    /// a removed path may have been added again.
    #[error("the bucket has segments of the log of {0} that this node cannot apply")]
    Behind(NodeId),
    #[error("{0}")]
    Check(Failure),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Full(#[from] ReferenceOverflow),
    #[error("write the list of dead packs")]
    DeadPacksFile(#[from] FileError),
    #[error("{0} packs are still there after they were deleted")]
    PacksRemain(usize),
}

/// The inputs of one collection. The records in `gone` count as dead even if they are still live in the logs, so that a
/// dry run can predict expiry's effect.
pub(super) struct CollectionRun<'a> {
    pub(super) context: &'a ClusterContext,
    pub(super) bucket: &'a Arc<SharedBucket>,
    pub(super) uploader: &'a Arc<BucketUploader>,
    pub(super) checker: &'a BucketChecker,
    pub(super) request: BucketGcRequest,
    pub(super) gone: HashSet<RecordId>,
}

impl CollectionRun<'_> {
    /// Runs a collection.
    pub(super) async fn collect(
        &self,
        journals: &mut JournalCache,
    ) -> Result<BucketGcReply, CollectError> {
        let Self {
            context,
            bucket,
            uploader,
            request,
            ..
        } = self;
        // `journal_logs` copies all new segments to this keeper's journal, and returns false if that is not open yet.
        let is_ready = context.is_keeper() && (request.dry_run || uploader.journal_logs().await?);
        if !is_ready {
            return Err(CollectError::NotReady);
        }
        let (condemned_by_others, collector) = self.read_all_condemnations().await?;
        self.read_journals(journals).await?;
        let mut plan = self.plan(journals, &condemned_by_others).await?;
        // Packs that are marked as damaged count as lost. If some prove intact when read again, the plan is stale.
        if !request.dry_run && has_lost_packs(&plan) && bucket.clear_intact_packs().await? > 0 {
            plan = self.plan(journals, &condemned_by_others).await?;
        }
        if !request.dry_run {
            // The plan relies on records that remove paths, which must survive the loss of this node.
            uploader.journal_logs().await?;
        }
        let mut reply = summarize(&plan);
        let mut lost = Vec::new();
        let mut deletable = self.update_grace_periods(&plan, &mut reply)?;
        if !request.dry_run {
            if plan.to_delete().is_err() {
                // A safety check has failed. Nothing new is condemned, but the earlier, safe deletions are finished.
                deletable.clear();
            }
            // Only deletions rely on the server's guarantees: those of packs, which an interrupted run may have begun,
            // and those of damage marks. They are safe even if the plan is wrong, so the check may come after it.
            let is_resuming = !matches!(collector, Collector::Idle(_));
            if is_resuming || !deletable.is_empty() || bucket.damaged_count() > 0 {
                let check = self.checker.require_passed_check();
                check.await.map_err(CollectError::Check)?;
            }
            self.drive(collector, deletable, &plan, journals, &mut reply)
                .await?;
            if plan.abort_reasons.is_empty() {
                reply.rewritten = self.rewrite_sparse(&plan, journals).await?;
            } else if has_lost_packs(&plan) {
                (reply.healed, lost) = self.repair(&plan).await?;
            }
            self.delete_outdated().await?;
        }
        reply.dry_run = request.dry_run;
        let stops = plan.abort_reasons.iter();
        reply.stops = stops.map(|stop| describe_abort(stop, &lost)).collect();
        reply.keeps_versions = bucket.remote.health().keeps_versions;
        Ok(reply)
    }

    /// Returns the durable paths that need a pack which is gone or damaged. It changes nothing in the bucket.
    pub(super) async fn find_broken_paths(
        &self,
        journals: &mut JournalCache,
    ) -> Result<Vec<PathKey>, CollectError> {
        self.read_journals(journals).await?;
        let plan = self.plan(journals, &[]).await?;
        let paths = self.paths(plan.broken, &[RecordLiveness::Durable], usize::MAX);
        Ok(paths.await.into_keys().collect())
    }

    /// Returns the packs that other keepers have condemned, and a collector that resumes this keeper's last run.
    async fn read_all_condemnations(&self) -> Result<(Vec<PackId>, Collector), CollectError> {
        let keys = keys(&*self.bucket.remote, CONDEMNATIONS).await?;
        let mut others = Vec::new();
        let mut own = Collector::resume(0, []);
        for (keeper, newest) in newest_condemnations(keys.iter().map(String::as_str)) {
            let mut sets = Vec::new();
            for key in newest.keys {
                sets.push(read_condemnations(self.bucket, &keeper, key).await?);
            }
            if keeper == self.context.me {
                own = Collector::resume(newest.version, &sets);
            } else {
                others.extend(sets.iter().flat_map(Condemnations::packs));
            }
        }
        Ok((others, own))
    }

    /// Lists the journals, reads the new entries, and adds their segments to this node's copy of the logs.
    async fn read_journals(&self, journals: &mut JournalCache) -> Result<(), CollectError> {
        let mut listed = list_journals(&*self.bucket.remote).await?;
        // Damaged entries may have been repaired.
        journals.damaged.clear();
        listed.retain(|object| !journals.read_keys.contains(&object.key));
        let mut entries = fan_out(self.bucket, listed, |bucket, object| async move {
            match parse_entry_key(&object.key) {
                Some((keeper, _)) => bucket.read_entry(&keeper, &object.key).await,
                None => Ok(None),
            }
        });
        while let Some((ListedObject { key, modified, .. }, entry)) = entries.next().await {
            let Some(entry) = entry? else {
                journals.damaged.insert(key);
                continue;
            };
            for reference in &entry.references {
                journals.references.add(reference)?;
            }
            self.record_segments(journals, entry, unix_time(modified));
            journals.read_keys.insert(key);
        }
        let view = &self.context.view;
        journals.missing.apply(view, &self.context.log).await;
        Ok(())
    }

    /// Notes how far the journals reach in each member's log (`journaled`), and keeps the segments this node lacks.
    fn record_segments(
        &self,
        journals: &mut JournalCache,
        entry: JournalEntry,
        written_at: UnixTime,
    ) {
        let view = &self.context.view;
        // A member that is no keeper could journal forged segments, to make this node seem behind and stop collecting.
        let is_from_keeper = view.directory().is_keeper(entry.keeper);
        // A thief with the bucket's key must not be able to continue a revoked member's log.
        let may_have_revoked = view.was_keeper_at(entry.keeper, written_at);
        for segment in decode(entry.segments) {
            let node = segment.head().node;
            let seq = segment.head().seq;
            if is_from_keeper {
                let journaled = journals.journaled.entry(node).or_default();
                *journaled = seq.max(*journaled);
            }
            if may_have_revoked || !view.is_revoked(node) {
                journals.missing.add(view, &segment);
            }
        }
    }

    /// Lists the packs and classifies each as needed or garbage. `condemned` are those that other keepers condemn.
    async fn plan(
        &self,
        journals: &JournalCache,
        condemned: &[PackId],
    ) -> Result<CollectionPlan, CollectError> {
        let listed = self.bucket.list_packs().await?;
        // The damage marks are read after the listing, because damage is marked before a replacement pack is written.
        self.bucket.read_damage_marks().await?;
        let server = server_time(self.bucket).await?;
        let mut limits = SafetyLimits::default();
        if self.request.force {
            limits.share_max_percent = 100;
        }
        let liveness = self.liveness(journals).await?;
        let damaged_packs: Vec<PackId> = self.bucket.damaged_packs().into_iter().collect();
        let damaged: Vec<String> = journals.damaged.iter().cloned().collect();
        let dead_packs = read_dead_packs(&self.context.members.files).into_iter();
        let exempt_from_limit: Vec<_> = dead_packs
            .filter_map(|(pack, dead)| dead.is_exempt.then_some(pack))
            .collect();
        let input = PlanInput {
            listed: &listed,
            references: &journals.references,
            damaged: &damaged,
            damaged_packs: &damaged_packs,
            condemned,
            allowed: &exempt_from_limit,
            now: ClockReadings { server, own: now() },
            limits,
        };
        Ok(block_in_place(|| CollectionPlan::new(input, liveness)))
    }

    /// Returns a function that tells whether a record needs its data. `Live` means that it is not durable yet, and
    /// `Lingering` that it is removed or replaced but its data must stay. Fails if the logs are behind the journals.
    async fn liveness(
        &self,
        journals: &JournalCache,
    ) -> Result<impl Fn(&RecordId) -> RecordLiveness, CollectError> {
        let view = &self.context.view;
        let mut journaled = journals.journaled.iter();
        if let Some((node, _)) = journaled.find(|(node, seq)| view.is_missing(**node, **seq)) {
            return Err(CollectError::Behind(*node));
        }
        let list_live = |context: &ClusterContext| context.view.live_records();
        let durability_of_live = self.context.blocking(list_live).await;
        let all_are_durable = durability_of_live.values().all(|is_durable| *is_durable);
        Ok(move |dot: &RecordId| match durability_of_live.get(dot) {
            _ if self.gone.contains(dot) => RecordLiveness::Dead,
            Some(true) => RecordLiveness::Durable,
            Some(false) => RecordLiveness::Live,
            None => match view.liveness(*dot) {
                // A re-signed path has a new record that is not durable yet, and is about to reference the same packs.
                RecordLiveness::Dead if !all_are_durable && view.is_reannounced(*dot) => {
                    RecordLiveness::Lingering
                }
                liveness => liveness,
            },
        })
    }

    /// Returns the garbage packs whose grace period is over. Except in a dry run, it saves in the local `dead_packs`
    /// file when each became garbage, and whether it is exempt from the limit on the share that one run may delete.
    fn update_grace_periods(
        &self,
        plan: &CollectionPlan,
        reply: &mut BucketGcReply,
    ) -> Result<BTreeSet<PackId>, FileError> {
        let files = &self.context.members.files;
        let s3 = &self.context.local.config.s3;
        let grace = s3.as_ref().map_or(0, |s3| s3.grace.as_secs());
        let before = read_dead_packs(files);
        let now = unix_now();
        let mut all = BTreeMap::new();
        let mut past_grace = BTreeSet::new();
        let garbage = plan.packs.iter().filter(|(_, state)| state.is_garbage());
        for (listed, state) in garbage {
            let known = before.get(&listed.pack);
            // Deleting a replaced pack loses nothing. The exemption is kept, as later plans may not see it as replaced.
            let is_exempt = self.request.force || *state == PackState::Replaced;
            let dead = DeadPack {
                since: known.map_or(now, |dead| now.min(dead.since)),
                is_exempt: is_exempt || known.is_some_and(|dead| dead.is_exempt),
            };
            all.insert(listed.pack, dead);
            if now - dead.since >= grace {
                past_grace.insert(listed.pack);
            } else {
                count_pack(&mut reply.in_grace, listed.len);
                let ends_at = dead.since.saturating_add(grace);
                reply.grace_ends_at = reply.grace_ends_at.max(Some(ends_at));
            }
        }
        if !self.request.dry_run && all != before {
            block_in_place(|| write_dead_packs(files, &all))?;
        }
        Ok(past_grace)
    }

    /// Runs the state machine until it is idle with nothing left to condemn.
    async fn drive(
        &self,
        mut collector: Collector,
        deletable: BTreeSet<PackId>,
        plan: &CollectionPlan,
        journals: &mut JournalCache,
        reply: &mut BucketGcReply,
    ) -> Result<(), CollectError> {
        let lens: HashMap<_, _> = plan.packs.iter().map(|(of, _)| (of.pack, of.len)).collect();
        let mut deletable = deletable.into_iter().peekable();
        let mut delete_attempts = 0;
        // These packs are checked against the journals. Those that are not doomed afterwards count as saved.
        let mut under_review = BTreeSet::new();
        loop {
            collector = match collector {
                Collector::Idle(_) if deletable.peek().is_none() => return Ok(()),
                Collector::Idle(idle) => idle.condemn(&mut deletable),
                Collector::Write(write) => {
                    if !self.context.is_keeper() {
                        return Err(CollectError::NotReady);
                    }
                    // This publishes the next version of this keeper's two sets of packs, the condemned and the doomed.
                    let sets = write.condemnations().clone();
                    reply.saved += take(&mut under_review).difference(&sets.doomed).count() as u64;
                    let bytes = Signed::new(sets, &self.context.local.identity()).encode();
                    let bytes = Bytes::from(bytes);
                    retry_under_new_key(|_| {
                        let key = write.key(&self.context.me, u32::from_le_bytes(random()));
                        let bytes = bytes.clone();
                        async move { self.bucket.remote.put(&key, bytes).await }
                    })
                    .await?;
                    write.written()
                }
                Collector::ReadJournals(step) => {
                    self.read_journals(journals).await?;
                    let liveness = self.liveness(journals).await?;
                    under_review.clone_from(step.condemned());
                    // The removals are journaled first, so that a rebuild from the bucket revives no dead record.
                    self.uploader.journal_logs().await?;
                    if journals.damaged.is_empty() {
                        block_in_place(|| step.read(&journals.references, liveness))
                    } else {
                        step.unreadable()
                    }
                }
                // A record that needs a condemned pack may have a second copy in other packs. The next three steps
                // check that no keeper has condemned those packs, and that they are intact.
                Collector::List(list) => {
                    let keys = keys(&*self.bucket.remote, CONDEMNATIONS).await?;
                    list.listed(keys.iter().map(String::as_str))
                }
                Collector::Read(read) => {
                    let (keeper, key) = read.next();
                    match read_condemnations(self.bucket, keeper, key).await {
                        Ok(sets) => read.read(&sets),
                        Err(WriteError::Condemnations(_)) => read.unreadable(),
                        Err(error) => return Err(error.into()),
                    }
                }
                Collector::CheckPacks(step) => {
                    let existing = self.listed(step.packs()).await?;
                    self.bucket.read_damage_marks().await?;
                    step.checked(&(&existing - &self.bucket.damaged_packs()))
                }
                Collector::Delete(delete) => {
                    delete_attempts += 1;
                    if delete_attempts > DELETE_ATTEMPTS_MAX {
                        return Err(CollectError::PacksRemain(delete.left().len()));
                    }
                    if delete_attempts > 1 {
                        sleep(DELETE_RETRY_AFTER).await;
                    }
                    self.delete(delete.left()).await?;
                    let existing = self.listed(delete.left()).await?;
                    if existing.is_empty() {
                        delete_attempts = 0;
                        for pack in delete.doomed() {
                            count_pack(&mut reply.deleted, lens.get(pack).copied().unwrap_or(0));
                            self.bucket.index.drop_pack(*pack);
                        }
                    }
                    delete.checked(|pack| existing.contains(pack))
                }
            };
        }
    }

    /// Repacks the live data of sparse packs, of which less than half is needed, and of small packs if there are many.
    /// A later run deletes the old packs. Returns the number of paths written.
    async fn rewrite_sparse(
        &self,
        plan: &CollectionPlan,
        journals: &JournalCache,
    ) -> Result<u64, CollectError> {
        let small = plan
            .packs_to_repack()
            .filter(|(_, why)| *why == RepackReason::Small);
        // Replacing one small pack with another would never end.
        let are_small_many = small.count() >= SMALL_MIN;
        let old_packs: BTreeSet<PackId> = plan
            .packs_to_repack()
            .filter(|(_, why)| *why == RepackReason::Sparse || are_small_many)
            .map(|(pack, _)| pack)
            .take(REPACKED_MAX)
            .collect();
        if old_packs.is_empty() {
            return Ok(0);
        }
        let dots = Vec::from_iter(journals.references.records_of(&old_packs));
        let live = &[RecordLiveness::Live, RecordLiveness::Durable];
        let paths = self.paths(dots, live, usize::MAX);
        let keys = paths.await.into_keys().collect();
        let written = self.uploader.rewrite(&keys, &old_packs).await?;
        if written == keys {
            // The exemption is saved now. If a path is re-signed, the next plan cannot tell that its pack was replaced.
            let mut dead_packs = read_dead_packs(&self.context.members.files);
            let since = unix_now();
            let is_exempt = true;
            let dead = DeadPack { since, is_exempt };
            dead_packs.extend(old_packs.iter().map(|pack| (*pack, dead)));
            block_in_place(|| write_dead_packs(&self.context.members.files, &dead_packs))?;
        }
        Ok(written.len() as u64)
    }

    /// Uploads the durable paths that lost data again, if a node has them. Returns their count and those still lost.
    async fn repair(&self, plan: &CollectionPlan) -> Result<(u64, Vec<StorePath>), CollectError> {
        let broken = Vec::from_iter(plan.broken.clone());
        let mut left = self
            .paths(broken, &[RecordLiveness::Durable], REPAIRED_MAX)
            .await;
        let mut written = 0;
        // Each round avoids the packs found missing in the previous one.
        for _ in 0..REPAIR_ROUNDS {
            let keys = left.keys().copied().collect();
            let done = self.uploader.rewrite(&keys, &BTreeSet::new()).await?;
            left.retain(|key, _| !done.contains(key));
            written += done.len() as u64;
            if left.is_empty() {
                break;
            }
        }
        tracing::warn!(
            written,
            left = left.len(),
            "the bucket has lost data; paths were written again"
        );
        Ok((written, left.into_values().collect()))
    }

    /// Returns the paths of the first `count_max` records in `dots` whose state is among `liveness`.
    async fn paths(
        &self,
        dots: Vec<RecordId>,
        liveness: &'static [RecordLiveness],
        count_max: usize,
    ) -> BTreeMap<PathKey, StorePath> {
        let find = move |context: &ClusterContext| {
            let view = &context.view;
            let dots = dots
                .iter()
                .filter(|dot| liveness.contains(&view.liveness(**dot)));
            let paths = dots.filter_map(|dot| view.path_at(*dot)).take(count_max);
            paths.map(|path| (key_of(&path), path.info.path)).collect()
        };
        self.context.blocking(find).await
    }

    async fn delete(&self, packs: &BTreeSet<PackId>) -> Result<(), CollectError> {
        let mut deleting = fan_out(self.bucket, packs.clone(), |bucket, pack| async move {
            bucket.remote.delete(&pack.object_key()).await
        });
        while let Some((_, deleted)) = deleting.next().await {
            deleted?;
        }
        Ok(())
    }

    /// Returns those of `packs` that appear in a new listing of the bucket.
    async fn listed(&self, packs: &BTreeSet<PackId>) -> Result<BTreeSet<PackId>, CollectError> {
        let all = self.bucket.list_packs().await?;
        Ok(packs & &all.iter().map(|listed| listed.pack).collect())
    }

    /// Deletes old versions of this keeper's condemnations, and obsolete marks of damaged packs.
    async fn delete_outdated(&self) -> Result<(), CollectError> {
        let keys = keys(&*self.bucket.remote, CONDEMNATIONS).await?;
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        for key in outdated_keys(&self.context.me, &keys) {
            self.bucket.remote.delete(key).await?;
        }
        Ok(self.bucket.clear_obsolete_marks().await?)
    }
}

/// Describes why nothing was condemned, with a hint if the user can do something about it.
fn describe_abort(stop: &StopReason, lost: &[StorePath]) -> String {
    match stop {
        StopReason::TooMany { .. } => format!("{stop}: if that is right, `gc --force`"),
        StopReason::Lost { .. } if !lost.is_empty() => {
            let names = lost.iter().take(LOST_NAMED_MAX).map(StorePath::to_string);
            let named = names.collect::<Vec<_>>().join(", ");
            let more = match lost.len().saturating_sub(LOST_NAMED_MAX) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            format!(
                "{stop}, and no node that answers has a copy of {named}{more}: push that again, or remove it"
            )
        }
        StopReason::Damaged { .. } | StopReason::ClockSkew { .. } | StopReason::Lost { .. } => {
            stop.to_string()
        }
    }
}

fn has_lost_packs(plan: &CollectionPlan) -> bool {
    let mut stops = plan.abort_reasons.iter();
    stops.any(|stop| matches!(stop, StopReason::Lost { .. }))
}

fn summarize(plan: &CollectionPlan) -> BucketGcReply {
    let packs = |count, bytes| PackTotals { count, bytes };
    let count = |target| plan.packs.iter().filter(|(_, of)| *of == target).count() as u64;
    BucketGcReply {
        packs: packs(plan.totals.packs as u64, plan.totals.bytes),
        going: packs(plan.totals.garbage as u64, plan.totals.freed),
        sparse: plan.packs_to_repack().count() as u64,
        unknown: count(PackState::Kept(KeepReason::Unknown)),
        young: count(PackState::Kept(KeepReason::Young)),
        ..BucketGcReply::default()
    }
}

fn count_pack(packs: &mut PackTotals, len: u64) {
    packs.count += 1;
    packs.bytes += len;
}

const LOST_NAMED_MAX: usize = 8;
/// Small packs are merged only if there are at least this many.
const SMALL_MIN: usize = 8;
const REPACKED_MAX: usize = 64;
const REPAIRED_MAX: usize = 1024;
const REPAIR_ROUNDS: usize = 3;
/// A run fails if deleted packs are still listed after this many attempts.
const DELETE_ATTEMPTS_MAX: u32 = 10;
const DELETE_RETRY_AFTER: Duration = Duration::from_secs(1);
