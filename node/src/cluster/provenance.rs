//! Tracks which caches are entitled to a NAR's bytes, so that deduplication cannot leak private data.
//!
//! Chunks are shared by all caches, and a record identifies a NAR only by hashes. A writer of cache A could thus
//! announce a NAR of the private cache B without having it, and a node that assembled it from local chunks would leak
//! it to A's readers. Two rules prevent this:
//!
//! - A NAR request names a cache. It is served only if the NAR belongs to that cache or is being downloaded for it.
//! - A path is stored only if its bytes were *supplied* for its cache: pushed to it, or sent by peers in reply to a
//!   request that named it. Chunks that are already on this node or in the S3 bucket may be reused only if that leaks
//!   nothing: the announcer may read all of them anyway, or a keeper has already applied this rule and announced the
//!   path as durable.
//!
//! So a cache's readers get only data that a contributor had or could read. This needs no extra requests but costs
//! bandwidth: if the announcer may not read every private cache on this node, even local chunks are fetched again.
//! Proofs of possession would save the transfer, but both sides would have to read the chunks.
//!
//! Public data is not protected. Leftover chunks of a destroyed private cache are protected until collection only if
//! the node has another private cache.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::{CacheId, ManifestId, NodeId, RecordId};
use attic_p2p::record::{NarTag, OriginalPush, PathRecord};
use attic_p2p::wire::ChunkedNarId;
use attic_store::{PathInfo, TrustedKeys};

use crate::caches::Cache;
use crate::caches::announced_nar::AnnouncedNar;
use crate::caches::signatures::is_signed_by;
use crate::cluster::context::ClusterContext;
use crate::directory::view::key_of;
use crate::local_node::LocalNode;
use crate::sys::expiring_map::ExpiringSet;

/// Decides which chunks a peer may download from this node. `serve_peers/chunks.rs` consults it.
pub(crate) trait PeerAccessControl: Send + Sync + 'static {
    /// This is called for every request, on a blocking thread.
    fn access(&self, peer: NodeId, object: &ChunkedNarId) -> PeerChunkAccess;
}

/// How much of a requested object ([`ChunkedNarId`]) a peer may read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerChunkAccess {
    /// The peer may not even learn whether the object exists.
    Denied,
    /// The peer may read only chunks that are being downloaded for its cache. Any stored copy belongs to other caches.
    DownloadsOnly,
    /// The peer may read all local chunks.
    Full,
}

/// Decides which NARs may be read through which cache, by the rules above. Downloads and the bucket writer consult it
/// before they reuse chunks, and the chunk server before it serves them.
pub(crate) struct NarProvenance {
    context: ClusterContext,
    /// NARs recently supplied for a cache. Their paths may not be stored yet.
    supplied: ExpiringSet<ChunkedNarId>,
}

impl NarProvenance {
    pub(crate) fn new(context: ClusterContext) -> Self {
        let supplied = ExpiringSet::new(SUPPLIED_TTL, SUPPLIED_MAX);
        Self { context, supplied }
    }

    /// Records that a NAR was fetched for a cache, or written to the bucket for it by a keeper.
    pub(crate) fn mark_supplied(&self, object: ChunkedNarId) {
        self.supplied.insert(object);
    }

    /// Lets the caches read the NARs of the records that a keeper's journal names as `written`. The keeper declares
    /// them durable only afterwards, so it may have been lost in between. This call blocks.
    pub(crate) fn trust_written(&self, mut written: Vec<RecordId>) {
        let view = &self.context.view;
        written.retain(|dot| !view.directory().was_declared_durable(*dot));
        if written.is_empty() {
            return;
        }
        let live_records = view.live_records();
        written.retain(|dot| live_records.contains_key(dot));
        for path in written.into_iter().filter_map(|dot| view.path_at(dot)) {
            self.mark_supplied(AnnouncedNar::of(&path).object());
        }
    }

    pub(crate) fn was_supplied(&self, object: &ChunkedNarId) -> bool {
        self.supplied.contains(object)
    }

    /// Returns whether local and bucket chunks may be used to assemble the announced NAR. This call blocks.
    pub(crate) fn may_reuse(&self, announced: &AnnouncedNar) -> bool {
        let cache = announced.cache;
        let object = announced.object();

        self.was_supplied(&object)
            || self.is_reuse_harmless(cache, &object)
            || (self.belongs_to(&object) && has_manifest(&self.context.local, &object))
    }

    /// Like `may_reuse`, but for a complete local NAR. Only its own chunks are read, so any manifest will do. Blocks.
    pub(crate) fn may_reuse_whole_nar(&self, announced: &AnnouncedNar) -> bool {
        let cache = announced.cache;
        let object = announced.object();

        self.is_reuse_harmless(cache, &object) || self.belongs_to(&object)
    }

    /// Returns whether the record's frames come from a member that may sign for every cache.
    ///
    /// All caches share one frame for each chunk, so any other writer could change the bytes that another cache serves.
    /// The result is false if this node has an unshared cache, since no member may sign for that. This call blocks.
    pub(crate) fn has_trusted_frames(&self, record: &PathRecord) -> bool {
        let caches = self.context.local.caches.snapshot();
        if caches
            .values()
            .any(|cache| cache.settings.shared_as.is_none())
        {
            return false;
        }
        self.is_announced_by(record, |node| self.context.view.may_sign_any(node))
    }

    /// Returns whether a member that may still sign for the cache has named this manifest in its signed log. A record
    /// in a peer's reply to a lookup is not enough, since Nix's signature omits the manifest. This call blocks.
    pub(crate) fn is_vouched_for(&self, record: &PathRecord) -> bool {
        self.is_announced_by(record, |node| {
            self.context.view.may_sign(node, record.cache)
        })
    }

    /// Returns whether a member that passes `is_trusted` received the push, and announced it with this same manifest.
    fn is_announced_by(&self, record: &PathRecord, is_trusted: impl Fn(NodeId) -> bool) -> bool {
        let nar = NarTag::of(&record.info.nar_hash);
        let (cache, hash) = key_of(record);
        let view = &self.context.view;
        let dots = view.directory().dots_of_version(cache, hash, nar);
        dots.into_iter().any(|dot| {
            is_trusted(dot.node)
                && view.path_at(dot).is_some_and(|signed| {
                    signed.manifest == record.manifest && is_first_hand(&signed, dot.node)
                })
        })
    }

    /// Returns whether no data that this node can reach is private.
    pub(crate) fn is_all_public(&self) -> bool {
        let caches = self.context.local.caches.snapshot();
        caches.values().all(|cache| cache.settings.public) && self.knows_all_caches()
    }

    /// Returns whether this node knows every cache whose data it can reach. The bucket also has the chunks of
    /// *unopened* caches: private ones whose records this node cannot decrypt.
    fn knows_all_caches(&self) -> bool {
        self.context.bucket.is_none() || self.context.view.count_unopened_caches() == 0
    }

    /// Returns whether any chunk may be reused for the object, by the second rule above: no data is private, or one of
    /// its announcers may read all data that this node can reach, or a keeper has announced it as durable.
    fn is_reuse_harmless(&self, cache: CacheId, object: &ChunkedNarId) -> bool {
        if self.is_all_public() {
            return true;
        }
        let snapshot = self.context.local.caches.snapshot();
        let private: Vec<&Arc<Cache>> = snapshot
            .values()
            .filter(|local| !local.settings.public)
            .collect();
        let knows_all = self.knows_all_caches();
        let view = &self.context.view;
        let may_read_all = |node: NodeId| {
            let may_read_known = private.iter().all(|local| self.may_read(node, local));
            node == view.me || (may_read_known && (knows_all || view.may_read_every_cache(node)))
        };
        let mut dots = view.dots_of_object(cache, object).into_iter();
        // A revoked keeper's word still counts here, or the paths that only the bucket has could not be read. A thief
        // gains nothing from that, since a keeper has the key of the whole bucket.
        dots.any(|dot| may_read_all(dot.node) || view.directory().was_declared_durable(dot))
    }

    /// Returns whether a local NAR belongs to its cache: a local path of the cache has it, or its announcer can read it
    /// here through another cache. This call blocks.
    fn belongs_to(&self, object: &ChunkedNarId) -> bool {
        let cache = object.cache;
        let nar = &object.nar;
        let has_nar = |local: &Cache| {
            matches!(
                self.context.local.store.exposes_nar(&local.name, nar),
                Ok(true)
            )
        };
        let local = self.context.local.caches.find_shared(&cache);
        if self.was_supplied(object) || local.is_some_and(|local| has_nar(&local)) {
            return true;
        }
        let snapshot = self.context.local.caches.snapshot();
        let others: Vec<&Arc<Cache>> = snapshot.values().filter(|local| has_nar(local)).collect();
        if others.is_empty() {
            return false;
        }
        let mut dots = self.context.view.dots_of_object(cache, object).into_iter();
        dots.any(|dot| others.iter().any(|local| self.may_read(dot.node, local)))
    }

    fn may_read(&self, node: NodeId, local: &Cache) -> bool {
        let shared = local.settings.shared_as;
        local.settings.public || shared.is_some_and(|id| self.context.view.may_read(node, id))
    }
}

impl PeerAccessControl for NarProvenance {
    fn access(&self, peer: NodeId, object: &ChunkedNarId) -> PeerChunkAccess {
        let ClusterContext { local, view, .. } = &self.context;
        if local.caches.find_shared(&object.cache).is_none() || !view.may_read(peer, object.cache) {
            PeerChunkAccess::Denied
        } else if self.belongs_to(object) {
            PeerChunkAccess::Full
        } else {
            PeerChunkAccess::DownloadsOnly
        }
    }
}

/// Returns whether Nix can get the path without the cluster, because a public cache or an upstream has signed it.
pub(crate) fn is_publicly_signed(local: &LocalNode, cache: &Cache, info: &PathInfo) -> bool {
    local.nix_store.is_publicly_signed(info) || is_upstream(local, cache, info)
}

/// Returns whether an upstream that is configured for the cache has signed the path, so that it could be fetched again.
pub(crate) fn is_upstream(local: &LocalNode, cache: &Cache, info: &PathInfo) -> bool {
    let all = local.config.upstreams.iter();
    let upstreams = all.filter(|upstream| upstream.serves(&cache.name, cache.settings.public));
    let keys = TrustedKeys::new(upstreams.flat_map(|upstream| upstream.public_keys.clone()));
    is_signed_by(&keys, cache, info)
}

/// Returns whether `author` received the push itself, as opposed to copying another's record without having the bytes.
/// Either the record announces the push, or it lists its author as a pusher without `witnesses`, the members that
/// passed that claim on. The latter does not count for a record that only signs earlier ones again (`renews`).
fn is_first_hand(record: &PathRecord, author: NodeId) -> bool {
    let mut pushers = record.pushers.iter();
    matches!(record.origin, OriginalPush::Push(_))
        || (record.renews.is_empty()
            && pushers
                .any(|pusher| pusher.node == *author.as_bytes() && pusher.witnesses.is_empty()))
}

/// Returns whether the local NAR has exactly the object's manifest. Another manifest could list arbitrary chunks, which
/// would be served before the NAR hash is checked.
fn has_manifest(local: &LocalNode, object: &ChunkedNarId) -> bool {
    let manifest = local.store.manifest(&object.nar).ok().flatten();
    manifest.is_some_and(|manifest| ManifestId::of(&manifest.encode()) == object.manifest)
}

/// These bound the lifetime and number of `supplied` entries. A NAR whose entry is dropped is fetched again.
const SUPPLIED_TTL: Duration = Duration::from_mins(10);
const SUPPLIED_MAX: usize = 1 << 14;
