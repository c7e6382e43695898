//! Relays an upstream NAR to one client when there is no room to store it.
//!
//! The NAR is read from its start for any range. Its end is withheld until its hash is verified.

use std::collections::VecDeque;
use std::io::Read;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use attic_store::Sha256;
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::DropGuard;

use crate::sys::task::blocking;
use crate::upstream::source::{NarSource, Progress};
use crate::upstream::{Found, PullError, Upstreams};

/// A range of a plain NAR being relayed.
pub(crate) struct Passing {
    pieces: mpsc::Receiver<Result<Bytes, PullError>>,
    first: Option<Bytes>,
    _cancel: DropGuard,
}

impl Upstreams {
    /// Starts relaying a range of a path's NAR, after waiting for a download permit. `None` if the
    /// node stops, or no bytes arrive within `patience`.
    pub(crate) async fn pass(
        &self,
        found: Arc<Found>,
        range: Range<u64>,
        patience: Duration,
    ) -> Option<Passing> {
        let (inner, progress) = (&self.inner, Arc::<Progress>::default());
        let turn = progress.turn(&inner.downloads).await;
        let (send, mut pieces) = mpsc::channel(PIECES_MAX);
        let source = NarSource::new(inner, Arc::clone(&found), &progress, VecDeque::new(), turn);
        let pass = move || {
            if let Err(error) = read(source, &found, range, &send) {
                // Fails when the client has gone.
                let _ = send.blocking_send(Err(error));
            }
        };
        if !inner.flights.spawn(async { blocking(pass).await }) {
            return None;
        }
        let _cancel = progress.stop.clone().drop_guard();
        let first = timeout(patience, pieces.recv()).await.ok()?;
        Some(Passing {
            pieces,
            first: first.transpose().ok()?,
            _cancel,
        })
    }
}

impl Passing {
    /// The next bytes; `None` at the end of the range. May be dropped and called again.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, PullError> {
        match self.first.take() {
            Some(piece) => Ok(Some(piece)),
            None => self.pieces.recv().await.transpose(),
        }
    }
}

/// Sends a range of a NAR as it is read. Blocks until all of it was taken, or the client has gone.
fn read(
    mut source: NarSource,
    found: &Found,
    range: Range<u64>,
    pieces: &mpsc::Sender<Result<Bytes, PullError>>,
) -> Result<(), PullError> {
    let (size, mut digest, mut at) = (found.info.nar_size, Sha256::default(), 0);
    while at < range.end {
        let mut piece = vec![0; PIECE_LEN];
        let len = source.read(&mut piece);
        let len = len.map_err(|error| PullError::Unavailable(error.to_string().into()))?;
        piece.truncate(len);
        digest.update(&piece);
        let begin = at;
        at += len as u64;
        if at == size && digest.finish() != *found.info.nar_hash.as_bytes() {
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
