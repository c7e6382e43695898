//! The errors with which the download of a NAR fails. They are cloned to every request that shares the download.

use std::io;
use std::sync::Arc;

use attic_store::{ChunkId, ImportError, StoreError};
use thiserror::Error;

#[derive(Clone, Debug, Error)]
pub(crate) enum DownloadError {
    #[error("no source delivers the NAR: {0}")]
    Unavailable(Arc<str>),
    /// Only this reader has given up. The download continues.
    #[error("the NAR did not begin to arrive in time")]
    Timeout,
    #[error("the manifest does not match the announcement")]
    WrongManifest,
    #[error("the NAR does not have the announced hash")]
    WrongNar,
    #[error("the NAR is being downloaded under another announcement")]
    Conflict,
    #[error("too many downloads")]
    TooMany,
    #[error("chunk {0} is no longer in the store")]
    Lost(ChunkId),
    /// The node stops or has left its cluster, or no request needs the download any more.
    #[error("the download was cancelled")]
    Cancelled,
    #[error("use the spool")]
    Spool(#[source] Arc<io::Error>),
    #[error("store")]
    Store(#[source] Arc<ImportError>),
}

impl DownloadError {
    pub(crate) fn unavailable(cause: impl ToString) -> Self {
        Self::Unavailable(cause.to_string().into())
    }
}

impl From<io::Error> for DownloadError {
    fn from(error: io::Error) -> Self {
        Self::Spool(Arc::new(error))
    }
}

impl From<ImportError> for DownloadError {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::FrameMismatch => Self::WrongNar,
            error => Self::Store(Arc::new(error)),
        }
    }
}

impl From<StoreError> for DownloadError {
    fn from(error: StoreError) -> Self {
        ImportError::from(error).into()
    }
}
