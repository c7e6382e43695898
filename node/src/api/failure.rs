//! [`Failure`], the error that every operation of the service returns, and that becomes an HTTP error response.
//!
//! The client gets a stable name and one line; causes and file paths go only to the log.

use std::error::Error;
use std::fmt::{Display, Formatter, Result as FmtResult};
use std::io::ErrorKind::{QuotaExceeded, StorageFull};

use attic_p2p::log::LogError;
use attic_store::{ImportError, StoreError};

use crate::api::error_kind::ErrorKind;
use crate::api::wire::WireError;
use crate::sys::log::{chain, io_causes};

#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) kind: ErrorKind,
    pub(crate) message: String,
    /// The underlying error, which is logged and never sent to the client.
    cause: Option<Box<dyn Error + Send + Sync>>,
}

impl Failure {
    pub(crate) fn new(kind: ErrorKind, message: impl Display) -> Self {
        Self {
            kind,
            message: message.to_string(),
            cause: None,
        }
    }

    pub(crate) fn bad_request(message: impl Display) -> Self {
        Self::new(ErrorKind::BadRequest, message)
    }

    /// A server-side error whose cause is only logged. A full disk gets its own status, whichever write failed.
    pub(crate) fn internal(cause: impl Error + Send + Sync + 'static) -> Self {
        if io_causes(&cause).any(|kind| matches!(kind, StorageFull | QuotaExceeded)) {
            return Self::no_space(None, cause);
        }
        let message = "the node failed; its log has the cause";
        Self {
            cause: Some(Box::new(cause)),
            ..Self::new(ErrorKind::Internal, message)
        }
    }

    /// Whether space has run out: on the disk, below the size cap, or in a quota.
    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(
            self.kind,
            ErrorKind::DiskFull | ErrorKind::CapReached | ErrorKind::QuotaReached
        )
    }

    /// Reports that the size cap is reached if `cap` is given, and else that the disk is full.
    pub(crate) fn no_space(cap: Option<u64>, cause: impl Error + Send + Sync + 'static) -> Self {
        let (kind, message) = match cap {
            Some(cap) => (
                ErrorKind::CapReached,
                format!("no space below the node's size cap of {cap} bytes (store.size-cap)"),
            ),
            None => (ErrorKind::DiskFull, "the node has no space left".to_owned()),
        };
        Self {
            kind,
            message,
            cause: Some(Box::new(cause)),
        }
    }

    /// Refuses a path whose references the node has evicted to stay below its size cap. Either the closure exceeds the
    /// cap, or Nix has not sent them again because it remembers that the cache had them.
    pub(crate) fn reference_evicted(refused: &StoreError) -> Self {
        Self::new(
            ErrorKind::CapReached,
            format_args!(
                "no space: {refused} (store.size-cap); to send it again, copy with --option \
                 narinfo-cache-positive-ttl 0, as Nix remembers what it sent before"
            ),
        )
    }

    /// Logs the cause and returns the client-visible message.
    pub(crate) fn into_message(self) -> String {
        self.log();
        self.message
    }

    pub(crate) fn log(&self) {
        let Some(cause) = &self.cause else { return };
        let cause = chain(cause.as_ref());
        match self.kind {
            ErrorKind::Internal => tracing::error!(cause, "request failed"),
            _ => tracing::warn!(cause, "request refused: {}", self.message),
        }
    }
}

impl Display for Failure {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.write_str(&self.message)
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::NoSpace { cap, .. } => Self::no_space(cap, error),
            StoreError::ReferenceEvicted { .. } => Self::reference_evicted(&error),
            error => Self::internal(error),
        }
    }
}

impl From<LogError> for Failure {
    fn from(error: LogError) -> Self {
        Self::internal(error)
    }
}

impl From<ImportError> for Failure {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::Store(error) => error.into(),
            ImportError::TooLarge(_) => Self::new(ErrorKind::TooLarge, error),
            ImportError::Nar(_)
            | ImportError::Source(_)
            | ImportError::Frame { .. }
            | ImportError::WrongChunk(_)
            | ImportError::FrameMismatch
            | ImportError::Manifest(_) => Self::bad_request(chain(&error)),
        }
    }
}

impl From<WireError> for Failure {
    fn from(error: WireError) -> Self {
        Self::bad_request(chain(&error))
    }
}
