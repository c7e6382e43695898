//! The owner's side: announces this machine's Nix store, and answers the members.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{NarHash, PathInfo, StorePathHash};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::bucket::recent;
use crate::cluster::Mesh;
use crate::cluster::store_query::{StoreQuery, StoreReply};
use crate::local::Local;
use crate::nix_store::archive::piece_range;
use crate::nix_store::checked::Outcome;
use crate::nix_store::filter::{PathSet, Summary};
use crate::nix_store::rules::Scope;
use crate::sharing::link::request;
use crate::sys::recent::Recent;
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

/// Follows the changes of the Nix store.
pub(crate) struct StoreWatcher(pub(crate) Arc<Local>);

impl Worker for StoreWatcher {
    const NAME: &'static str = "Nix store watcher";
    type Error = Infallible;

    async fn step(&mut self) -> Result<Duration, Infallible> {
        let local = Arc::clone(&self.0);
        blocking(move || local.nix_store.refresh(&local.caches)).await;
        Ok(Duration::from_secs(1))
    }
}

/// The offer that each connected member was last notified of, and when.
#[derive(Default)]
pub(super) struct Announcements(BTreeMap<NodeId, (Vec<(Scope, Summary)>, Instant)>);

impl Announcements {
    /// A node that offers nothing sends nothing.
    pub(super) async fn send(&mut self, mesh: &Arc<Mesh>) {
        if self.0.is_empty() && !mesh.local.nix_store.is_on() {
            return;
        }
        let offers = mesh.blocking(|mesh| {
            let peers = mesh.network.peers().into_iter();
            Vec::from_iter(peers.map(|peer| (summaries(mesh, peer.node), peer)))
        });
        let mut before = std::mem::take(&mut self.0);
        for (offer, peer) in offers.await {
            let is_fresh = |at: Instant| at > peer.since && at.elapsed() < REPEAT_AFTER;
            let at = match before.remove(&peer.node) {
                None if offer.is_empty() => continue,
                Some((known, at)) if known == offer && is_fresh(at) => at,
                Some(_) | None => {
                    let network = mesh.network.clone();
                    mesh.spawn(async move {
                        drop(request(&network, peer.node, StoreQuery::Changed).await)
                    });
                    Instant::now()
                }
            };
            self.0
                .extend((!offer.is_empty()).then_some((peer.node, (offer, at))));
        }
    }
}

/// Paths that members were allowed a moment ago. Saves a query and a signature check for each piece.
pub(super) struct Grants(Mutex<Recent<Grant, Arc<PathInfo>>>);

type Grant = (NodeId, CacheId, StorePathHash);

impl Grants {
    pub(super) fn new() -> Grants {
        Grants(Mutex::new(recent(Duration::from_secs(1), 256)))
    }

    fn path(&self, mesh: &Mesh, grant @ (member, id, hash): Grant) -> Option<Arc<PathInfo>> {
        let local = &mesh.local;
        let now = local.nix_store.is_on().then(Instant::now)?;
        if let Some(info) = self.0.lock().find(&grant, now) {
            return Some(Arc::clone(info));
        }
        // The member must be able to read this cache, and each private one that has the path.
        mesh.finder.audience().of((id, hash), vec![member]).pop()?;
        let cache = local.caches.find_shared(&id)?;
        let info = Arc::new(local.nix_store.offered(&local.caches, &cache, &hash)?);
        self.0.lock().keep(grant, Arc::clone(&info), 1, now);
        Some(info)
    }
}

pub(super) async fn answer(
    mesh: &Arc<Mesh>,
    grants: &Arc<Grants>,
    from: NodeId,
    query: StoreQuery,
) -> StoreReply {
    let is_nar = matches!(query, StoreQuery::Nar { .. });
    if is_nar && mesh.pace.backlog() > ANSWER_WITHIN {
        return StoreReply::Later;
    }
    let (owner, grants) = (Arc::clone(mesh), Arc::clone(grants));
    let read = blocking(move || read(&owner, &grants, from, query).unwrap_or(StoreReply::Nothing));
    if !is_nar {
        return read.await;
    }
    // A long check goes on in its thread, while the member sees that this node is awake.
    let Ok(reply) = timeout(ANSWER_WITHIN, read).await else {
        return StoreReply::Later;
    };
    if let StoreReply::Bytes(frame) = &reply {
        if mesh.pace.backlog() > ANSWER_WITHIN {
            return StoreReply::Later;
        }
        mesh.pace.wait(frame.len() as u64).await;
        mesh.exchange.traffic().sent(from, frame.len() as u64);
        if let Ok(Some(plain_len)) = zstd::zstd_safe::get_frame_content_size(frame) {
            mesh.local.metrics.nix_store.served_bytes.inc_by(plain_len);
        }
    }
    reply
}

fn read(mesh: &Mesh, grants: &Grants, from: NodeId, query: StoreQuery) -> Option<StoreReply> {
    Some(match query {
        StoreQuery::Changed => StoreReply::Nothing,
        StoreQuery::Offer => StoreReply::Offer(summaries(mesh, from)),
        StoreQuery::Filter { name, piece } => {
            let sets = sets_for(mesh, from);
            let filter = sets.iter().find_map(|(_, set)| set.filter(&name))?;
            let range = piece_range(piece, filter.len() as u64);
            StoreReply::Bytes(filter.slice(range.start as usize..range.end as usize))
        }
        StoreQuery::Path { cache, hash } => {
            let info = grants.path(mesh, (from, cache, hash))?;
            StoreReply::Bytes(serde_json::to_vec(&*info).ok()?.into())
        }
        StoreQuery::Nar {
            cache,
            hash,
            nar,
            piece,
        } => {
            let info = grants.path(mesh, (from, cache, hash))?;
            read_piece(&mesh.local, &info, nar, piece)?
        }
    })
}

fn read_piece(local: &Local, info: &PathInfo, nar: NarHash, piece: u64) -> Option<StoreReply> {
    match (info.nar_hash == nar).then(|| local.nix_store.check(info))? {
        Outcome::Unusable => None,
        Outcome::Later => Some(StoreReply::Later),
        Outcome::Good(checked) => {
            let frame = zstd::bulk::compress(&local.nix_store.piece(&checked, piece)?, 1);
            Some(StoreReply::Bytes(Bytes::from(frame.ok()?)))
        }
    }
}

fn summaries(mesh: &Mesh, member: NodeId) -> Vec<(Scope, Summary)> {
    let summary = |(scope, set): (_, PathSet)| (scope, set.summary().clone());
    sets_for(mesh, member).into_iter().map(summary).collect()
}

fn sets_for(mesh: &Mesh, member: NodeId) -> Vec<(Scope, PathSet)> {
    let inventory = mesh.local.nix_store.inventory();
    let visible = inventory.sets().filter(|(scope, _)| match scope {
        Scope::AllMembers => true,
        Scope::ReadersOf(cache) => mesh.view.may_read(member, *cache),
    });
    visible.map(|(scope, set)| (scope, set.clone())).collect()
}

/// Makes up for a lost notification.
const REPEAT_AFTER: Duration = Duration::from_secs(30);
const ANSWER_WITHIN: Duration = Duration::from_millis(250);
