//! A NAR on its way to a client, from one source or from a race of two.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::download::Downloads;
use crate::download::error::DownloadError;
use crate::download::handle::Handle;
use crate::download::reader::Reader;
use crate::download::remote::RemoteNar;
use crate::download::spec::Purpose;
use crate::metrics::Origin;
use crate::source::race::reader::RaceReader;
use crate::source::race::running::Race;
use crate::source::race::sides::Sides;

/// Keeps a NAR coming that its client has not asked for yet.
pub(crate) enum Ahead {
    Single(Handle),
    Race(Race),
}

impl Ahead {
    /// The caller checks for room in the spool.
    pub(crate) fn start(
        downloads: &Arc<Downloads>,
        nar: Arc<dyn RemoteNar>,
        sides: Option<Sides>,
    ) -> Option<Ahead> {
        Some(match sides {
            Some(sides) => Ahead::Race(Race::start(downloads, sides, Purpose::Ahead)),
            None => Ahead::Single(downloads.start_spooled(nar, Purpose::Ahead).ok()?),
        })
    }

    /// Waits for the whole NAR, but does not keep it coming.
    pub(crate) fn verified(&self) -> BoxFuture<'static, Result<(), DownloadError>> {
        match self {
            Ahead::Single(handle) => {
                let download = handle.download();
                Box::pin(async move { download.verified().await })
            }
            Ahead::Race(race) => Box::pin(race.verified()),
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        match self {
            Ahead::Single(handle) => handle.has_failed(),
            Ahead::Race(race) => race.has_failed(),
        }
    }

    /// `None` while a race is open.
    pub(crate) fn origin(&self) -> Option<Origin> {
        match self {
            Ahead::Single(handle) => Some(handle.spec.key.origin),
            Ahead::Race(race) => race.origin(),
        }
    }
}

pub(crate) enum NarReader {
    Single(Reader),
    Race(Box<RaceReader>),
}

impl NarReader {
    /// The next bytes and their origin; `None` at the end of the range. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<(Origin, Bytes)>, DownloadError> {
        match self {
            NarReader::Single(reader) => reader.next().await,
            NarReader::Race(reader) => reader.next().await,
        }
    }
}
