//! Reads a range of a plain NAR from whichever side of a race has the next bytes first.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::future::OptionFuture;

use crate::download::error::DownloadError;
use crate::download::reader::Reader;
use crate::download::spec::NarEncoding;
use crate::metrics::Origin;
use crate::source::race::choice::{PerSide, Side};
use crate::source::race::running::{Race, RaceState};
use crate::source::race::splice::Prefix;

pub(crate) struct RaceReader {
    race: Race,
    range: Range<u64>,
    inputs: PerSide<Option<(Reader, Prefix)>>,
    sent: Prefix,
    /// The block that `start` has waited for.
    first: Option<(Origin, Bytes)>,
}

impl RaceReader {
    pub(crate) fn new(race: Race, range: Range<u64>) -> RaceReader {
        race.state.send_modify(|state| state.has_client = true);
        RaceReader {
            race,
            range,
            inputs: PerSide::default(),
            sent: Prefix::default(),
            first: None,
        }
    }

    /// Waits for the first bytes. Returns false without them if only the members are left, which
    /// have a time limit of their own.
    pub(crate) async fn start(&mut self) -> Result<bool, DownloadError> {
        let mut state = self.race.state.subscribe();
        tokio::select! {
            biased;
            first = self.next() => self.first = first?,
            _ = state.wait_for(RaceState::has_only_members) => return Ok(false),
        }
        Ok(true)
    }

    /// The reader of the members' download, unless that has failed.
    pub(crate) fn into_members(mut self) -> Option<Reader> {
        self.follow_race().ok()?;
        self.inputs[Side::Members].take().map(|(reader, _)| reader)
    }

    /// The next bytes and their origin; `None` at the end of the range. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<(Origin, Bytes)>, DownloadError> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        self.race.is_awaited.store(true, Ordering::Relaxed);
        let next = self.read().await;
        self.race.is_awaited.store(false, Ordering::Relaxed);
        next
    }

    async fn read(&mut self) -> Result<Option<(Origin, Bytes)>, DownloadError> {
        let mut state = self.race.state.subscribe();
        loop {
            let is_over = self.follow_race()?;
            let [members, signer] =
                self.inputs.0.each_mut().map(|input| {
                    OptionFuture::from(input.as_mut().map(|(reader, _)| reader.next()))
                });
            let (side, block) = tokio::select! {
                Some(block) = members => (Side::Members, block),
                Some(block) = signer => (Side::Signer, block),
                _ = state.changed() => continue,
            };
            let (reader, prefix) = self.inputs[side].as_mut().expect("it was just read");
            match block {
                Err(_) if reader.handle().has_failed() => {}
                // Most NARs are whole before Nix asks, and need no second hash.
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

    /// Keeps one reader on each running download. Returns whether the race is over.
    fn follow_race(&mut self) -> Result<bool, DownloadError> {
        let state = self.race.state.borrow();
        for side in Side::BOTH {
            let input = &mut self.inputs[side];
            let handle = state.lanes[side].as_ref().map(|lane| &lane.handle);
            let Some(handle) = handle.filter(|handle| !handle.has_failed()) else {
                *input = None;
                continue;
            };
            input.take_if(|(reader, _)| {
                !Arc::ptr_eq(&reader.handle().download(), &handle.download())
            });
            input.get_or_insert_with(|| {
                let reader =
                    Reader::new(handle.for_client(), NarEncoding::Plain, self.range.clone());
                (reader, Prefix::default())
            });
        }
        Ok(state.outcome.clone().transpose()?.is_some())
    }
}
