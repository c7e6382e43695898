//! The cluster's S3 bucket as a source of paths.
//!
//! **Trust**: as with [`peers`](crate::fetch::source::peers), each chunk must match the signed manifest. But a wrong
//! chunk causes no ban: another copy is read, and its pack is checked.
//!
//! **Limits**: a lookup reads the local index of the bucket, and after a miss waits at most `mesh.deadline` for a
//! refresh. An unreachable bucket gets no requests. Requests are billed, so a download takes from the bucket only the
//! chunks that no peer delivers ([`chunks`](crate::fetch::source::chunks)).
//!
//! The bucket has no transfer of its own. It joins the peers' transfer as one more holder,
//! [`BUCKET`](crate::cluster::exchange::bucket::BUCKET), which replies to the same requests from its packs.
//!
//! A node that has no bucket, cannot reach it or has not indexed it reads it through a member, its delegate. It does so
//! only for a path that a member has announced, so an ordinary miss costs no request.

use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_p2p::link::Reachability;
use attic_p2p::record::PathRecord;
use attic_store::StorePathHash;
use tokio::time::timeout;

use crate::api::diagnosis::MissReason;
use crate::caches::Cache;
use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::context::ClusterContext;
use crate::cluster::exchange::bucket::BUCKET;
use crate::cluster::member::Member;
use crate::cluster::provenance::is_publicly_signed;
use crate::cluster::requests::finder::PathFinder;
use crate::fetch::source::cluster_path::ClusterPathFetcher;
use crate::fetch::source::miss::Miss;
use crate::fetch::source::{LookupFuture, NarQuery, PathSource};
use crate::metrics::Origin;
use crate::sys::task::blocking;

/// Finds for the resolver the announced paths whose NAR the bucket can deliver, directly or through a delegate.
pub(crate) struct BucketSource {
    context: ClusterContext,
    finder: Arc<PathFinder>,
    paths: Arc<ClusterPathFetcher>,
}

impl PathSource for BucketSource {
    fn may_know(&self, cache: &Cache, hash: &StorePathHash) -> bool {
        let id = cache.settings.shared_as;
        id.is_some_and(|id| !self.finder.has_synced() || self.context.view.is_announced(id, hash))
    }

    fn find_path<'a>(&'a self, cache: &'a Arc<Cache>, hash: StorePathHash) -> LookupFuture<'a> {
        Box::pin(async move {
            let id = cache.settings.shared_as.ok_or(Miss::UNKNOWN)?;
            let record = self.finder.find_announced(id, hash).await;
            let record = record.ok_or(Miss::UNKNOWN)?;
            self.check_deliverable(cache, &record).await?;
            Ok(self.paths.remote(cache, record, Origin::S3).await)
        })
    }

    fn find_nar<'a>(&'a self, query: &'a NarQuery) -> LookupFuture<'a> {
        Box::pin(async move {
            let id = query.cache.settings.shared_as.ok_or(Miss::UNKNOWN)?;
            let record = self.finder.find_nar(id, query.nar, query.path).await;
            let record = record.ok_or(Miss::UNKNOWN)?;
            self.check_deliverable(&query.cache, &record).await?;
            Ok(self.paths.announced_path(&query.cache, record, Origin::S3))
        })
    }
}

impl BucketSource {
    pub(crate) fn new(member: &Member, paths: &Arc<ClusterPathFetcher>) -> Self {
        Self {
            context: member.context.clone(),
            finder: Arc::clone(&member.finder),
            paths: Arc::clone(paths),
        }
    }

    /// Returns who would send a path from the bucket: [`BUCKET`] if this node reads it, or else the delegates.
    pub(crate) async fn senders(&self, record: &PathRecord) -> Vec<NodeId> {
        if !self.is_durable(record).await {
            Vec::new()
        } else if self.context.bucket.is_some() {
            vec![BUCKET]
        } else {
            self.context.bucket_readers(record.cache)
        }
    }

    async fn check_deliverable(&self, cache: &Cache, record: &PathRecord) -> Result<(), Miss> {
        let context = &self.context;
        let is_public = || is_publicly_signed(&context.local, cache, &record.info);
        let Some(bucket) = self
            .context
            .bucket
            .as_ref()
            .filter(|bucket| bucket.is_worth_reading())
        else {
            if self.has_delegate(record).await {
                return Ok(());
            }
            if !self.is_durable(record).await {
                return Err(Miss::UNKNOWN);
            }
            let mut best = Reachability::GivenUp;
            if let Some(bucket) = &self.context.bucket {
                bucket.request_index();
                best = bucket.reachability();
            }
            let readers = context.bucket_readers(record.cache);
            context.probe(&readers);
            if context.is_any_awaited(&readers) {
                best = Reachability::Awaited;
            }
            return Err(Miss::outage(MissReason::BucketUnreachable, best, is_public));
        };
        let manifest = record.manifest;
        if !bucket.is_indexed() {
            let is_known = !bucket.is_index_deferred()
                && bucket.blocking(move |bucket| bucket.has(&manifest)).await;
            if is_known || self.has_delegate(record).await {
                return Ok(());
            }
            bucket.request_index();
        }
        match timeout(
            self.context.lookup_deadline(),
            bucket.has_after_refresh(manifest),
        )
        .await
        {
            Ok(true) => Ok(()),
            Err(_) if !bucket.is_indexed() || self.is_durable(record).await => {
                let reachability = bucket.reachability();
                let reason = match reachability {
                    Reachability::Reachable => MissReason::Indexing,
                    Reachability::Awaited | Reachability::GivenUp => MissReason::BucketUnreachable,
                };
                Err(Miss::outage(reason, reachability, is_public))
            }
            Ok(false) | Err(_) => Err(Miss::UNKNOWN),
        }
    }

    async fn has_delegate(&self, record: &PathRecord) -> bool {
        let nar = AnnouncedNar::of(record);
        self.context.find_bucket_delegate(&nar).await.is_some()
    }

    async fn is_durable(&self, record: &PathRecord) -> bool {
        let view = self.context.view.clone();
        let cache = record.cache;
        let hash = *record.info.path.hash();
        blocking(move || view.may_be_durable(cache, hash)).await
    }
}
