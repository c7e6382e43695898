//! Turns a path record into a NAR to download from peers or the bucket.

use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_p2p::link::{PeerLink, Reachability};
use attic_p2p::record::PathRecord;
use futures::future::BoxFuture;
use tokio::sync::Semaphore;

use crate::caches::Cache;
use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::member::Member;
use crate::cluster::requests::countersign::with_newest_signature;
use crate::fetch::download::Downloads;
use crate::fetch::download::handle::DownloadHandle;
use crate::fetch::download::publish::{PathToPublish, PublicationKind};
use crate::fetch::download::remote::{NarTransfer, RemoteNar};
use crate::fetch::download::spec::{DownloadPurpose, DownloadSpec};
use crate::fetch::download::table::COPIES_MAX;
use crate::fetch::source::RemotePath;
use crate::fetch::source::chunks::ChunkFetcher;
use crate::metrics::Origin;
use crate::sys::clock::unix_now;

/// Downloads the paths that records announce. The peer source, the bucket source and the copy jobs share it.
pub(crate) struct ClusterPathFetcher {
    member: Arc<Member>,
    downloads: Arc<Downloads>,
    pub(crate) chunks: Arc<ChunkFetcher>,
    /// Limits the copies that members have requested from this node. Each keeps its permit until it is stored.
    pub(crate) copy_permits: Arc<Semaphore>,
}

impl ClusterPathFetcher {
    pub(crate) fn new(
        member: &Arc<Member>,
        downloads: Arc<Downloads>,
        chunks: Arc<ChunkFetcher>,
    ) -> Self {
        Self {
            member: Arc::clone(member),
            downloads,
            chunks,
            copy_permits: Arc::new(Semaphore::new(COPIES_MAX)),
        }
    }

    /// Returns the path as a narinfo shows it: with a signature of the cache's newest key, if possible.
    pub(super) async fn remote(
        self: &Arc<Self>,
        cache: &Arc<Cache>,
        record: Arc<PathRecord>,
        origin: Origin,
    ) -> RemotePath {
        let info = with_newest_signature(&self.member.context, cache, &record).await;
        let announced = self.announced_path(cache, record, origin);
        RemotePath { info, ..announced }
    }

    pub(super) fn announced_path(
        self: &Arc<Self>,
        cache: &Arc<Cache>,
        record: Arc<PathRecord>,
        origin: Origin,
    ) -> RemotePath {
        RemotePath {
            info: record.info.clone(),
            nar: Arc::new(ClusterNar {
                paths: Arc::clone(self),
                cache: Arc::clone(cache),
                record,
                origin,
                used_at: unix_now(),
            }),
            origin,
        }
    }

    /// Returns the NAR for a copy in the background, which does not count as a use of the path.
    pub(crate) fn nar_for_copy(
        self: &Arc<Self>,
        cache: &Arc<Cache>,
        record: Arc<PathRecord>,
    ) -> Arc<dyn RemoteNar> {
        Arc::new(ClusterNar {
            paths: Arc::clone(self),
            cache: Arc::clone(cache),
            used_at: match record.used_at.0 {
                // Records of the first attic-node version have no time of use.
                0 => unix_now(),
                at => at.min(unix_now()),
            },
            record,
            origin: Origin::Peer,
        })
    }

    /// Stores a copy of a path on this node, without checking for disk space. Returns whether the NAR is stored.
    pub(crate) async fn copy(self: &Arc<Self>, record: Arc<PathRecord>) -> bool {
        let Some(cache) = self.member.context.local.caches.find_shared(&record.cache) else {
            return false;
        };
        let nar = self.nar_for_copy(&cache, record);
        self.store(nar).await.is_some()
    }

    pub(crate) async fn can_keep(&self, nar: &dyn RemoteNar) -> bool {
        self.downloads.can_keep(&nar.spec()).await
    }

    /// Downloads a NAR from [`Self::nar_for_copy`], and returns once it is stored.
    pub(crate) async fn store(&self, nar: Arc<dyn RemoteNar>) -> Option<DownloadHandle> {
        let handle = self
            .downloads
            .start_spooled(nar, DownloadPurpose::Copy)
            .ok()?;
        handle.until_stored().await.ok()?;
        Some(handle)
    }
}

struct ClusterNar {
    paths: Arc<ClusterPathFetcher>,
    cache: Arc<Cache>,
    record: Arc<PathRecord>,
    origin: Origin,
    used_at: u64,
}

impl ClusterNar {
    /// Returns the members that may send the NAR, from their own store or from the bucket.
    fn senders(&self) -> Vec<NodeId> {
        let mut nodes = self
            .paths
            .member
            .finder
            .all_holders(&self.record.info.nar_hash);
        if self.origin == Origin::S3 {
            nodes.extend(self.paths.member.context.bucket_readers(self.record.cache));
        }
        nodes
    }
}

impl RemoteNar for ClusterNar {
    fn spec(&self) -> DownloadSpec {
        // `serial` is the cache's local id.
        let path = (self.cache.serial, *self.record.info.path.hash());
        ChunkFetcher::spec(&AnnouncedNar::of(&self.record), path)
    }

    fn new_transfer(self: Arc<Self>) -> Box<dyn NarTransfer> {
        let nar = AnnouncedNar::of(&self.record);
        self.paths.chunks.new_transfer(nar)
    }

    fn members(&self) -> Vec<NodeId> {
        self.paths.member.finder.holders(&self.record.info.nar_hash)
    }

    fn has_trusted_frames(&self) -> bool {
        self.paths
            .member
            .provenance
            .has_trusted_frames(&self.record)
    }

    fn is_vouched_for(&self) -> bool {
        self.paths.member.provenance.is_vouched_for(&self.record)
    }

    /// Describes how the stored NAR enters its cache as a copy, and records that the cache is entitled to its bytes.
    fn publication(&self) -> BoxFuture<'_, Option<PathToPublish>> {
        let Self { paths, record, .. } = self;
        let object = AnnouncedNar::of(record).object();
        paths.member.provenance.mark_supplied(object);
        Box::pin(async move {
            // The cache's keys may have changed since the download began.
            let cache = paths
                .member
                .context
                .local
                .caches
                .find_shared(&record.cache)?;
            Some(PathToPublish {
                info: with_newest_signature(&paths.member.context, &cache, record).await,
                cache: Arc::clone(&cache),
                kind: PublicationKind::Replica {
                    record: Arc::clone(record),
                    used_at: self.used_at,
                    member: Arc::clone(&paths.member),
                },
            })
        })
    }

    fn reachability(&self) -> Reachability {
        let context = &self.paths.member.context;
        let members = context.best_reachability(&self.senders());
        match &context.bucket {
            Some(bucket) if self.origin == Origin::S3 => members.min(bucket.reachability()),
            Some(_) | None => members,
        }
    }

    fn links(&self) -> Vec<PeerLink> {
        let context = &self.paths.member.context;
        let senders = self.senders().into_iter();
        let mut links: Vec<PeerLink> = senders.map(|node| context.network.link(node)).collect();
        if self.origin == Origin::S3
            && let Some(bucket) = &context.bucket
        {
            links.extend(bucket.link().cloned());
        }
        links
    }

    fn probe(&self) {
        self.paths.member.context.probe(&self.senders());
    }

    fn report_unavailable(&self) {
        let nar = &self.record.info.nar_hash;
        self.paths.member.finder.mark_undelivered(nar);
    }
}
