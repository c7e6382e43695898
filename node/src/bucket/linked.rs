//! Reports a bucket's requests to a [`PeerLink`], so that the bucket is awaited and given up like a member.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use attic_p2p::link::PeerLink;
use attic_store::bucket::{
    Bucket, BucketCounters, BucketError, BucketFuture, BucketHealth, ListPage,
};
use bytes::Bytes;

pub(super) struct LinkedBucket {
    inner: Arc<dyn Bucket>,
    /// This is set once the cluster's network runs.
    link: OnceLock<PeerLink>,
}

impl LinkedBucket {
    pub(super) fn new(inner: Arc<dyn Bucket>) -> Self {
        let link = OnceLock::new();
        Self { inner, link }
    }

    pub(super) fn report_to(&self, link: PeerLink) {
        let link = self.link.get_or_init(|| link).clone();
        self.inner
            .observe_reads(Arc::new(move |len| link.record_reply_bytes(len)));
    }

    pub(super) fn link(&self) -> Option<&PeerLink> {
        self.link.get()
    }

    /// The bucket owes a reply to a read from its start. A lasting refusal is a reply too.
    fn read<'a, T: Send + 'a>(&'a self, request: BucketFuture<'a, T>) -> BucketFuture<'a, T> {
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
    fn write<'a>(&'a self, request: BucketFuture<'a, ()>) -> BucketFuture<'a, ()> {
        Box::pin(async move {
            request.await?;
            if let Some(link) = self.link() {
                link.expect_reply().mark_arrived();
            }
            Ok(())
        })
    }
}

impl Bucket for LinkedBucket {
    fn put<'a>(&'a self, key: &'a str, body: Bytes) -> BucketFuture<'a, ()> {
        self.write(self.inner.put(key, body))
    }

    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> BucketFuture<'a, Bytes> {
        self.read(self.inner.get_range(key, range))
    }

    fn get<'a>(&'a self, key: &'a str, len_max: u64) -> BucketFuture<'a, Bytes> {
        self.read(self.inner.get(key, len_max))
    }

    fn head<'a>(&'a self, key: &'a str) -> BucketFuture<'a, Option<u64>> {
        self.read(self.inner.head(key))
    }

    fn list<'a>(&'a self, prefix: &'a str, after: Option<&'a str>) -> BucketFuture<'a, ListPage> {
        self.read(self.inner.list(prefix, after))
    }

    fn delete<'a>(&'a self, key: &'a str) -> BucketFuture<'a, ()> {
        self.write(self.inner.delete(key))
    }

    fn counters(&self) -> BucketCounters {
        self.inner.counters()
    }

    fn health(&self) -> BucketHealth {
        self.inner.health()
    }
}
