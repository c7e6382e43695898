//! The errors of publishing a path into a cache.

use std::sync::Arc;

use attic_store::{CacheName, StoreError, StorePath};
use thiserror::Error;

use crate::sys::file::FileError;

#[derive(Clone, Debug, Error)]
pub(crate) enum PublishError {
    #[error("its NAR was not uploaded")]
    NarAbsent,
    #[error("{0} does not match the path and its NAR")]
    Mismatch(&'static str),
    /// A signature under a known key's name does not verify.
    #[error("signature of {0} is not valid")]
    BadSignature(String),
    #[error(
        "it has no signature that this cache requires: sign it with `nix store sign` and the key {0}"
    )]
    Unsigned(String),
    /// This node does not have the cache's key, and the path has no cache signature.
    #[error("{0}")]
    NoKey(String),
    /// The cluster that shares the cache ignores this node's changes. The text says why.
    #[error("{0}")]
    Excluded(&'static str),
    /// This node does not have the cache's key, and a member that has it refused to sign.
    #[error("{0}")]
    NotSigned(String),
    /// This node does not have the cache's key, and no member that has it can sign right now.
    #[error("{0}")]
    SignerUnavailable(String),
    #[error("{0} signatures are too many")]
    TooManySignatures(usize),
    #[error("the cache holds this path with other contents")]
    ContentsDiffer,
    #[error(
        "{path} is quarantined; to bring these contents back, run `attic-node push {cache}` with this path"
    )]
    Quarantined { path: StorePath, cache: CacheName },
    /// The client has skipped this reference because the cache had it.
    #[error("the cache has dropped {0} during this push, which needs it: push again")]
    ReferenceDropped(StorePath),
    #[error("it is listed twice")]
    Duplicate,
    #[error("no space below the quota of cache {0} on this node, {1} bytes")]
    Quota(CacheName, u64),
    #[error("the cache does not exist any more")]
    CacheGone,
    /// The path could not be added to the outbox.
    #[error("write the outbox")]
    Outbox(#[source] Arc<std::io::Error>),
    #[error("remember that the path is private")]
    PrivateHistory(#[source] Arc<FileError>),
    #[error("record the pusher")]
    Pushers(#[source] Arc<std::io::Error>),
    #[error(transparent)]
    Store(Arc<StoreError>),
    #[error(transparent)]
    Commit(Arc<StoreError>),
}

impl PublishError {
    /// Whether a retry of the same push may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Store(_) | Self::Commit(_) | Self::SignerUnavailable(_)
        )
    }
}

impl From<StoreError> for PublishError {
    fn from(error: StoreError) -> Self {
        Self::Store(Arc::new(error))
    }
}
