//! Holds the mesh while the node is in a cluster, and connects publishing to it.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::api::failure::{Failure, Kind};
use crate::caches::Cache;
use crate::caches::announce::{Announce, AnnounceSlot};
use crate::cluster::Mesh;

/// Holds the current mesh, if any.
///
/// The mesh and the publisher refer to each other, so the store stays open until this is cleared.
pub(crate) struct MeshSlot {
    publishing: AnnounceSlot,
    mesh: RwLock<Option<Arc<Mesh>>>,
    /// True while the node is serving but has not yet determined whether it is in a cluster.
    is_awaited: watch::Sender<bool>,
    /// The end of the time in which requests wait for that.
    wait_until: OnceLock<Instant>,
}

impl MeshSlot {
    pub(crate) fn new(publishing: AnnounceSlot) -> MeshSlot {
        MeshSlot {
            publishing,
            mesh: RwLock::default(),
            is_awaited: watch::Sender::default(),
            wait_until: OnceLock::new(),
        }
    }

    /// The mesh, while the node is in a cluster.
    pub(crate) fn get(&self) -> Option<Arc<Mesh>> {
        self.mesh.read().clone()
    }

    /// Like `get`, but in the first seconds of startup waits until membership is known.
    pub(crate) async fn started(&self) -> Option<Arc<Mesh>> {
        if let Some(deadline) = self.wait_until.get().filter(|_| *self.is_awaited.borrow()) {
            let mut is_awaited = self.is_awaited.subscribe();
            let _ = timeout_at(*deadline, is_awaited.wait_for(|is_awaited| !is_awaited)).await;
        }
        self.get()
    }

    /// Makes `started` wait until [`MeshSlot::set`] is called.
    pub(crate) fn await_start(&self) {
        self.wait_until
            .get_or_init(|| Instant::now() + START_WAIT_MAX);
        self.is_awaited.send_replace(true);
    }

    /// Whether the node is in no cluster, or has met its other members.
    pub(crate) fn is_ready(&self) -> bool {
        let has_met = |mesh: Arc<Mesh>| mesh.finder.meeting.is_over();
        !*self.is_awaited.borrow() && self.get().is_none_or(has_met)
    }

    /// Replaces the mesh and returns the previous one.
    pub(crate) fn set(&self, mesh: Option<Arc<Mesh>>) -> Option<Arc<Mesh>> {
        let mut slot = self.mesh.write();
        self.publishing
            .set(mesh.clone().map(|mesh| mesh as Arc<dyn Announce>));
        let before = std::mem::replace(&mut *slot, mesh);
        drop(slot);
        self.is_awaited.send_replace(false);
        before
    }
}

impl Announce for Mesh {
    fn is_accepted(&self, id: CacheId) -> bool {
        self.announcer.is_accepted(id)
    }

    fn exclusion_reason(&self) -> Option<&'static str> {
        let forked = self.view.is_quarantined(self.me).then_some(FORKED);
        forked.or_else(|| self.members.own_revocation().map(|_| REVOKED))
    }

    fn is_elsewhere(&self, id: CacheId, hash: &StorePathHash) -> bool {
        let record = self.view.path(id, hash);
        record.is_some_and(|record| !self.view.holders(&record.info.nar_hash).is_empty())
    }

    fn note(&self, id: CacheId, hashes: &[StorePathHash]) -> io::Result<Vec<StorePathHash>> {
        self.announcer.note(id, hashes)
    }

    fn announce(&self, cache: &Cache, id: CacheId, hashes: &[StorePathHash]) {
        self.announcer.announce(cache, id, hashes);
    }
}

pub(crate) fn mesh_of(slot: &MeshSlot) -> Result<Arc<Mesh>, Failure> {
    let absent = || Failure::new(Kind::NoCluster, "this node is in no cluster");
    slot.get().ok_or_else(absent)
}

/// A slow start must not hold Nix up: after this, a path that is not here is a miss.
const START_WAIT_MAX: Duration = Duration::from_secs(8);
const FORKED: &str = "the cluster ignores this node because its log has forked (running a copy \
                      of its data directory causes this): leave, and join with a new ticket";
const REVOKED: &str = "this node was revoked, and the cluster ignores it: leave, and join with a \
                       new ticket";
