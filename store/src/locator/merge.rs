//! Plans and performs merges of runs, so that they stay few.
//!
//! Only neighbours are merged, so that a copy in a later run is always the younger one. Entries of deleted packs are
//! dead, and are left out.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::locator::error::LocatorError;
use crate::locator::page::{ENTRIES_PER_PAGE, PAGE_LEN, PageEntry};
use crate::locator::run::{FlushSpan, SortedRun};
use crate::locator::run_writer::RunWriter;
use crate::pack_id::PackId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RunEntryCounts {
    pub(super) entries: u64,
    /// Entries of live packs.
    pub(super) live: u64,
}

impl RunEntryCounts {
    /// Never zero: runs without entries are merged too.
    fn weight(&self) -> u64 {
        self.live.max(1)
    }
}

/// The adjacent runs to merge now, oldest first; `None` if no merge is due.
///
/// A run is merged with all newer runs when they number at least [`FAN_IN`] in all and the newer runs together are at
/// least its size. Every run but the last few is then larger than all newer runs combined, so the run count is
/// logarithmic and each rewrite moves an entry into a run at least twice as long. A run that is over half dead is
/// rewritten on its own.
pub(super) fn plan_merge(runs: &[RunEntryCounts]) -> Option<Range<usize>> {
    let due = |start: &usize| {
        let younger: u64 = runs[start + 1..].iter().map(RunEntryCounts::weight).sum();
        runs[*start].weight() <= younger
    };
    let starts = 0..(runs.len() + 1).saturating_sub(FAN_IN);
    if let Some(start) = starts.into_iter().find(due) {
        return Some(start..runs.len());
    }
    let half_dead = runs.iter().position(|run| run.live * 2 < run.entries);
    half_dead.map(|at| at..at + 1)
}

pub(super) enum MergeResult {
    Run(SortedRun),
    NoLivePacks,
    /// The merge was cancelled; nothing changed.
    Stopped,
}

/// A merge failed; nothing changed.
pub(super) enum MergeError {
    /// A run could not be read.
    Source(Arc<SortedRun>, LocatorError),
    /// The new run could not be written.
    Target(io::Error),
}

/// Writes one run with the entries of these adjacent runs that belong to packs in `live`.
///
/// It needs [`BUFFER_LEN`] of memory per input run, plus the new run's metadata. It gives up when `stop` returns true.
pub(super) fn merge(
    dir: &Path,
    runs: &[Arc<SortedRun>],
    live: impl Fn(PackId) -> bool,
    stop: impl Fn() -> bool,
) -> Result<MergeResult, MergeError> {
    let packs = PackRenumbering::collect(runs, live);
    if packs.list.is_empty() {
        return Ok(MergeResult::NoLivePacks);
    }
    let Some(span) = combined_span(runs) else {
        return Ok(MergeResult::NoLivePacks);
    };
    let mut writer = RunWriter::create(dir, span, packs.list, packs.entries_max)?;
    let mut sources = Vec::with_capacity(runs.len());
    for (run, numbers) in runs.iter().zip(packs.numbers) {
        sources.push(RunCursor::open(run, numbers)?);
    }
    let mut last = None;
    for written in 0u64.. {
        if written.is_multiple_of(ENTRIES_PER_STOP_CHECK) && stop() {
            return Ok(MergeResult::Stopped);
        }
        let Some(entry) = next_entry(&mut sources)? else {
            break;
        };
        // A pack is in two runs if it was reinserted after one run was damaged.
        if last.replace(entry) != Some(entry) {
            writer.push(entry)?;
        }
    }
    Ok(MergeResult::Run(writer.finish()?))
}

/// The lowest entry of all sources.
fn next_entry(sources: &mut [RunCursor<'_>]) -> Result<Option<PageEntry>, MergeError> {
    let order = |entry: &PageEntry| (entry.id, entry.pack, entry.offset);
    let candidates = sources.iter_mut().filter(|source| source.peek().is_some());
    match candidates.min_by_key(|source| source.peek().map(order)) {
        Some(source) => source.next(),
        None => Ok(None),
    }
}

fn combined_span(runs: &[Arc<SortedRun>]) -> Option<FlushSpan> {
    runs.iter()
        .map(|run| run.tail.span)
        .reduce(FlushSpan::union)
}

/// The packs of the new run and their numbers in it.
#[derive(Default)]
struct PackRenumbering {
    list: Vec<PackId>,
    /// For each run, the new numbers of its packs; `None` if the pack is dead.
    numbers: Vec<Vec<Option<u32>>>,
    entries_max: u64,
}

impl PackRenumbering {
    fn collect(runs: &[Arc<SortedRun>], live: impl Fn(PackId) -> bool) -> Self {
        let mut packs = Self::default();
        let mut known = HashMap::new();
        for run in runs {
            let mut numbers = Vec::with_capacity(run.tail.packs.len());
            for pack in &run.tail.packs {
                numbers.push(live(pack.id).then(|| {
                    packs.entries_max += u64::from(pack.entries);
                    *known.entry(pack.id).or_insert_with(|| {
                        packs.list.push(pack.id);
                        packs.list.len() as u32 - 1
                    })
                }));
            }
            packs.numbers.push(numbers);
        }
        packs
    }
}

struct RunCursor<'a> {
    run: &'a Arc<SortedRun>,
    numbers: Vec<Option<u32>>,
    /// Read-ahead pages, and the index of the next page among them.
    buffer: Vec<[u8; PAGE_LEN]>,
    buffered: usize,
    page: usize,
    /// The current page's live entries with their new pack numbers. They are reversed, so that `pop` yields the lowest.
    ready: Vec<PageEntry>,
}

impl<'a> RunCursor<'a> {
    fn open(run: &'a Arc<SortedRun>, numbers: Vec<Option<u32>>) -> Result<Self, MergeError> {
        let mut source = Self {
            run,
            numbers,
            buffer: Vec::new(),
            buffered: 0,
            page: 0,
            ready: Vec::with_capacity(ENTRIES_PER_PAGE),
        };
        source.fill()?;
        Ok(source)
    }

    fn peek(&self) -> Option<&PageEntry> {
        self.ready.last()
    }

    fn next(&mut self) -> Result<Option<PageEntry>, MergeError> {
        let entry = self.ready.pop();
        self.fill()?;
        Ok(entry)
    }

    /// Refills `ready` if it is empty and pages remain.
    fn fill(&mut self) -> Result<(), MergeError> {
        while self.ready.is_empty() && self.page < self.run.page_count() {
            let read = self.read_page();
            read.map_err(|error| MergeError::Source(Arc::clone(self.run), error))?;
        }
        Ok(())
    }

    fn read_page(&mut self) -> Result<(), LocatorError> {
        if self.buffered == self.buffer.len() {
            let pages = (self.run.page_count() - self.page).min(BUFFER_LEN / PAGE_LEN);
            self.buffer.resize(pages, [0; PAGE_LEN]);
            self.buffered = 0;
            self.run
                .read_pages(self.page, self.buffer.as_flattened_mut())?;
        }
        let page = self.run.page(self.page, &self.buffer[self.buffered])?;
        for entry in (0..page.len()).rev().map(|n| page.entry(n)) {
            let number = self.numbers.get(entry.pack as usize);
            if let Some(pack) = *number.ok_or_else(|| self.run.damage_error(self.page))? {
                self.ready.push(PageEntry { pack, ..entry });
            }
        }
        self.buffered += 1;
        self.page += 1;
        Ok(())
    }
}

impl From<io::Error> for MergeError {
    fn from(error: io::Error) -> Self {
        Self::Target(error)
    }
}

/// Fewest runs merged at once.
const FAN_IN: usize = 4;
/// Bytes read at a time from each run.
const BUFFER_LEN: usize = 256 << 10;
const ENTRIES_PER_STOP_CHECK: u64 = 1 << 16;

#[cfg(test)]
mod tests {
    use super::{RunEntryCounts, plan_merge};

    fn lens(lens: &[u64]) -> Vec<RunEntryCounts> {
        lens.iter()
            .map(|len| RunEntryCounts {
                entries: *len,
                live: *len,
            })
            .collect()
    }

    #[test]
    fn plan_merges_when_younger_runs_outweigh_an_older_one() {
        for (runs, expected) in [
            (&[][..], None),
            (&[1, 1, 1], None),
            (&[1, 1, 1, 1], Some(0..4)),
            (&[4, 1, 1, 1], None),
            (&[4, 1, 1, 1, 1], Some(0..5)),
            (&[8, 1, 1, 1, 1], Some(1..5)),
            (&[8, 4, 1, 1, 1], None),
            (&[0, 0, 0, 0], Some(0..4)),
        ] {
            assert_eq!(plan_merge(&lens(runs)), expected, "{runs:?}");
        }
    }

    #[test]
    fn plan_rewrites_a_run_that_is_more_than_half_dead() {
        let runs = [
            RunEntryCounts {
                entries: 100,
                live: 50,
            },
            RunEntryCounts {
                entries: 9,
                live: 4,
            },
        ];
        assert_eq!(plan_merge(&runs), Some(1..2));
        assert_eq!(plan_merge(&runs[..1]), None);
    }

    #[test]
    fn plan_keeps_runs_few_and_rewrites_each_entry_seldom() {
        let mut runs = Vec::new();
        let mut written = 0;
        for flush in 0..1000 {
            runs.push(1);
            while let Some(range) = plan_merge(&lens(&runs)) {
                let merged: u64 = runs[range.clone()].iter().sum();
                written += merged;
                runs.splice(range, [merged]);
            }
            assert!(
                runs.len() <= 13,
                "{} runs after {flush} flushes",
                runs.len()
            );
        }
        assert!(written <= 8 * 1000, "wrote {written} for 1000");
    }
}
