//! Before this node stops, has members copy its *sole* paths: those that have too few copies, and none on a peer or in
//! the bucket.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::CacheId;
use tokio::time::sleep;

use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::paths::flush::flush;
use crate::jobs::copies::repair::{CopyRepairer, is_in_transfer};
use crate::jobs::copies::responder::PromiseResponder;
use crate::jobs::copies::shortfalls::{PathsByCache, scan_shortfalls};

pub(crate) struct StopHandover {
    member: Arc<Member>,
    repairer: CopyRepairer,
    /// The versions that a peer has promised in a reply. A reply can overtake the promise's record, so the directory
    /// may still show them as sole.
    confirmed: BTreeSet<(CacheId, PathVersion)>,
}

impl StopHandover {
    pub(crate) fn new(member: &Arc<Member>, responder: &Arc<PromiseResponder>) -> Self {
        Self {
            member: Arc::clone(member),
            repairer: CopyRepairer::new(member, responder),
            confirmed: BTreeSet::new(),
        }
    }

    /// Announces the latest pushes, and requests copies until no member is fetching one. The caller limits the time.
    pub(crate) async fn run(&mut self) {
        let context = &self.member.context;
        flush(context).await;
        while !context.network.peers().is_empty() {
            let mut is_waiting = false;
            for (id, hashes) in self.sole_paths().await {
                let requester = self.repairer.requester(id);
                let searches = self.repairer.request(id, &requester, &hashes).await;
                is_waiting |= is_in_transfer(&searches);
                for (version, search) in searches {
                    if search.confirmed_by().any(|node| node != context.me) {
                        self.confirmed.insert((id, version));
                    }
                }
            }
            if !is_waiting {
                return;
            }
            sleep(PAUSE).await;
        }
    }

    /// Estimates the number of sole paths. If their list is cut off at `SOLE_MAX`, all paths with too few copies are
    /// counted instead. The list omits unannounced pushes, so their number is a lower bound as well.
    pub(crate) async fn count_sole_paths(&self) -> u64 {
        let context = &self.member.context;
        let mut paths = self.sole_paths().await.values().flatten().count() as u64;
        if paths >= SOLE_MAX as u64 {
            paths = paths.max(self.member.shortage.under_replicated().paths);
        }
        if context.local.config.cluster.replicas > 1 && !context.view.is_only_member() {
            paths = paths.max(self.member.blocking(count_unannounced).await);
        }
        paths
    }

    /// Lists up to [`SOLE_MAX`] sole paths.
    async fn sole_paths(&self) -> PathsByCache {
        let confirmed = self.confirmed.clone();
        let listed = self.member.blocking(move |member| {
            let view = &member.context.view;
            let mut paths = PathsByCache::new();
            if view.is_only_member() {
                return paths;
            }
            let sole = scan_shortfalls(&member.context).filter(|found| {
                found.is_sole_copy()
                    && !view.is_durable(found.cache, found.version.hash)
                    && !confirmed.contains(&(found.cache, found.version))
            });
            for found in sole.take(SOLE_MAX) {
                let hashes = paths.entry(found.cache).or_default();
                hashes.push(found.version.hash);
            }
            paths
        });
        listed.await
    }
}

/// Counts the pushes that the log lacks. The reactor may not have cleared the latest logged ones from the outbox yet.
fn count_unannounced(member: &Member) -> u64 {
    let announcer = &member.announcer;
    for (id, hash) in announcer.pending_paths() {
        announcer.clear_if_logged(id, &hash);
    }
    announcer.count_pending() as u64
}

/// A stopping node has no time for more paths than this.
const SOLE_MAX: usize = 4096;
const PAUSE: Duration = Duration::from_millis(100);
