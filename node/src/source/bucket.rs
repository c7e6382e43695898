//! The cluster's S3 bucket as a source of paths.
//!
//! **Trust**: as with [`peers`](crate::source::peers), each chunk must match the signed *manifest* (list of chunks).
//! But a wrong chunk causes no ban: another copy is read, and its *pack* (the object that contains it) is checked.
//!
//! **Limits**: a lookup reads the local index of the bucket, and after a miss waits at most `mesh.deadline` for a
//! refresh. An unreachable bucket gets no requests. Requests are billed, so a download takes from the bucket only the
//! chunks that no peer delivers ([`chunks`](crate::source::chunks)).
//!
//! The bucket has no transfer of its own. It joins the peers' transfer as one more holder,
//! [`BUCKET`](crate::bucket::chunks::BUCKET), which replies to the same requests from its packs.
//!
//! A node that has no bucket, or cannot reach it, uses a *delegate*: a member that reads the bucket for it. The node
//! does so only for a path that a member has *announced* in a signed record, so an ordinary miss costs no request.

use std::sync::Arc;

use attic_p2p::record::PathRecord;
use attic_store::StorePathHash;

use crate::bucket::SharedBucket;
use crate::caches::Cache;
use crate::cluster::requests::finder::PathFinder;
use crate::exchange::announced::AnnouncedNar;
use crate::metrics::Origin;
use crate::source::cluster_path::ClusterPathFetcher;
use crate::source::{LookupFuture, NarQuery, PathSource, SearchScope};

/// Finds for the resolver the announced paths whose NAR the bucket can deliver, directly or through a delegate.
pub(crate) struct BucketSource {
    pub(crate) bucket: Option<Arc<SharedBucket>>,
    pub(crate) finder: Arc<PathFinder>,
    pub(crate) paths: Arc<ClusterPathFetcher>,
}

impl PathSource for BucketSource {
    fn find_path<'a>(&'a self, cache: &'a Arc<Cache>, hash: StorePathHash) -> LookupFuture<'a> {
        Box::pin(async move {
            let record = self.finder.find_announced(cache.settings.shared_as?, hash);
            let record = self.if_in_bucket(record.await?).await?;
            Some(self.paths.remote(cache, record, Origin::S3).await)
        })
    }

    fn find_nar<'a>(&'a self, query: &'a NarQuery, scope: SearchScope) -> LookupFuture<'a> {
        Box::pin(async move {
            // The first pass covers all that the bucket has, so a wider search has nothing to add.
            if scope != SearchScope::Likely {
                return None;
            }
            let id = query.cache.settings.shared_as?;
            let record = self.finder.find_nar(id, query.nar, query.path).await?;
            let record = self.if_in_bucket(record).await?;
            Some(self.paths.announced_path(&query.cache, record, Origin::S3))
        })
    }
}

impl BucketSource {
    async fn if_in_bucket(&self, record: Arc<PathRecord>) -> Option<Arc<PathRecord>> {
        let context = &self.finder.context;
        let deadline = self.finder.deadline;
        let is_there = match &self.bucket {
            Some(bucket) if bucket.is_reachable() => {
                bucket.can_deliver(record.manifest, deadline).await
            }
            Some(_) | None => context
                .find_bucket_delegate(&AnnouncedNar::of(&record))
                .await
                .is_some(),
        };
        is_there.then_some(record)
    }
}
