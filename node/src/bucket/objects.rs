//! Reads objects from another program's S3 bucket, such as an attic server's, in order to import its paths.
//!
//! ```no_run
//! use std::io::Read;
//!
//! use attic_node_core::objects::ReadOnlyBucket;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let objects = ReadOnlyBucket::open("s3://nix-cache?endpoint=https://s3.example.org&region=eu-1")?;
//! let mut object = objects.read("some.chunk");
//! let mut whole = Vec::new();
//! tokio::task::spawn_blocking(move || object.read_to_end(&mut whole)).await??;
//! # Ok(())
//! # }
//! ```

use std::fmt::{Debug, Formatter, Result as FmtResult};
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use attic_store::bucket::s3::{S3Bucket, S3Options, S3RetryPolicy};
use attic_store::bucket::{Bucket, BucketError};
use bytes::Bytes;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;
use url::Url;

use crate::bucket::s3::BucketSetupError;
use crate::sys::access_key;
use crate::sys::task::spawn;
use crate::sys::tls::client_config;

/// A bucket that is only read. Cheap to clone.
#[derive(Clone)]
pub struct ReadOnlyBucket(Arc<S3Bucket>);

#[derive(Debug, Error)]
pub enum BucketUrlError {
    /// It is not `s3://` and a bucket, or has a parameter that is not known.
    #[error("{0:?} is not of the form s3://BUCKET?endpoint=URL&region=REGION")]
    Url(String),
    #[error(transparent)]
    Bucket(#[from] BucketSetupError),
}

impl ReadOnlyBucket {
    /// Opens `s3://BUCKET/PREFIX?endpoint=URL&region=REGION`; only the bucket is required. Finds
    /// credentials as AWS's tools do. Sends no request.
    pub fn open(text: &str) -> Result<Self, BucketUrlError> {
        let malformed = || BucketUrlError::Url(text.to_owned());
        let url = Url::parse(text).map_err(|_| malformed())?;
        let host = url.host_str().filter(|_| url.scheme() == "s3");
        let prefix = match url.path().trim_matches('/') {
            "" => String::new(),
            path => format!("{path}/"),
        };
        let region = url.query_pairs().find(|(name, _)| name == "region");
        let region = region.map_or("us-east-1".into(), |(_, region)| region);
        let mut options = S3Options {
            endpoint: None,
            region: None,
            bucket: host.ok_or_else(malformed)?.to_owned(),
            prefix,
            path_style: None,
            credentials: access_key::from_aws_settings(&region),
            tls: client_config(Vec::new()),
            page_len: None,
            policy: S3RetryPolicy::default(),
        };
        for (name, value) in url.query_pairs() {
            match &*name {
                "endpoint" => options.endpoint = Some(value.into_owned()),
                "region" => options.region = Some(value.into_owned()),
                _ => return Err(malformed()),
            }
        }
        let bucket = S3Bucket::new(options).map_err(BucketSetupError::Options)?;
        Ok(Self(Arc::new(bucket)))
    }

    /// Opens an object of any length. Its first part is requested at once, so several objects load concurrently.
    ///
    /// Read it on a blocking thread, while the calling runtime is still running.
    pub fn read(&self, key: &str) -> ObjectReader {
        let first_request = spawn(read_first_part(Arc::clone(&self.0), key.to_owned()));
        ObjectReader {
            bucket: Arc::clone(&self.0),
            key: key.to_owned(),
            runtime: Handle::current(),
            first_request: Some(AbortOnDropHandle::new(first_request)),
            unrequested: 0..0,
            part: Bytes::new(),
        }
    }
}

impl Debug for ReadOnlyBucket {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.write_str("ReadOnlyBucket")
    }
}

/// An object being read. Dropping it cancels the pending request.
pub struct ObjectReader {
    bucket: Arc<S3Bucket>,
    key: String,
    runtime: Handle,
    /// The request that yields the object's length and its first part. `None` once it has been awaited.
    first_request: Option<AbortOnDropHandle<Result<(u64, Bytes), BucketError>>>,
    /// The range not yet requested.
    unrequested: Range<u64>,
    /// Bytes received but not yet read.
    part: Bytes,
}

impl Read for ObjectReader {
    /// **Errors**: a [`BucketError`] inside; [`io::ErrorKind::NotFound`] when there is no such object.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.is_empty() {
            let runtime = self.runtime.clone();
            self.part = runtime.block_on(self.next()).map_err(|error| match error {
                BucketError::NotFound { .. } => io::Error::new(io::ErrorKind::NotFound, error),
                _ => io::Error::other(error),
            })?;
        }
        let len = self.part.len().min(buffer.len());
        buffer[..len].copy_from_slice(&self.part.split_to(len));
        Ok(len)
    }
}

impl ObjectReader {
    /// The next bytes; empty at the end of the object.
    async fn next(&mut self) -> Result<Bytes, BucketError> {
        if let Some(first_request) = self.first_request.take() {
            let (len, part) = first_request.await.map_err(|_| BucketError::Unreachable {
                bucket: self.key.clone(),
                reason: "the program is stopping".to_owned(),
            })??;
            self.unrequested = part.len() as u64..len;
            return Ok(part);
        }
        let end = self.unrequested.end.min(self.unrequested.start + PART_LEN);
        let part = self.unrequested.start..end;
        let part = self.bucket.get_range(&self.key, part).await?;
        self.unrequested.start = end;
        Ok(part)
    }
}

/// An object's length and its first part, usually all of it.
async fn read_first_part(bucket: Arc<S3Bucket>, key: String) -> Result<(u64, Bytes), BucketError> {
    match bucket.get(&key, PART_LEN).await {
        Err(BucketError::TooLong { len, .. }) => {
            Ok((len, bucket.get_range(&key, 0..PART_LEN).await?))
        }
        object => object.map(|object| (object.len() as u64, object)),
    }
}

/// The bytes that one request reads, and so the memory that an open object takes.
const PART_LEN: u64 = 4 << 20;
