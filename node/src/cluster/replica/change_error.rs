//! Defines the error of operations that change a cache of the cluster, or its paths, through this node's log.

use std::io;

use attic_p2p::log::LogError;
use attic_store::StoreError;
use thiserror::Error;

use crate::caches::CacheError;
use crate::cluster::files::ClusterFileError;
use crate::cluster::log_writer::CommitError;
use crate::cluster::membership::reader_keys::ReaderKeyError;
use crate::sys::log::chain;

/// Logs an error and discards it, for background work that has no caller to report to.
pub(crate) fn log_failure<T, E: std::error::Error + 'static>(outcome: Result<T, E>) -> Option<T> {
    let log = |error: &E| tracing::error!(cause = chain(error), "apply a change from the cluster");
    outcome.inspect_err(log).ok()
}

/// The reason why a cache was not shared with the cluster, or a change to it was not published or applied.
#[derive(Debug, Error)]
pub(crate) enum LogChangeError {
    #[error("only the node that made this cache, or an administrator, can change it")]
    NotOwner,
    #[error(
        "the node that made this cache is revoked, and has left no key with which to change it: \
         destroy it on an administrator, and create another"
    )]
    Orphaned,
    #[error(transparent)]
    Commit(#[from] CommitError),
    #[error("the cache's newest key has not reached this node yet: try again")]
    NoKey,
    #[error("this cache is not in the log yet")]
    NotInLog,
    #[error("write the outbox")]
    Outbox(#[from] io::Error),
    #[error(transparent)]
    File(#[from] ClusterFileError),
    #[error(transparent)]
    Keys(#[from] ReaderKeyError),
    #[error(transparent)]
    Cache(#[from] CacheError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Log(#[from] LogError),
}
