//! Lets the resolver and its callers treat a download from one source and a race alike.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::fetch::download::Downloads;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::handle::DownloadHandle;
use crate::fetch::download::reader::DownloadReader;
use crate::fetch::download::remote::RemoteNar;
use crate::fetch::download::spec::DownloadPurpose;
use crate::fetch::source::race::reader::RaceReader;
use crate::fetch::source::race::running::DownloadRace;
use crate::fetch::source::race::sides::RaceSides;
use crate::metrics::Origin;

/// Keeps a prefetch running.
pub(crate) enum PrefetchHandle {
    Single(DownloadHandle),
    Race(DownloadRace),
}

impl PrefetchHandle {
    /// Starts a race if there are two sides, or else a download. The caller must have checked for free disk space.
    pub(crate) fn start(
        downloads: &Arc<Downloads>,
        nar: Arc<dyn RemoteNar>,
        sides: Option<RaceSides>,
    ) -> Option<Self> {
        let purpose = DownloadPurpose::Ahead;
        Some(match sides {
            Some(sides) => Self::Race(DownloadRace::start(downloads, sides, purpose)),
            None => Self::Single(downloads.start_spooled(nar, purpose).ok()?),
        })
    }

    /// Waits until the NAR is verified. The returned future does not keep the download running.
    pub(crate) fn until_verified(&self) -> BoxFuture<'static, Result<(), DownloadError>> {
        match self {
            Self::Single(handle) => {
                let download = handle.download();
                Box::pin(async move { download.until_verified().await })
            }
            Self::Race(race) => Box::pin(race.until_verified()),
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        match self {
            Self::Single(handle) => handle.has_failed(),
            Self::Race(race) => race.has_failed(),
        }
    }

    /// Returns the kind of source that delivers the NAR, or `None` while a race is undecided.
    pub(crate) fn origin(&self) -> Option<Origin> {
        match self {
            Self::Single(handle) => Some(handle.spec.key.origin),
            Self::Race(race) => race.origin(),
        }
    }
}

/// Reads the body of a response from a download or a race.
pub(crate) enum RemoteNarReader {
    Single(DownloadReader),
    Race(Box<RaceReader>),
}

impl RemoteNarReader {
    /// Returns the next bytes and their origin, or `None` at the end of the range. This is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<(Origin, Bytes)>, DownloadError> {
        match self {
            Self::Single(reader) => reader.next().await,
            Self::Race(reader) => reader.next().await,
        }
    }
}
