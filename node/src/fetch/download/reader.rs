//! Reads a NAR while it is downloaded.
//!
//! The end of a NAR is withheld until the NAR is verified. So whatever the source, a client that receives a complete
//! NAR has the signed bytes. The source chooses what else waits, with [`WithheldBytes`].

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};

use crate::fetch::download::block::Block;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::handle::DownloadHandle;
use crate::fetch::download::spec::{DownloadPurpose, NarEncoding, WithheldBytes};
use crate::fetch::download::state::DownloadState;
use crate::metrics::Origin;
use crate::sys::task::blocking;

/// Reads a range of a NAR for one client or peer. A slow reader's backlog stays in the spool, or slows down a
/// pass-through.
pub(crate) struct DownloadReader {
    handle: DownloadHandle,
    id: u64,
    encoding: NarEncoding,
    /// The length of the NAR in this encoding.
    len: u64,
    /// The bytes that are not read yet.
    range: Range<u64>,
    ready: VecDeque<(Origin, Bytes)>,
}

impl DownloadReader {
    /// `range` is clipped to the NAR, and becomes empty if the source does not have this encoding.
    pub(crate) fn new(handle: DownloadHandle, encoding: NarEncoding, range: Range<u64>) -> Self {
        let len = handle.spec.len(encoding).unwrap_or(0);
        let range = range.start.min(len)..range.end.min(len);
        let id = handle.update(|state| {
            state.readers_opened += 1;
            let position = (encoding, range.start);
            state.readers.insert(state.readers_opened, position);
            state.readers_opened
        });
        Self {
            handle,
            id,
            encoding,
            len,
            range,
            ready: VecDeque::new(),
        }
    }

    pub(crate) fn handle(&self) -> &DownloadHandle {
        &self.handle
    }

    /// Waits for the first bytes, so that most failures occur before the HTTP status line is sent.
    ///
    /// After [`STATUS_AFTER`], this succeeds without bytes if every chunk has a source and only waits for its turn.
    /// The early check matters because an older Nix builds after a 404, but fails after a body that breaks off.
    pub(crate) async fn start(&mut self, deadline: Instant) -> Result<(), DownloadError> {
        let download = self.handle.download();
        let has_sources = async {
            sleep(STATUS_AFTER).await;
            download
                .until(|state| (state.is_available && state.is_queued).then_some(()))
                .await;
        };
        tokio::select! {
            filled = timeout_at(deadline, self.fill()) => filled.map_err(|_| DownloadError::Timeout)?,
            () = has_sources => Ok(()),
        }
    }

    /// Returns the next bytes and their origin, or `None` at the end of the range. This is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<(Origin, Bytes)>, DownloadError> {
        self.fill().await?;
        Ok(self.ready.pop_front())
    }

    /// Returns whether `next` would have to wait for the source.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.ready.is_empty() && self.readable(&self.handle.state.borrow()).next().is_none()
    }

    /// Returns the blocks that may be read now, each with its range. An end of `len - 1` withholds the last block.
    /// Reading begins only once every block has arrived or has a source (`is_available`).
    fn readable<'a>(
        &self,
        state: &'a DownloadState,
    ) -> impl Iterator<Item = (Range<u64>, &'a Block)> {
        let end = match (&state.verified, state.withheld) {
            (Some(Ok(())), _) => self.len,
            (None, WithheldBytes::NarEnd | WithheldBytes::RangeEnd) if state.is_available => {
                self.len.saturating_sub(1)
            }
            (None | Some(Err(_)), _) => 0,
        };
        let read_end = self.range.end.min(self.range.start + READ_LEN);
        let first = state.index_at(self.encoding, self.range.start);
        let blocks = state.consecutive_blocks(first, self.encoding);
        blocks.take_while(move |(block, _)| block.start < read_end && block.end <= end)
    }

    async fn fill(&mut self) -> Result<(), DownloadError> {
        while self.ready.is_empty() && !self.range.is_empty() {
            let blocks = self.take_blocks().await?;
            for (range, origin, bytes) in self.read_blocks(blocks).await? {
                let end = range.end.min(self.range.end);
                let slice = (self.range.start - range.start) as usize..(end - range.start) as usize;
                self.ready.push_back((origin, bytes.slice(slice)));
                self.range.start = end;
            }
            self.report_position();
        }
        let is_last = self.range.is_empty() && self.ready.len() == 1;
        if is_last && self.handle.spec.withheld != WithheldBytes::NarEnd {
            self.handle.until_verified().await?;
        }
        Ok(())
    }

    /// Waits for readable blocks. The result is empty if the download has just restarted.
    async fn take_blocks(&self) -> Result<Vec<(Range<u64>, Block)>, DownloadError> {
        self.handle
            .until(|state| match &state.verified {
                Some(Err(error)) => Some(Err(error.clone())),
                _ => self.readable(state).next().map(|_| Ok(())),
            })
            .await?;
        Ok(self.handle.update_silently(|state| {
            let blocks: Vec<_> = self
                .readable(state)
                .map(|(range, block)| (range, block.clone()))
                .collect();
            // Once bytes have been handed out, the download can no longer restart with another sender.
            state.was_read |= !blocks.is_empty();
            blocks
        }))
    }

    async fn read_blocks(
        &self,
        blocks: Vec<(Range<u64>, Block)>,
    ) -> Result<Vec<(Range<u64>, Origin, Bytes)>, DownloadError> {
        let storage = Arc::clone(&self.handle.storage);
        let encoding = self.encoding;
        let is_in_memory = blocks
            .iter()
            .all(|(_, block)| block.bytes_in_memory(encoding).is_some());
        let read_all = move || {
            blocks
                .into_iter()
                .map(|(range, block)| Ok((range, block.origin, storage.read(&block, encoding)?)))
                .collect()
        };
        if is_in_memory {
            read_all()
        } else {
            blocking(read_all).await
        }
    }

    /// Tells the download where this reader is, so that it fetches those blocks first and frees the earlier ones.
    fn report_position(&self) {
        if self.handle.purpose == DownloadPurpose::Client {
            self.handle.storage.record_client_activity();
        }
        self.handle.update(|state| {
            if self.range.is_empty() {
                state.readers.remove(&self.id)
            } else {
                let position = (self.encoding, self.range.start);
                state.readers.insert(self.id, position)
            }
        });
    }
}

impl Drop for DownloadReader {
    fn drop(&mut self) {
        self.handle.update(|state| state.readers.remove(&self.id));
    }
}

/// A reader takes this many bytes at a time, rounded up to the end of a block.
const READ_LEN: u64 = 1 << 20;
/// The HTTP status is sent after this time even without bytes, because it must come before common proxies time out.
const STATUS_AFTER: Duration = Duration::from_secs(20);
