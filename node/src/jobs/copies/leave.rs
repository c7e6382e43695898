//! Hands all that only this node keeps over to other members, before it leaves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::{Answer, Goal};
use attic_p2p::ids::CacheId;
use attic_store::StoreError;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::network::path_build::Build;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::promises::Promises;
use crate::cluster::replica::writer::Writes;
use crate::exchange::Exchange;
use crate::jobs::copies::ask::Asker;
use crate::jobs::copies::promiser::Promiser;
use crate::local::rows::each_row;

#[derive(Default)]
pub(crate) struct HandOver {
    /// Paths that no connected member kept, and one does now.
    pub(crate) handed_off: u64,
    /// Paths that no connected member has promised.
    pub(crate) left: u64,
}

/// A path that needs a successor.
#[derive(Clone, Copy)]
struct Duty {
    build: Build,
    /// Whether no connected member has promised it so far.
    is_sole: bool,
}

/// Finds a successor for each path, for as long as that gets on and at most for [`LEAVE_MAX`].
///
/// The caller holds [`Promises::leaving`], so members that leave together do not count on each other.
pub(crate) async fn hand_over_all(
    promiser: &Arc<Promiser>,
    announcer: &Arc<PathAnnouncer>,
    exchange: &Exchange,
) -> Result<HandOver, StoreError> {
    let promises = &promiser.promises;
    let mut patience = Patience::new(exchange);
    let _ = timeout(STALL_MAX, promises.writer.written()).await;
    let listing = Arc::clone(announcer);
    let mut duties = promises
        .blocking(move |promises| duties(promises, &listing))
        .await?;
    let mut outcome = HandOver::default();
    while !duties.is_empty() && patience.is_left() && !promises.context.connected().is_empty() {
        for (id, paths) in &mut duties {
            let mut asker = Asker::new(Arc::clone(promiser), *id, Goal::Leave);
            let mut waiting = Vec::new();
            for batch in paths.chunks(HASHES_MAX) {
                if !patience.is_left() {
                    waiting.extend(batch);
                    continue;
                }
                // A successor is of no use while the cluster lacks the path's record.
                let (unannounced, announced): (Vec<Duty>, Vec<Duty>) = batch
                    .iter()
                    .partition(|duty| announcer.is_noted(*id, &duty.build.hash));
                waiting.extend(unannounced);
                let builds: Vec<Build> = announced.iter().map(|duty| duty.build).collect();
                for (duty, search) in announced.into_iter().zip(asker.search(&builds).await) {
                    if search.successor().is_some() {
                        outcome.handed_off += u64::from(duty.is_sole);
                        patience.renew();
                    } else if search.has(Answer::Working) || patience.is_fresh() {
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
    outcome.left += announcer.unannounceable_paths();
    Ok(outcome)
}

/// The stored paths that the bucket lacks, and that this node has promised or no connected member has.
fn duties(
    promises: &Promises,
    announcer: &PathAnnouncer,
) -> Result<BTreeMap<CacheId, Vec<Duty>>, StoreError> {
    let context = &promises.context;
    let connected = context.connected();
    let mut duties: BTreeMap<CacheId, Vec<Duty>> = BTreeMap::new();
    for cache in context.local.caches.shared() {
        let census = promises.census(cache.id);
        each_row(&context.local, &cache, |row| {
            let build = Build::of(&row.info);
            if context.local.store.is_damaged(&row.info.nar_hash)
                || announcer.is_unannounceable(cache.id, &build.hash)
            {
                return Ok(());
            }
            let is_noted = announcer.is_noted(cache.id, &build.hash);
            let (is_announced, copies) = context.view.with_directory(|directory| {
                (
                    directory.builds(cache.id, build.hash).contains(&build.nar),
                    census.copies(directory, build),
                )
            });
            let is_sole = !copies
                .promised_by
                .iter()
                .any(|node| connected.contains(node));
            if (is_noted || is_announced)
                && (is_sole || promises.binds(cache.id, row))
                && !context.view.is_durable(cache.id, build.hash)
            {
                duties
                    .entry(cache.id)
                    .or_default()
                    .push(Duty { build, is_sole });
            }
            Ok(())
        })?;
    }
    Ok(duties)
}

/// Bounds the time of a handover.
struct Patience<'a> {
    exchange: &'a Exchange,
    begun: Instant,
    advanced_at: Instant,
    sent: u64,
}

impl Patience<'_> {
    fn new(exchange: &Exchange) -> Patience<'_> {
        Patience {
            exchange,
            begun: Instant::now(),
            advanced_at: Instant::now(),
            sent: exchange.traffic().all().sent,
        }
    }

    fn renew(&mut self) {
        self.advanced_at = Instant::now();
    }

    /// Whether a refusal may be a member that is starting, or handing the same path over.
    fn is_fresh(&self) -> bool {
        self.begun.elapsed() < ASK_AGAIN_FOR
    }

    fn is_left(&mut self) -> bool {
        let sent = self.exchange.traffic().all().sent;
        if sent >= self.sent + ADVANCE_MIN {
            self.sent = sent;
            self.renew();
        }
        self.advanced_at.elapsed() < STALL_MAX && self.begun.elapsed() < LEAVE_MAX
    }
}

const LEAVE_MAX: Duration = Duration::from_secs(10 * 60);
/// A handover ends when in this time no path was taken, and less than [`ADVANCE_MIN`] bytes were sent.
const STALL_MAX: Duration = Duration::from_secs(30);
const ADVANCE_MIN: u64 = 4 << 20;
const ASK_AGAIN_FOR: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(200);
