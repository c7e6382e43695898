//! Drops the logs of the ended CI jobs that a [`Record::Forget`] names. Those jobs are then *forgotten*.
//!
//! A segment with a removal waits for the log whose record it removes, and may come before the `Forget` record that
//! drops this log. `Forget` therefore works in two steps. Once a node has seen the record anywhere, nothing waits for
//! the named logs. The logs are dropped only when the record is folded in order, after the copies of their records.

use std::collections::BTreeSet;
use std::mem::take;

use crate::directory::Directory;
use crate::directory::changes::{Change, Folded};
use crate::ids::NodeId;
use crate::log::{Log, LogError};
use crate::membership::older::OlderPrograms;
use crate::record::{Frontier, Record, kind};
use crate::segment::Segment;

impl Directory {
    /// Whether `node` was a CI job whose log is dropped for good.
    pub fn is_forgotten(&self, node: NodeId) -> bool {
        !self.forgotten.lists_from(node).is_empty()
    }

    /// All [forgotten](Self::is_forgotten) nodes, ascending.
    pub fn forgotten(&self) -> impl Iterator<Item = NodeId> {
        self.forgotten.nodes()
    }

    /// Decides whether older programs, which cannot drop logs, can still fold the remaining logs.
    pub fn older_programs(&self) -> OlderPrograms {
        if self.forgotten().next().is_none() {
            OlderPrograms::Admitted
        } else if self
            .authors
            .values()
            .any(|author| author.derived.names_dropped_log)
        {
            OlderPrograms::Refused
        } else {
            OlderPrograms::NotAsKeepers
        }
    }

    /// Records that a removal by `remover` names a dropped log.
    pub(super) fn note_dropped_target(&mut self, remover: u32) {
        if let Some(derived) = self.derived(remover) {
            derived.names_dropped_log = true;
            self.changes.add(Change::Member(self.nodes.name(remover)));
        }
    }

    /// Stops waiting for the logs that a `Forget` record in `segment` names. `None` if it names no new one. The record
    /// has its own signature, so the segment need not be verified.
    pub(crate) fn look_ahead(
        &mut self,
        segment: &Segment,
        log: &mut dyn Log,
    ) -> Result<Option<Folded>, LogError> {
        if !self.note_soon_forgotten(segment) {
            return Ok(None);
        }
        self.settle(log).map(Some)
    }

    /// Previews the segments that are stored but not folded. Returns whether they drop a new log.
    pub(super) fn look_ahead_in_stored(&mut self, log: &dyn Log) -> Result<bool, LogError> {
        let mut is_news = false;
        for node in log.nodes() {
            let mut next = Some(self.seq(node) + 1);
            while let Some(seq) = next.and_then(|from| log.first_from(node, from)) {
                next = seq.checked_add(1);
                if let Some(segment) = log.segment(node, seq)? {
                    is_news |= self.note_soon_forgotten(&segment);
                }
            }
        }
        Ok(is_news)
    }

    fn note_soon_forgotten(&mut self, segment: &Segment) -> bool {
        let mut is_news = false;
        for entry in segment.entries() {
            if entry.record.kind == kind::FORGET
                && let Record::Forget(signed) = entry.record.read()
                && let Some(nodes) = signed.check(&self.genesis)
            {
                for node in nodes {
                    is_news |= !self.is_forgotten(*node) && self.forgotten.soon.insert(*node);
                }
            }
        }
        is_news
    }

    /// The segment that drops the log of `node`, and then those that drop later jobs.
    pub(crate) fn segments_that_forget(&self, node: NodeId) -> impl Iterator<Item = Frontier> {
        let segments = self.forgotten.lists_from(node).iter().filter_map(|list| {
            let (author, position) = list.carriers.first_key_value()?;
            Some(Frontier {
                node: self.nodes.name(*author),
                seq: self.authors.get(author)?.segment_of(*position)?,
            })
        });
        let mut last = None;
        segments.filter(move |segment| last.replace(*segment) != Some(*segment))
    }

    /// Returns the log position that a checkpoint of `author` must depend on if it omits a removal of a record of the
    /// forgotten `node`. `None` while the checkpoint has to keep the removal: depending on anything but the end of
    /// another checkpoint could deadlock.
    pub(in crate::directory) fn checkpoint_that_forgets(
        &self,
        node: NodeId,
        author: u32,
    ) -> Option<Frontier> {
        let list = self.forgotten.lists_from(node).first()?;
        list.carriers.iter().find_map(|(carrier, position)| {
            let node = self.nodes.name(*carrier);
            if *carrier == author {
                return Some(Frontier { node, seq: 0 });
            }
            let base = self.authors.get(carrier)?.base.as_ref()?;
            (u64::from(position.seq) < base.start).then(|| Frontier {
                node,
                seq: base.end(),
            })
        })
    }

    /// Drops the logs of the newly forgotten nodes, and all rows that name them.
    pub(super) fn drop_forgotten(&mut self, log: &mut dyn Log) -> Result<(), LogError> {
        let nodes: BTreeSet<NodeId> = take(&mut self.forgotten.due).into_iter().collect();
        if nodes.is_empty() {
            return Ok(());
        }
        let numbers: BTreeSet<u32> = nodes
            .iter()
            .filter_map(|node| self.nodes.number(node))
            .collect();
        if numbers
            .iter()
            .any(|number| self.authors.contains_key(number))
        {
            self.clear(&numbers);
            self.authors.retain(|number, _| !numbers.contains(number));
        }
        if !numbers.is_empty() {
            let removers: BTreeSet<u32> = self
                .removals
                .iter()
                .filter(|row| numbers.contains(&row.author))
                .map(|row| row.by)
                .collect();
            for remover in removers {
                self.note_dropped_target(remover);
            }
            self.removals.retain(|row| !numbers.contains(&row.author));
            self.durable.retain(|row| !numbers.contains(&row.author));
        }
        self.grants.retain(|(_, node, _)| !nodes.contains(node));
        for node in nodes {
            self.changes.add(Change::Member(node));
            self.nodes.release(&node);
            log.forget(node)?;
        }
        Ok(())
    }
}
