//! Wraps a bucket so that all keys get a prefix. Each cluster uses this to keep to its own part of a bucket.

use std::ops::Range;
use std::sync::Arc;

use attic_store::bucket::{
    Bucket, BucketCounters, BucketFuture, BucketHealth, ListPage, ReadObserver,
};
use bytes::Bytes;

pub(crate) struct PrefixedBucket {
    inner: Arc<dyn Bucket>,
    prefix: String,
}

impl PrefixedBucket {
    pub(crate) fn new(inner: Arc<dyn Bucket>, prefix: String) -> Self {
        Self { inner, prefix }
    }

    fn key(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }
}

impl Bucket for PrefixedBucket {
    fn put<'a>(&'a self, key: &'a str, body: Bytes) -> BucketFuture<'a, ()> {
        Box::pin(async move { self.inner.put(&self.key(key), body).await })
    }

    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> BucketFuture<'a, Bytes> {
        Box::pin(async move { self.inner.get_range(&self.key(key), range).await })
    }

    fn get<'a>(&'a self, key: &'a str, len_max: u64) -> BucketFuture<'a, Bytes> {
        Box::pin(async move { self.inner.get(&self.key(key), len_max).await })
    }

    fn head<'a>(&'a self, key: &'a str) -> BucketFuture<'a, Option<u64>> {
        Box::pin(async move { self.inner.head(&self.key(key)).await })
    }

    fn list<'a>(&'a self, prefix: &'a str, after: Option<&'a str>) -> BucketFuture<'a, ListPage> {
        let prefix = self.key(prefix);
        let after = after.map(|after| self.key(after));
        Box::pin(async move {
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
        Box::pin(async move { self.inner.delete(&self.key(key)).await })
    }

    fn observe_reads(&self, observer: ReadObserver) {
        self.inner.observe_reads(observer);
    }

    fn counters(&self) -> BucketCounters {
        self.inner.counters()
    }

    fn health(&self) -> BucketHealth {
        self.inner.health()
    }
}
