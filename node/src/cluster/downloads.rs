//! Fetches the NARs of paths from the cluster, and publishes the paths when they have arrived.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::fetch::Tier;
use attic_p2p::ids::NodeId;
use attic_p2p::placement::rank;
use attic_p2p::record::PathRecord;
use attic_p2p::wire::{Object, Priority};
use attic_store::{ChunkId, Lease, NarHash, PathInfo};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;

use crate::caches::Cache;
use crate::caches::publish_error::PublishError;
use crate::cluster::Mesh;
use crate::cluster::provenance::Provenance;
use crate::cluster::substitute::Finder;
use crate::local::Local;
use crate::sys::log::chain;
use crate::sys::task::blocking;
use crate::transfer::bucket_source::BUCKET;
use crate::transfer::flight::{FlightError, Follower, Sources, Wanted};

impl Mesh {
    /// Whether the path's NAR fits in the store along with all NARs in flight. False on error.
    pub(crate) async fn has_room_for(&self, record: &PathRecord) -> bool {
        let flights = self.flights.clone();
        let (nar, len) = (record.info.nar_hash, record.file_size);
        let has_room = blocking(move || flights.has_room_for(&nar, len));
        has_room.await.unwrap_or_else(|error| {
            tracing::error!(
                cause = chain(&error),
                "cannot check whether there is room for a NAR"
            );
            false
        })
    }

    /// Starts fetching a path's NAR for a client. If there is no room, the NAR is streamed to the
    /// client without being stored.
    pub(crate) async fn fetch_for_client(
        &self,
        record: Arc<PathRecord>,
    ) -> Result<Follower, FlightError> {
        match self.has_room_for(&record).await {
            true => self.fetch(record, Priority::Client),
            false => self.flights.pass(Wanted::of(&record)).await,
        }
    }

    /// Starts or joins the fetch of a path's NAR. The path is published locally on completion.
    pub(crate) fn fetch(
        &self,
        record: Arc<PathRecord>,
        who: Priority,
    ) -> Result<Follower, FlightError> {
        let wanted = Wanted::of(&record);
        {
            let mut landing = self.landing.lock();
            if landing.len() >= LANDING_MAX {
                // These NARs end up stored without a path; the next request fetches them again.
                landing.clear();
            }
            let records = landing.entry(wanted.object()).or_default();
            if !records.contains(&record) {
                records.push(record);
            }
        }
        self.flights.follow(wanted, who)
    }

    /// Takes the paths that waited for this NAR, if it has arrived. Blocks on the disk.
    fn take_landed(&self, object: &Object) -> Vec<Arc<PathRecord>> {
        // Having the NAR is not enough: it may have been fetched for another cache.
        let has_come = self.provenance.has_come(object);
        if !has_come || !matches!(self.local.store.nar(&object.nar), Ok(Some(_))) {
            return Vec::new();
        }
        self.landing.lock().remove(object).unwrap_or_default()
    }

    /// Publishes a fetched path locally, unless it was removed meanwhile. Blocks on the disk.
    fn keep_landed(
        &self,
        cache: &Cache,
        record: &PathRecord,
        info: PathInfo,
    ) -> Result<(), PublishError> {
        let (hash, nar) = (record.info.path.hash(), &record.info.nar_hash);
        if !self.view.is_announced(record.cache, hash) && !self.finder.was_found_by_query(record) {
            return Ok(());
        }
        if self.local.publisher.keep(cache, info)? {
            self.announcer.hold(cache, record.cache, nar);
        }
        // New signatures that arrived during the download found no row to update.
        if let Some(newest) = self.view.path(record.cache, hash)
            && newest.info.signatures != record.info.signatures
        {
            self.local.publisher.follow(cache, &newest.info)?;
        }
        Ok(())
    }
}

/// Paths whose NARs are in flight.
pub(super) type Landing = BTreeMap<Object, Vec<Arc<PathRecord>>>;

/// Publishes paths locally as their fetches complete.
pub(super) async fn land(mesh: Arc<Mesh>) {
    let mut landings = mesh.flights.landings();
    loop {
        let objects = match landings.recv().await {
            Ok(object) => vec![object],
            // Events were missed, so check every pending NAR.
            Err(RecvError::Lagged(_)) => mesh.landing.lock().keys().copied().collect(),
            Err(RecvError::Closed) => return,
        };
        for object in objects {
            for record in mesh.blocking(move |mesh| mesh.take_landed(&object)).await {
                let Some(cache) = mesh.local.caches.find_shared(&record.cache) else {
                    continue;
                };
                // After a key change, the stored path must not lose the signature it was served with.
                let info = mesh.vouched(&cache, &record).await;
                let kept = mesh.blocking(move |mesh| mesh.keep_landed(&cache, &record, info));
                if let Err(error) = kept.await {
                    tracing::warn!(cause = chain(&error), "cannot store a fetched path");
                }
            }
        }
    }
}

/// Provides flights with the holders of a NAR.
pub(super) struct ClusterSources {
    pub(super) local: Arc<Local>,
    pub(super) finder: Arc<Finder>,
    pub(super) provenance: Arc<Provenance>,
    pub(super) changes: watch::Receiver<()>,
}

impl Sources for ClusterSources {
    fn of(&self, nar: &NarHash) -> Vec<(NodeId, Tier)> {
        let peers = self.finder.sources(nar).into_iter();
        let origin = self
            .finder
            .reachable_bucket()
            .map(|_| (BUCKET, Tier::Origin));
        peers.map(|node| (node, Tier::Lan)).chain(origin).collect()
    }

    fn tier(&self, node: &NodeId) -> Option<Tier> {
        if *node == BUCKET {
            return self.finder.bucket.as_ref().map(|_| Tier::Origin);
        }
        self.finder.is_connected(node).then_some(Tier::Lan)
    }

    fn fellows(&self, wanted: &Wanted) -> Vec<(NodeId, Tier)> {
        if self.finder.bucket.is_none() {
            return Vec::new();
        }
        // All nodes use the same ranking. Peers without read access are not asked.
        let fellows = rank(wanted.nar.as_bytes(), self.finder.connected()).into_iter();
        fellows
            .filter(|node| self.finder.view.may_read(*node, wanted.cache))
            .take(FELLOWS_MAX)
            .map(|node| (node, Tier::Lan))
            .collect()
    }

    fn may_reuse(&self, wanted: &Wanted) -> bool {
        self.provenance.may_reuse(wanted)
    }

    fn came(&self, wanted: &Wanted) {
        self.provenance.note(wanted.object());
    }

    fn seed(&self, wanted: &Wanted, lease: &Lease, chunks: &[ChunkId]) {
        let announced = || self.finder.view.nar(wanted.cache, &wanted.nar);
        if self.local.nix_store.is_on()
            && let Some(cache) = self.local.caches.find_shared(&wanted.cache)
            && let replied = self.finder.nar_found_by_query(wanted.cache, wanted.nar)
            && let Some(record) = replied.or_else(|| announced().map(Arc::new))
        {
            self.local.seed(&cache, &record.info.path, lease, chunks);
        }
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.changes.clone()
    }
}

/// Maximum peers asked whether they are fetching the same NAR.
const FELLOWS_MAX: usize = 32;
/// Maximum NARs in flight whose paths are tracked.
const LANDING_MAX: usize = 4096;
