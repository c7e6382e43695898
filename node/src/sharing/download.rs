//! Passes a NAR from the members' Nix stores on to a client, which never receives all of a wrong one.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use crate::caches::Cache;
use crate::local::Local;
use crate::nix_store::archive::PIECE_LEN;
use crate::sharing::copy::KeptCopy;
use crate::sharing::pieces::{AHEAD, Pieces};
use crate::sharing::{Found, Sharing};

pub(crate) use crate::sharing::pieces::PiecesError;

pub(super) const MEMORY_MAX: usize = 256 << 20;
/// A NAR up to this size is checked before its first byte is sent, so a failure is a clean 404.
const CHECKED_FIRST_MAX: u64 = 64 << 20;

pub(crate) struct Download {
    pieces: Pieces,
    /// The bytes that the client wants. The others are fetched too, for the hash.
    range: Range<u64>,
    fetched: u64,
    ready: VecDeque<Bytes>,
    copy: Option<KeptCopy>,
    _memory: OwnedSemaphorePermit,
}

impl Sharing {
    /// Returns when bytes can be sent.
    pub(crate) async fn download(
        &self,
        local: &Arc<Local>,
        cache: &Arc<Cache>,
        found: &Found,
        range: Range<u64>,
    ) -> Result<Download, PiecesError> {
        let (held, first) = match found.info.nar_size {
            size @ ..=CHECKED_FIRST_MAX => (size, usize::MAX),
            _ => (AHEAD as u64 * PIECE_LEN, 1),
        };
        // The first wrong NAR may have several senders; each later one rules a member out.
        for _ in 0..=found.peers.len() {
            let memory = self.memory.clone().acquire_many_owned(held as u32).await;
            let keeps_copy = local.config.nix_store.keep_copies;
            let mut download = Download {
                pieces: Pieces::new(found.cache, &found.info, &found.peers),
                range: range.clone(),
                fetched: 0,
                ready: VecDeque::new(),
                copy: keeps_copy.then(|| KeptCopy::begin(local, cache, &found.info)),
                _memory: memory.expect("the semaphore stays open"),
            };
            match download.fill(first).await {
                Err(PiecesError::WrongNar) => {}
                filled => return filled.map(|()| download),
            }
        }
        Err(PiecesError::WrongNar)
    }
}

impl Download {
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, PiecesError> {
        // Asking for two holds the last block back until the whole NAR is checked.
        self.fill(2).await?;
        Ok(self.ready.pop_front())
    }

    /// Fetches until `blocks` are ready, or to the end of the NAR.
    async fn fill(&mut self, blocks: usize) -> Result<(), PiecesError> {
        while self.ready.len() < blocks {
            let Some(piece) = self.pieces.next().await? else {
                if let Some(copy) = self.copy.take() {
                    copy.finish().await;
                }
                break;
            };
            let within = |at: u64| at.saturating_sub(self.fetched).min(piece.len() as u64) as usize;
            let wanted = piece.slice(within(self.range.start)..within(self.range.end));
            self.ready.extend((!wanted.is_empty()).then_some(wanted));
            self.fetched += piece.len() as u64;
            if let Some(copy) = &self.copy {
                copy.append(piece).await;
            }
        }
        Ok(())
    }
}
