//! Reads an upstream's NAR through a member, so that a local network downloads it once.
//!
//! Nodes that want the same NAR all compute the same ranking from its hash. Each reads it from the highest-ranked node,
//! its *delegate*, and the top node reads from the upstream. Requests only go up in rank, so there are no cycles even
//! if nodes see different peers. A node reads from the upstream itself if its delegates fail, or take twice as long as
//! the upstream would.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use attic_p2p::fetch::SourceTier;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::placement::rank;
use attic_p2p::record::CopyPolicy;
use attic_store::PathInfo;
use tokio::sync::mpsc::Sender;
use tokio::time::timeout;

use crate::caches::Cache;
use crate::cluster::member::Member;
use crate::cluster::network::query::NarPullRequest;
use crate::cluster::requests::pull::{NarPullParams, PullTimeLimits};
use crate::directory::events::ClusterEvent;
use crate::fetch::download::publish::{PathToPublish, PublicationKind};
use crate::sys::clock::unix_now;
use crate::sys::expiring_map::ExpiringSet;
use crate::sys::pipe::PipeMessage;

/// Chooses the delegates for each upstream transfer. It exists only while the node is in a cluster.
pub(crate) struct DelegateFinder {
    member: Arc<Member>,
    /// The peers that are skipped for a cache, because they have no upstream for it or failed to deliver.
    skipped: ExpiringSet<(NodeId, CacheId)>,
}

/// A peer to try before the upstreams.
#[derive(Clone)]
pub(super) struct DownloadDelegate {
    finder: Arc<DelegateFinder>,
    pub(super) node: NodeId,
    cache: CacheId,
    time_limit: PullTimeLimits,
}

impl DelegateFinder {
    pub(crate) fn new(member: Arc<Member>) -> Self {
        Self {
            member,
            skipped: ExpiringSet::new(SKIPPED_FOR, SKIPPED_MAX),
        }
    }

    /// Returns the peers to try for a path, best first. `direct` is the time that the upstream would take, if that
    /// is known, and `running` is the number of downloads. This blocks the thread.
    pub(super) fn delegates_for(
        self: &Arc<Self>,
        cache: CacheId,
        info: &PathInfo,
        direct: Option<Duration>,
        running: u32,
    ) -> VecDeque<DownloadDelegate> {
        let context = &self.member.context;
        let key = (cache, *info.path.hash());
        // The candidates are unpaused peers on the LAN (cable or Wi-Fi) that may read the path, which could be private.
        let mut nodes = context.audience(key, context.sources_within(SourceTier::Wireless));
        nodes.push(context.me);
        let time_limit = time_limit(info.nar_size, direct, running, nodes.len() as u32);
        let mut ranked = rank(info.nar_hash.as_bytes(), nodes);
        // A delegate stores the NAR, so members come first that can sign its path and that keep copies for others.
        ranked.sort_by_cached_key(|node| {
            let takes_no_copies = context.view.copy_policy(*node) == CopyPolicy::Own;
            let cannot_sign = !context.view.may_sign(*node, cache);
            let is_wireless = context.view.is_wireless(*node);
            (cannot_sign, takes_no_copies, is_wireless)
        });
        let above = ranked.into_iter().take_while(|node| *node != context.me);
        above
            .take(DELEGATES_MAX)
            .filter(|node| context.is_reachable(*node) && !self.skipped.contains(&(*node, cache)))
            .map(|node| DownloadDelegate {
                finder: Arc::clone(self),
                node,
                cache,
                time_limit,
            })
            .collect()
    }

    /// Prepares to publish a downloaded path as a copy of the delegate's, so that only the delegate announces it as
    /// new. Waits briefly for that announcement (`record`), and returns `None` if none comes for this NAR.
    pub(super) async fn as_replica(
        &self,
        cache: &Arc<Cache>,
        info: &PathInfo,
    ) -> Option<PathToPublish> {
        let id = cache.settings.shared_as?;
        let hash = *info.path.hash();
        let events = &self.member.context.events;
        let mut changes = events.subscribe(ClusterEvent::DirectoryApplied);
        let find = async {
            loop {
                if let Ok(record) = self.member.finder.find_path(id, hash).await {
                    return record;
                }
                changes.next().await;
            }
        };
        let record = timeout(RECORD_WAIT_MAX, find).await.ok()?;
        (record.info.nar_hash == info.nar_hash).then(|| PathToPublish {
            cache: Arc::clone(cache),
            info: record.info.clone(),
            kind: PublicationKind::Replica {
                used_at: unix_now(),
                record,
                member: Arc::clone(&self.member),
            },
        })
    }
}

impl DownloadDelegate {
    /// Avoids the peer for a while. That is not needed after an outage, which the peer's own record covers.
    pub(super) fn skip(&self) {
        if !self.finder.member.context.is_reachable(self.node) {
            return;
        }
        self.finder.skipped.insert((self.node, self.cache));
    }

    /// Pulls a NAR from this peer from its start, sends its zstd frames into `parts`, and counts them in `received`.
    pub(super) async fn pull(
        &self,
        info: &PathInfo,
        parts: &Sender<PipeMessage>,
        received: &AtomicU64,
    ) -> Result<(), &'static str> {
        let pull = NarPullRequest {
            cache: self.cache,
            hash: *info.path.hash(),
            nar: info.nar_hash,
            from: 0,
        };
        let nar = NarPullParams {
            node: self.node,
            pull,
            nar_size: info.nar_size,
            frames: parts,
            received,
            time_limit: Some(self.time_limit),
        };
        self.finder.member.context.pull_nar(nar).await
    }
}

/// Computes a delegate's time limits. It gets twice as long for the `transfer` as a `direct` download from the upstream
/// would take. During the first `peer_download`, time in which it waits for the upstream itself is not held against it.
fn time_limit(
    nar_size: u64,
    direct: Option<Duration>,
    running: u32,
    members: u32,
) -> PullTimeLimits {
    let assumed = Duration::from_secs(nar_size / ASSUMED_RATE).max(ASSUMED_TIME_MIN);
    let expected = direct
        .unwrap_or(assumed)
        .max(DIRECT_MIN + QUEUED_TIME * running);
    let transfer = expected.saturating_mul(2).min(TRANSFER_TIME_MAX);
    let peer_download = match direct {
        // The members may share one internet connection, and then each gets only a part of its bandwidth.
        Some(_) => transfer * members,
        // The upstream's speed is unknown. A small NAR is cheap to fetch twice, so the delegate gets no extra time.
        None if nar_size <= 2 * ASSUMED_RATE => Duration::ZERO,
        // A slow upstream would be as slow for this node, so it keeps waiting rather than start a large NAR again.
        None => Duration::MAX,
    };
    PullTimeLimits {
        transfer,
        peer_download,
    }
}

/// Until an upstream was measured, a download is assumed to have this rate in bytes per second, and this least time.
const ASSUMED_RATE: u64 = 2 << 20;
const ASSUMED_TIME_MIN: Duration = Duration::from_millis(2500);
/// The expected time is at least this, plus `QUEUED_TIME` for each running download, because a member may be busy.
const DIRECT_MIN: Duration = Duration::from_millis(400);
const QUEUED_TIME: Duration = Duration::from_millis(60);
/// At most this many peers are tried, one after the other, before the upstream.
const DELEGATES_MAX: usize = 2;
/// Limits a complete transfer. This is shorter than the time that clients wait for the first byte.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(150);
const RECORD_WAIT_MAX: Duration = Duration::from_secs(2);
const SKIPPED_FOR: Duration = Duration::from_mins(5);
const SKIPPED_MAX: usize = 4096;
