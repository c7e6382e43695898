//! Relays an upstream NAR to one client when there is no room to store it.
//!
//! The NAR is read from its start for any range. Its end is withheld until its hash is verified.

use std::io::Read;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sha2::{Digest, Sha256};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};

use crate::sys::task::blocking;
use crate::upstream::source::{NarSource, SourceParts};
use crate::upstream::{Found, PullError, Upstreams};

/// A range of a plain NAR being relayed.
pub(crate) struct Passing {
    pieces: mpsc::Receiver<Result<Bytes, PullError>>,
    /// The next piece, if it is here.
    ready: Option<Result<Bytes, PullError>>,
    /// Set on drop to cancel the download.
    end: watch::Sender<bool>,
}

impl Upstreams {
    /// Starts relaying a range of a path's NAR, after waiting for a download permit.
    ///
    /// **Errors**: [`PullError::Ended`] while the node stops.
    pub(crate) async fn pass(
        &self,
        found: Arc<Found>,
        range: Range<u64>,
    ) -> Result<Passing, PullError> {
        let turn = Arc::clone(&self.inner.downloads).acquire_owned().await;
        let turn = turn.map_err(|_| PullError::Ended)?;
        let (end, stop) = watch::channel(false);
        let (send, pieces) = mpsc::channel(PIECES_MAX);
        let parts = SourceParts {
            inner: Arc::clone(&self.inner),
            first: Arc::clone(&found),
            stop,
            received: Arc::default(),
            guarded: Arc::default(),
        };
        let source = NarSource::new(parts, None, Some(turn));
        let pass = move || {
            if let Err(error) = read(source, &found, range, &send) {
                // Fails when the client has gone.
                let _ = send.blocking_send(Err(error));
            }
        };
        let is_begun = self.inner.flights.spawn(async { blocking(pass).await });
        let passing = Passing {
            pieces,
            ready: None,
            end,
        };
        is_begun.then_some(passing).ok_or(PullError::Ended)
    }
}

impl Passing {
    /// Waits until the first bytes are here. May be dropped and called again.
    ///
    /// **Errors**: [`PullError::Late`] when `deadline` passes, or the download's failure.
    pub(crate) async fn begun(&mut self, deadline: Instant) -> Result<(), PullError> {
        if self.ready.is_none() {
            let piece = timeout_at(deadline, self.pieces.recv()).await;
            self.ready = piece.map_err(|_| PullError::Late)?;
        }
        match &self.ready {
            Some(Err(error)) => Err(error.clone()),
            Some(Ok(_)) | None => Ok(()),
        }
    }

    /// The next bytes; `None` at the end of the range. May be dropped and called again.
    ///
    /// **Errors**: the download's failure.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, PullError> {
        match self.ready.take() {
            Some(piece) => piece.map(Some),
            None => self.pieces.recv().await.transpose(),
        }
    }
}

impl Drop for Passing {
    fn drop(&mut self) {
        self.end.send_replace(true);
    }
}

/// Sends a range of a NAR as it is read. Blocks until all of it was taken, or the client has gone.
fn read(
    mut source: NarSource,
    found: &Found,
    range: Range<u64>,
    pieces: &mpsc::Sender<Result<Bytes, PullError>>,
) -> Result<(), PullError> {
    let (size, mut digest, mut at) = (found.info.nar_size, Sha256::new(), 0);
    while at < range.end {
        let mut piece = vec![0; PIECE_LEN];
        let len = source.read(&mut piece);
        let len = len.map_err(|error| PullError::Unavailable(error.to_string().into()))?;
        piece.truncate(len);
        digest.update(&piece);
        let begin = at;
        at += len as u64;
        if at == size && digest.clone().finalize().as_slice() != found.info.nar_hash.as_bytes() {
            source.disown();
            return Err(PullError::WrongNar);
        }
        let within = |position: u64| (position.clamp(begin, at) - begin) as usize;
        let wanted = Bytes::from(piece).slice(within(range.start)..within(range.end));
        if !wanted.is_empty() && pieces.blocking_send(Ok(wanted)).is_err() {
            return Ok(());
        }
    }
    Ok(())
}

/// Bytes per read, and pieces buffered for the client.
const PIECE_LEN: usize = 256 << 10;
const PIECES_MAX: usize = 8;
