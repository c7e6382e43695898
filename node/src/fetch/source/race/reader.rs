//! Reads a range of an uncompressed NAR from whichever side of a race has the next bytes.
//!
//! A side that takes over begins at the first byte, and may need minutes to catch up. Nix gives up a download that is
//! silent, so the reader keeps some bytes in reserve, and sends a few of them each second while it waits.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use tokio::time::timeout;

use crate::fetch::download::error::DownloadError;
use crate::fetch::download::reader::DownloadReader;
use crate::fetch::download::spec::NarEncoding;
use crate::fetch::source::race::choice::{PerSide, RaceSide};
use crate::fetch::source::race::running::DownloadRace;
use crate::fetch::source::race::splice::PrefixHash;
use crate::metrics::Origin;

/// Produces one response from a race. It returns each byte once, and fails if the sides' bytes differ.
pub(crate) struct RaceReader {
    race: DownloadRace,
    range: Range<u64>,
    /// The reader of each side that is running, and the hash of the bytes that it has yielded, to compare with `sent`.
    inputs: PerSide<Option<(DownloadReader, PrefixHash)>>,
    sent: PrefixHash,
    /// The bytes that are read but not returned yet. They precede those of `reserve`.
    ready: VecDeque<(Origin, Bytes)>,
    reserve: Option<(Origin, Bytes)>,
}

impl RaceReader {
    pub(crate) fn new(race: DownloadRace, range: Range<u64>) -> Self {
        race.state.send_modify(|state| state.has_client = true);
        Self {
            race,
            range,
            inputs: PerSide::default(),
            sent: PrefixHash::default(),
            ready: VecDeque::new(),
            reserve: None,
        }
    }

    /// Waits for the first bytes.
    pub(crate) async fn start(&mut self) -> Result<(), DownloadError> {
        self.fill().await
    }

    /// Returns the next bytes and their origin, or `None` at the end of the range. This is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<(Origin, Bytes)>, DownloadError> {
        self.fill().await?;
        Ok(self.ready.pop_front())
    }

    /// Waits until bytes are ready or the range has ended. While the race is open, each block's end is the new reserve.
    async fn fill(&mut self) -> Result<(), DownloadError> {
        while self.ready.is_empty() {
            self.race.is_awaited.store(true, Ordering::Relaxed);
            let Ok(block) = timeout(TRICKLE_EVERY, self.next_block()).await else {
                self.trickle();
                continue;
            };
            self.race.is_awaited.store(false, Ordering::Relaxed);
            self.ready.extend(self.reserve.take());
            let Some((origin, mut bytes)) = block? else {
                break;
            };
            if self.race.state.borrow().outcome.is_none() && bytes.len() > 1 {
                let reserve = bytes.split_off(bytes.len() - RESERVE_LEN.min(bytes.len() / 2));
                self.reserve = Some((origin, reserve));
            }
            self.ready.push_back((origin, bytes));
        }
        Ok(())
    }

    fn trickle(&mut self) {
        if let Some((origin, reserve)) = &mut self.reserve
            && reserve.len() > TRICKLE_LEN
        {
            self.ready
                .push_back((*origin, reserve.split_to(TRICKLE_LEN)));
        }
    }

    /// Waits until either side has bytes that were not sent yet. This is cancel safe.
    async fn next_block(&mut self) -> Result<Option<(Origin, Bytes)>, DownloadError> {
        let mut state = self.race.state.subscribe();
        loop {
            let is_over = self.follow_race()?;
            let inputs = self.inputs.0.each_mut();
            let [members, public_cache] = inputs
                .map(|input| OptionFuture::from(input.as_mut().map(|(reader, _)| reader.next())));
            let (side, block) = tokio::select! {
                Some(block) = members => (RaceSide::Members, block),
                Some(block) = public_cache => (RaceSide::PublicCache, block),
                _ = state.changed() => continue,
            };
            let (reader, prefix) = self.inputs[side].as_mut().expect("it was just read");
            match block {
                // The other side may still deliver. If it cannot, `follow_race` returns the error.
                Err(_) if reader.handle().has_failed() => {}
                // Most NARs are complete before Nix requests them, and then need no splicing and no second hash.
                Ok(Some(block)) if is_over && self.sent.is_empty() => return Ok(Some(block)),
                Ok(Some((origin, bytes))) => {
                    let new = self.sent.splice(prefix, bytes)?;
                    if !new.is_empty() {
                        return Ok(Some((origin, new)));
                    }
                }
                Ok(None) | Err(_) => return block,
            }
        }
    }

    /// Keeps one reader on each running download, or a new one after a restart. Returns whether the race is over.
    fn follow_race(&mut self) -> Result<bool, DownloadError> {
        let state = self.race.state.borrow();
        for side in RaceSide::BOTH {
            let input = &mut self.inputs[side];
            let handle = state.side_downloads[side].as_ref().map(|side| &side.handle);
            let Some(handle) = handle.filter(|handle| !handle.has_failed()) else {
                *input = None;
                continue;
            };
            input.take_if(|(reader, _)| {
                !Arc::ptr_eq(&reader.handle().download(), &handle.download())
            });
            input.get_or_insert_with(|| {
                let client = handle.clone_for_client();
                let reader = DownloadReader::new(client, NarEncoding::Plain, self.range.clone());
                (reader, PrefixHash::default())
            });
        }
        Ok(state.outcome.clone().transpose()?.is_some())
    }
}

/// At [`TRICKLE_LEN`] bytes a second, this reserve lasts for over two hours.
const RESERVE_LEN: usize = 32 << 10;
/// Nix treats less than one byte a second as a stall (`CURLOPT_LOW_SPEED_LIMIT` in its `filetransfer.cc`).
const TRICKLE_LEN: usize = 4;
const TRICKLE_EVERY: Duration = Duration::from_secs(1);
