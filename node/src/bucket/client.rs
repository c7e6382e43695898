//! The client for one cluster's part of a bucket. It gives all keys the cluster's prefix, and reports its requests to a
//! [`PeerLink`], so that the bucket is awaited and given up like a member.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use attic_p2p::link::PeerLink;
use attic_store::bucket::{
    Bucket, BucketCounters, BucketError, BucketFuture, BucketHealth, ListPage,
};
use bytes::Bytes;

pub(crate) struct ClusterBucketClient {
    inner: Arc<dyn Bucket>,
    prefix: String,
    /// This is set once the cluster's network runs.
    link: OnceLock<PeerLink>,
}

impl ClusterBucketClient {
    pub(crate) fn new(inner: Arc<dyn Bucket>, prefix: String) -> Self {
        Self {
            inner,
            prefix,
            link: OnceLock::new(),
        }
    }

    pub(super) fn report_to(&self, link: PeerLink) {
        let link = self.link.get_or_init(|| link).clone();
        self.inner
            .observe_reads(Arc::new(move |len| link.record_reply_bytes(len)));
    }

    pub(super) fn link(&self) -> Option<&PeerLink> {
        self.link.get()
    }

    fn key(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    /// The bucket owes a reply to a read from its start. A lasting refusal is a reply too.
    fn read<'a, T: Send + 'a>(
        &'a self,
        request: impl Future<Output = Result<T, BucketError>> + Send + 'a,
    ) -> BucketFuture<'a, T> {
        Box::pin(async move {
            let expected = self.link().map(PeerLink::expect_reply);
            let outcome = request.await;
            if let Some(expected) = expected
                && !outcome.as_ref().is_err_and(BucketError::is_transient)
            {
                expected.mark_arrived();
            }
            outcome
        })
    }

    /// The bucket owes nothing while a write is sent, which may take minutes. But its success ends an outage.
    fn write<'a>(
        &'a self,
        request: impl Future<Output = Result<(), BucketError>> + Send + 'a,
    ) -> BucketFuture<'a, ()> {
        Box::pin(async move {
            request.await?;
            if let Some(link) = self.link() {
                link.expect_reply().mark_arrived();
            }
            Ok(())
        })
    }
}

impl Bucket for ClusterBucketClient {
    fn put<'a>(&'a self, key: &'a str, body: Bytes) -> BucketFuture<'a, ()> {
        self.write(async move { self.inner.put(&self.key(key), body).await })
    }

    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> BucketFuture<'a, Bytes> {
        self.read(async move { self.inner.get_range(&self.key(key), range).await })
    }

    fn get<'a>(&'a self, key: &'a str, len_max: u64) -> BucketFuture<'a, Bytes> {
        self.read(async move { self.inner.get(&self.key(key), len_max).await })
    }

    fn head<'a>(&'a self, key: &'a str) -> BucketFuture<'a, Option<u64>> {
        self.read(async move { self.inner.head(&self.key(key)).await })
    }

    fn list<'a>(&'a self, prefix: &'a str, after: Option<&'a str>) -> BucketFuture<'a, ListPage> {
        let prefix = self.key(prefix);
        let after = after.map(|after| self.key(after));
        self.read(async move {
            let mut page = self.inner.list(&prefix, after.as_deref()).await?;
            for object in &mut page.objects {
                if let Some(key) = object.key.strip_prefix(&self.prefix) {
                    object.key = key.to_owned();
                }
            }
            Ok(page)
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> BucketFuture<'a, ()> {
        self.write(async move { self.inner.delete(&self.key(key)).await })
    }

    fn counters(&self) -> BucketCounters {
        self.inner.counters()
    }

    fn health(&self) -> BucketHealth {
        self.inner.health()
    }
}
