//! Before this node leaves its cluster, finds a successor for each path that it keeps. A durable path needs none if
//! another keeper remains.
//!
//! Members know of a path only once it is announced. It is pending while its record waits to be written, and
//! unannounceable if the record is too long.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::control::REQUEST_DEADLINE;
use attic_p2p::copies::{KeepReply, SearchGoal};
use attic_p2p::ids::CacheId;
use attic_p2p::progress::{QUOTA_BYTES, RATE_SPAN};
use attic_store::{Backoff, StoreError};
use tokio::time::{Instant, sleep, timeout};

use crate::caches::rows::for_each_row;
use crate::cluster::exchange::ChunkExchange;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::paths::sole_copies::SoleCopyFinder;
use crate::cluster::replica::change_error::LogChangeError;
use crate::directory::view::PathKey;
use crate::jobs::copies::attachments::AttachmentCopier;
use crate::jobs::copies::requester::PromiseRequester;
use crate::jobs::copies::responder::PromiseResponder;

/// How many paths a leaving node has handed over, and how many it could not.
#[derive(Default)]
pub(crate) struct LeaveReport {
    /// The paths that no connected member kept before, and that one keeps now.
    pub(crate) handed_off: u64,
    /// The paths that found no successor.
    pub(crate) left: u64,
}

#[derive(Clone, Copy)]
struct PathToTransfer {
    version: PathVersion,
    /// Whether no connected member has promised it so far.
    is_sole: bool,
}

type TransfersByCache = BTreeMap<CacheId, Vec<PathToTransfer>>;

/// Asks the members in rounds until each path has a successor or is refused, or until the [`ProgressTimeout`].
///
/// The caller holds `PromiseLedger::leaving`, so this node promises nothing to a member that is leaving too.
pub(crate) async fn hand_over_all(
    member: &Arc<Member>,
    responder: &Arc<PromiseResponder>,
) -> Result<LeaveReport, StoreError> {
    let context = &member.context;
    let announcer = &member.announcer;
    let mut progress = ProgressTimeout::new(&context.exchange);
    // The listing reads the logs, so this node's queued records are written first.
    let _ = timeout(RATE_SPAN, context.log.written()).await;
    let (mut transfers, lost_records) = member.blocking(list_transfers).await?;
    if context.view.other_keepers_with_bucket().is_empty() {
        // No other member writes the bucket, so the paths that only the bucket has need a successor too.
        for (id, more) in member.blocking(only_in_bucket).await {
            transfers.entry(id).or_default().extend(more);
        }
    } else {
        drop_paths_in_bucket(member, &mut transfers).await;
    }
    progress.record_progress();
    let mut report = LeaveReport::default();
    while !transfers.is_empty() && progress.has_time_left() && !context.connected().is_empty() {
        for (id, paths) in &mut transfers {
            let requester = PromiseRequester::new(member, responder, *id, SearchGoal::Leave);
            let mut waiting = Vec::new();
            for batch in paths.chunks(HASHES_MAX) {
                if !progress.has_time_left() {
                    waiting.extend(batch);
                    continue;
                }
                // A successor is of no use until the cluster has the path's record.
                let (unannounced, announced): (Vec<PathToTransfer>, Vec<PathToTransfer>) = batch
                    .iter()
                    .partition(|transfer| announcer.is_pending(*id, &transfer.version.hash));
                waiting.extend(unannounced);
                let versions: Vec<PathVersion> =
                    announced.iter().map(|transfer| transfer.version).collect();
                let requested_at = Instant::now();
                let searches = requester.search(&versions).await;
                progress.has_timed_out |= requested_at.elapsed() >= REQUEST_DEADLINE;
                for (transfer, search) in announced.into_iter().zip(searches) {
                    if search.successor().is_some() {
                        report.handed_off += u64::from(transfer.is_sole);
                        progress.record_progress();
                    } else if search.has(KeepReply::Working) || progress.should_retry_refusal() {
                        waiting.push(transfer);
                    } else {
                        report.left += 1;
                    }
                }
            }
            *paths = waiting;
        }
        transfers.retain(|_, paths| !paths.is_empty());
        if !transfers.is_empty() {
            progress.pause().await;
        }
    }
    let remaining: usize = transfers.values().map(Vec::len).sum();
    report.left += remaining as u64;
    report.left += announcer.count_unannounceable() + lost_records;
    Ok(report)
}

/// Hands over these paths' build logs and realisations until the [`ProgressTimeout`]. Returns the names of the rest.
pub(crate) async fn hand_over_attachments(
    copier: &AttachmentCopier,
    mut paths: Vec<PathKey>,
    exchange: &ChunkExchange,
) -> Result<BTreeSet<String>, LogChangeError> {
    let mut progress = ProgressTimeout::new(exchange);
    let mut refused = BTreeSet::new();
    loop {
        let unmoved = copier.hand_over(&paths, SearchGoal::Leave).await?;
        let in_transfer: BTreeSet<PathKey> = unmoved
            .iter()
            .filter(|unmoved| unmoved.is_in_transfer)
            .map(|unmoved| unmoved.path)
            .collect();
        if in_transfer.len() < paths.len() {
            progress.record_progress();
        }
        let is_over = in_transfer.is_empty() || !progress.has_time_left();
        let ended = unmoved
            .into_iter()
            .filter(|unmoved| is_over || !in_transfer.contains(&unmoved.path));
        refused.extend(ended.map(|unmoved| unmoved.key));
        if is_over {
            return Ok(refused);
        }
        paths = in_transfer.into_iter().collect();
        progress.pause().await;
    }
}

/// Removes from `transfers` the announced paths that a fresh check (`confirm`) finds in the bucket.
async fn drop_paths_in_bucket(member: &Member, transfers: &mut TransfersByCache) {
    for (id, paths) in transfers.iter_mut() {
        // Each `confirm` stops after some seconds, so a long list takes several calls.
        loop {
            let hashes = paths.iter().map(|transfer| transfer.version.hash);
            let announced = hashes
                .filter(|hash| !member.announcer.is_pending(*id, hash))
                .collect();
            let confirmed = member.bucket_copies.confirm(*id, announced).await;
            if confirmed.is_empty() {
                break;
            }
            paths.retain(|transfer| !confirmed.contains(&transfer.version.hash));
        }
    }
    transfers.retain(|_, paths| !paths.is_empty());
}

/// Lists the paths that only the bucket has: they are not on this node, another member or an upstream cache.
fn only_in_bucket(member: &Member) -> TransfersByCache {
    let context = &member.context;
    let mut transfers = TransfersByCache::new();
    if context.bucket.is_none() {
        return transfers;
    }
    for cache in context.local.caches.shared() {
        let id = cache.id;
        let copies = SoleCopyFinder::new(context, cache);
        let view = &context.view;
        for hash in view.hashes(id) {
            let is_kept = || copies.members.is_kept_by_another(&view.directory(), hash);
            if view.may_be_durable(id, hash)
                && !is_kept()
                && copies.stored_info(&hash).is_none()
                && let Some(record) = view.path(id, &hash)
                && !copies.is_upstream(&record.info)
            {
                transfers.entry(id).or_default().push(PathToTransfer {
                    version: PathVersion::of(&record.info),
                    is_sole: true,
                });
            }
        }
    }
    transfers
}

/// Lists the stored paths that this node must keep, or that no connected member has promised. It also counts the
/// promised paths that no member can take over, because their record is missing although nobody has removed them.
fn list_transfers(member: &Member) -> Result<(TransfersByCache, u64), StoreError> {
    let context = &member.context;
    let promises = &member.promises;
    let announcer = &member.announcer;
    let connected = context.connected();
    let mut transfers = TransfersByCache::new();
    let mut lost_records = 0;
    for cache in context.local.caches.shared() {
        let members = context.cache_members(cache.id);
        for_each_row(&context.local.store, &cache, |row| {
            let mut version = PathVersion::of(&row.info);
            if context.local.store.is_damaged(&row.info.nar_hash)
                || announcer.is_unannounceable(cache.id, &version.hash)
            {
                return Ok(());
            }
            let is_pending = announcer.is_pending(cache.id, &version.hash);
            let (is_announced, promised_by) = context.view.read(|directory, log| {
                // If the cluster serves the path with another NAR that can be fetched, the successor gets that one.
                if !is_pending {
                    version.nar =
                        members.version_to_copy(directory, log, version.hash, version.nar);
                }
                let versions = directory.versions(cache.id, version.hash);
                let is_announced = versions.contains(&version.nar);
                let copies = members.copies(directory, version.hash, version.nar);
                (is_announced, copies.promised_by)
            });
            if !is_pending && !is_announced {
                let removal = context.view.removal_reason(cache.id, &version.hash);
                lost_records += u64::from(removal.is_none() && promises.is_promised(cache.id, row));
                return Ok(());
            }
            let is_sole = !promised_by.iter().any(|node| connected.contains(node));
            if is_sole || promises.must_keep(cache.id, row) {
                let of_cache = transfers.entry(cache.id).or_default();
                of_cache.push(PathToTransfer { version, is_sole });
            }
            Ok(())
        })?;
    }
    Ok((transfers, lost_records))
}

/// Ends a handover after 30 s (`RATE_SPAN`) in which no path was taken over, less than 60 kB (`QUOTA_BYTES`) was sent,
/// and no link was congested.
struct ProgressTimeout<'a> {
    exchange: &'a ChunkExchange,
    started_at: Instant,
    advanced_at: Instant,
    sent: u64,
    /// Whether a request may have timed out behind this node's own uploads, which looks like a refusal.
    has_timed_out: bool,
    rounds: u32,
}

impl ProgressTimeout<'_> {
    fn new(exchange: &ChunkExchange) -> ProgressTimeout<'_> {
        ProgressTimeout {
            exchange,
            started_at: Instant::now(),
            advanced_at: Instant::now(),
            sent: exchange.traffic().total().sent,
            has_timed_out: false,
            rounds: 0,
        }
    }

    fn record_progress(&mut self) {
        self.advanced_at = Instant::now();
    }

    /// Waits before the next round of requests. The first pauses are short, since small paths are copied quickly.
    async fn pause(&mut self) {
        sleep(PAUSES.pause(self.rounds)).await;
        self.rounds += 1;
    }

    /// Returns whether a refusal may be temporary: the member may be starting, handing the same path over, or waiting
    /// for records that are still in transit.
    fn should_retry_refusal(&self) -> bool {
        self.started_at.elapsed() < RETRY_REFUSALS_FOR
            || self.has_timed_out
            || self.exchange.links().is_congested()
    }

    fn has_time_left(&mut self) -> bool {
        let sent = self.exchange.traffic().total().sent;
        if sent >= self.sent + QUOTA_BYTES || self.exchange.links().is_congested() {
            self.sent = sent;
            self.record_progress();
        }
        self.advanced_at.elapsed() < RATE_SPAN
    }
}

const RETRY_REFUSALS_FOR: Duration = Duration::from_secs(2);
const PAUSES: Backoff = Backoff {
    first: Duration::from_millis(15),
    max: Duration::from_millis(200),
};
