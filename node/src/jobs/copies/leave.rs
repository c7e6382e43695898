//! Before this node leaves its cluster, finds a *successor* for each path that it keeps: a member that promises to
//! keep the path instead. A *pending* path is still in the outbox, so the cluster does not have its record yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::control::REQUEST_DEADLINE;
use attic_p2p::copies::{KeepReply, SearchGoal};
use attic_p2p::ids::CacheId;
use attic_p2p::progress::{QUOTA_BYTES, RATE_SPAN};
use attic_store::StoreError;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::directory::view::PathKey;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::promises::Promises;
use crate::cluster::paths::sole_copies::SoleCopyFinder;
use crate::cluster::replica::change_error::ShareError;
use crate::cluster::replica::writer::HasLogWriter;
use crate::exchange::Exchange;
use crate::jobs::copies::ask::Asker;
use crate::jobs::copies::attachments::AttachmentCopier;
use crate::jobs::copies::promiser::Promiser;
use crate::local::rows::each_row;

/// How many paths a leaving node has handed over, and how many it could not.
#[derive(Default)]
pub(crate) struct HandOver {
    /// The paths that no connected member kept before, and that one keeps now.
    pub(crate) handed_off: u64,
    /// The paths that found no successor.
    pub(crate) left: u64,
}

/// A path that needs a successor.
#[derive(Clone, Copy)]
struct Duty {
    build: PathVersion,
    /// Whether no connected member has promised it so far.
    is_sole: bool,
}

type Duties = BTreeMap<CacheId, Vec<Duty>>;

/// Finds a successor for each path. It gives up at the [`ProgressTimeout`], and counts the paths that remain.
///
/// The caller holds `Promises::leaving`, so this node promises nothing to a member that is leaving too.
pub(crate) async fn hand_over_all(
    promiser: &Arc<Promiser>,
    announcer: &Arc<PathAnnouncer>,
    exchange: &Exchange,
) -> Result<HandOver, StoreError> {
    let promises = &promiser.promises;
    let mut patience = Patience::new(exchange);
    let _ = timeout(RATE_SPAN, promises.writer.written()).await;
    let listing = Arc::clone(announcer);
    let (mut duties, unrecorded) = promises
        .blocking(move |promises| duties(promises, &listing))
        .await?;
    let view = &promises.context.view;
    if view.other_keepers_with_bucket().is_empty() {
        // No other member writes the bucket, so the paths that only the bucket has need a successor too.
        for (id, more) in promises.blocking(only_in_bucket).await {
            duties.entry(id).or_default().extend(more);
        }
    } else {
        drop_durable(promises, announcer, &mut duties).await;
    }
    patience.renew();
    let mut outcome = HandOver::default();
    while !duties.is_empty() && patience.is_left() && !promises.context.connected().is_empty() {
        for (id, paths) in &mut duties {
            let asker = Asker::new(Arc::clone(promiser), *id, SearchGoal::Leave);
            let mut waiting = Vec::new();
            for batch in paths.chunks(HASHES_MAX) {
                if !patience.is_left() {
                    waiting.extend(batch);
                    continue;
                }
                // A successor is of no use until the cluster has the path's record.
                let (unannounced, announced): (Vec<Duty>, Vec<Duty>) = batch
                    .iter()
                    .partition(|duty| announcer.is_pending(*id, &duty.build.hash));
                waiting.extend(unannounced);
                let builds: Vec<PathVersion> = announced.iter().map(|duty| duty.build).collect();
                let asked_at = Instant::now();
                let searches = asker.search(&builds).await;
                patience.has_timed_out |= asked_at.elapsed() >= REQUEST_DEADLINE;
                for (duty, search) in announced.into_iter().zip(searches) {
                    if search.successor().is_some() {
                        outcome.handed_off += u64::from(duty.is_sole);
                        patience.renew();
                    } else if search.has(KeepReply::Working) || patience.asks_again() {
                        waiting.push(duty);
                    } else {
                        outcome.left += 1;
                    }
                }
            }
            *paths = waiting;
        }
        duties.retain(|_, paths| !paths.is_empty());
        if !duties.is_empty() {
            sleep(PAUSE).await;
        }
    }
    outcome.left += duties.values().map(|paths| paths.len() as u64).sum::<u64>();
    outcome.left += announcer.count_unannounceable() + unrecorded;
    Ok(outcome)
}

/// Hands over the attachments of these paths until the [`ProgressTimeout`]. Returns the keys of those that remain.
pub(crate) async fn hand_over_attachments(
    copier: &Arc<AttachmentCopier>,
    mut paths: Vec<PathKey>,
    exchange: &Exchange,
) -> Result<BTreeSet<String>, ShareError> {
    let mut patience = Patience::new(exchange);
    let mut refused = BTreeSet::new();
    loop {
        let untaken = copier.hand_over(&paths, SearchGoal::Leave).await?;
        let moving: BTreeSet<PathKey> = untaken
            .iter()
            .filter(|untaken| untaken.is_moving)
            .map(|untaken| untaken.path)
            .collect();
        if moving.len() < paths.len() {
            patience.renew();
        }
        let is_over = moving.is_empty() || !patience.is_left();
        let ended = untaken
            .into_iter()
            .filter(|untaken| is_over || !moving.contains(&untaken.path));
        refused.extend(ended.map(|untaken| untaken.key));
        if is_over {
            return Ok(refused);
        }
        paths = moving.into_iter().collect();
        sleep(PAUSE).await;
    }
}

/// Drops the transfers of paths that are found in the bucket.
async fn drop_durable(promises: &Promises, announcer: &PathAnnouncer, duties: &mut Duties) {
    for (id, paths) in duties.iter_mut() {
        // Each `confirm` stops after some seconds, so a long list takes several calls.
        loop {
            let hashes = paths.iter().map(|duty| duty.build.hash);
            let announced = hashes
                .filter(|hash| !announcer.is_pending(*id, hash))
                .collect();
            let confirmed = promises.bucket_copies.confirm(*id, announced).await;
            if confirmed.is_empty() {
                break;
            }
            paths.retain(|duty| !confirmed.contains(&duty.build.hash));
        }
    }
    duties.retain(|_, paths| !paths.is_empty());
}

/// Lists the paths that this node's bucket has, but neither this node nor another member.
fn only_in_bucket(promises: &Promises) -> Duties {
    let context = &promises.context;
    let mut duties = Duties::new();
    if context.view.bucket.get().is_none() {
        return duties;
    }
    for cache in context.local.caches.shared() {
        let id = cache.id;
        let copies = SoleCopyFinder::new(promises, cache);
        for hash in context.view.hashes(id) {
            if context.view.may_be_durable(id, hash)
                && !context
                    .view
                    .with_directory(|directory| copies.members.is_kept_by_another(directory, hash))
                && copies.stored_info(&hash).is_none()
                && let Some(record) = context.view.path(id, &hash)
                && !copies.is_upstream(&record.info)
            {
                duties.entry(id).or_default().push(Duty {
                    build: PathVersion::of(&record.info),
                    is_sole: true,
                });
            }
        }
    }
    duties
}

/// Lists the stored paths that this node has promised, or that no connected member has. It also counts the promised
/// paths that no member can take over, because the cluster is missing their record.
fn duties(promises: &Promises, announcer: &PathAnnouncer) -> Result<(Duties, u64), StoreError> {
    let context = &promises.context;
    let connected = context.connected();
    let mut duties = Duties::new();
    let mut unrecorded = 0;
    for cache in context.local.caches.shared() {
        let counter = promises.copy_counter(cache.id);
        let members = &counter.members;
        each_row(&context.local, &cache, |row| {
            let mut build = PathVersion::of(&row.info);
            if context.local.store.is_damaged(&row.info.nar_hash)
                || announcer.is_unannounceable(cache.id, &build.hash)
            {
                return Ok(());
            }
            let is_noted = announcer.is_pending(cache.id, &build.hash);
            let (is_announced, promised_by) = context.view.read(|directory, log| {
                if !is_noted {
                    build.nar = members.version_to_copy(directory, log, build.hash, build.nar);
                }
                let is_announced = directory
                    .versions(cache.id, build.hash)
                    .contains(&build.nar);
                (is_announced, counter.copies(directory, build).promised_by)
            });
            if !is_noted && !is_announced {
                let is_removed = context.view.removal_reason(cache.id, &build.hash).is_some();
                unrecorded += u64::from(!is_removed && promises.is_promised(cache.id, row));
                return Ok(());
            }
            let is_sole = !promised_by.iter().any(|node| connected.contains(node));
            if is_sole || promises.must_keep(cache.id, row) {
                let of_cache = duties.entry(cache.id).or_default();
                of_cache.push(Duty { build, is_sole });
            }
            Ok(())
        })?;
    }
    Ok((duties, unrecorded))
}

/// Ends a handover after 30 s (`RATE_SPAN`) in which no path was taken over, less than 60 kB (`QUOTA_BYTES`) was sent, and
/// no link was congested.
struct Patience<'a> {
    exchange: &'a Exchange,
    begun: Instant,
    advanced_at: Instant,
    sent: u64,
    /// Whether a request may have timed out behind this node's own uploads, which looks like a refusal.
    has_timed_out: bool,
}

impl Patience<'_> {
    fn new(exchange: &Exchange) -> Patience<'_> {
        Patience {
            exchange,
            begun: Instant::now(),
            advanced_at: Instant::now(),
            sent: exchange.traffic().all().sent,
            has_timed_out: false,
        }
    }

    fn renew(&mut self) {
        self.advanced_at = Instant::now();
    }

    /// Whether a refusal may be temporary: the member may be starting, handing the same path over, or waiting for
    /// records that are still in transit.
    fn asks_again(&self) -> bool {
        self.begun.elapsed() < ASK_AGAIN_FOR
            || self.has_timed_out
            || self.exchange.links().is_congested()
    }

    fn is_left(&mut self) -> bool {
        let sent = self.exchange.traffic().all().sent;
        if sent >= self.sent + QUOTA_BYTES || self.exchange.links().is_congested() {
            self.sent = sent;
            self.renew();
        }
        self.advanced_at.elapsed() < RATE_SPAN
    }
}

const ASK_AGAIN_FOR: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(200);
