//! Remembers the ended CI jobs whose logs were dropped, so that those are never accepted again. An administrator
//! publishes signed lists of them in its log.

use std::collections::{BTreeMap, BTreeSet};

use crate::directory::position::RecordPosition;
use crate::directory::sorted_set::SortedSet;
use crate::ids::NodeId;
use crate::membership::ended_jobs::EndedJobs;
use crate::signed::Signed;

/// The CI jobs whose logs were dropped. The set only grows, by 100 bytes for each job.
#[derive(Default)]
pub(super) struct ForgottenJobs {
    /// The lists, in the order in which they were folded.
    lists: Vec<EndedJobsList>,
    /// Each node with the index of its list.
    nodes: SortedSet<(NodeId, u32)>,
    /// The jobs in lists that are received but not applied yet. Records that depend on their logs no longer wait.
    pub(super) announced: BTreeSet<NodeId>,
    /// The nodes whose logs and index entries are still to be dropped.
    pub(super) to_drop: Vec<NodeId>,
}

pub(super) struct EndedJobsList {
    signed: Signed<EndedJobs>,
    /// The list's position in the log of each author that carries it.
    pub(super) carriers: BTreeMap<u32, RecordPosition>,
}

impl ForgottenJobs {
    /// Adds a verified list. `carrier` is `None` for a list that is kept from an earlier directory, and is in no log.
    pub(super) fn insert(
        &mut self,
        signed: Signed<EndedJobs>,
        carrier: Option<(u32, RecordPosition)>,
    ) {
        if let Some(known) = self.lists.iter_mut().find(|list| list.signed == signed) {
            known.carriers.extend(carrier);
            return;
        }
        for node in &signed.value().nodes {
            self.nodes.insert((*node, self.lists.len() as u32));
            self.announced.remove(node);
            self.to_drop.push(*node);
        }
        let carriers = carrier.into_iter().collect();
        self.lists.push(EndedJobsList { signed, carriers });
    }

    /// The list that names `node` and all later ones, which a peer that missed it needs too. Empty if none names it.
    pub(super) fn lists_from(&self, node: NodeId) -> &[EndedJobsList] {
        match self.nodes.range_from(&(node, 0)).next() {
            Some((found, index)) if *found == node => &self.lists[*index as usize..],
            Some(_) | None => &[],
        }
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().map(|(node, _)| *node)
    }

    pub(super) fn remove_carriers(&mut self, carriers: &BTreeSet<u32>) {
        for list in &mut self.lists {
            list.carriers
                .retain(|carrier, _| !carriers.contains(carrier));
        }
    }

    /// The lists that no log carries, and that must be published again.
    pub(super) fn uncarried(&self) -> impl Iterator<Item = &Signed<EndedJobs>> {
        let lost = self.lists.iter().filter(|list| list.carriers.is_empty());
        lost.map(|list| &list.signed)
    }
}
