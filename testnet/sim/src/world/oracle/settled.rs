//! The final check: connected hosts have converged, finished their fetches, and serve exactly the
//! paths pushed and not removed.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::directory::Directory;
use attic_p2p::ids::NodeId;
use attic_p2p::log::LogStore;

use crate::content::NarIndex;
use crate::host::{Host, HostState};
use crate::index::Index;
use crate::world::World;
use crate::world::oracle::counts;

impl World {
    pub(super) fn check_settled(&mut self) {
        if self.unsettled().is_some() {
            self.oracle.settled_at = None;
        } else if self.oracle.settled_at.is_none() {
            self.oracle.settled_at = Some(self.now());
            self.measurements.settled = Some((self.script.last_act, self.now()));
        }
    }

    /// The reason the cluster is not settled, if any.
    fn unsettled(&self) -> Option<String> {
        let taking_part: Vec<Index> = (0..self.hosts.len())
            .filter(|at| self.takes_part(*at))
            .collect();
        for at in &taking_part {
            let host = &self.hosts[*at];
            let Some(replica) = &host.replica else {
                continue;
            };
            let backlog = replica.backlog();
            let busy = [
                (replica.is_starting(), "does not write its log yet"),
                (backlog.queued_bytes > 0, "has unwritten records"),
                (!host.store.unannounced.is_empty(), "has unannounced paths"),
                (self.lacks_available_nar(*at), "lacks an available NAR"),
            ];
            if let Some((_, what)) = busy.iter().find(|(is, _)| *is) {
                return Some(format!("{at} {what}"));
            }
        }
        for group in self.groups(&taking_part) {
            let tips = |at: Index| self.hosts[at].directory().map(Directory::tips);
            let first = tips(group[0]);
            if let Some(other) = group.iter().find(|at| tips(**at) != first) {
                return Some(format!("{} and {other} know different NARs", group[0]));
            }
        }
        None
    }

    /// Whether the host wants or is fetching a NAR that a reachable peer holds.
    fn lacks_available_nar(&self, at: Index) -> bool {
        let held = |nar: &NarIndex| {
            let mut others = (0..self.hosts.len())
                .filter(|other| self.takes_part(*other))
                .filter(|other| *other != at && self.links.connects(at, *other));
            others.any(|other| self.hosts[other].store.held.contains(nar))
        };
        let shown = |nar: &&NarIndex| {
            let hash = self.content.nars[**nar].hash;
            self.hosts[at].shown.contains(&hash)
        };
        let host = &self.hosts[at];
        let wanted = host.wants.iter().filter(shown);
        !host.disk_is_full() && wanted.chain(host.downloads.keys()).any(held)
    }

    /// Whether a host must settle: honest, awake, not revoked, with free disk space, and with a
    /// certificate that is valid by its clock.
    fn takes_part(&self, at: Index) -> bool {
        let host = &self.hosts[at];
        let wall = host.clock.wall(self.now());
        let sane = wall <= host.certificate.value().not_after.0;
        host.state == HostState::Running && self.is_honest(at) && sane && !host.disk_is_full()
    }

    /// The connected components of `hosts`.
    fn groups(&self, hosts: &[Index]) -> Vec<Vec<Index>> {
        let mut left: BTreeSet<Index> = hosts.iter().copied().collect();
        let mut groups = Vec::new();
        while let Some(first) = left.pop_first() {
            let mut group = vec![first];
            let mut next = 0;
            while let Some(at) = group.get(next).copied() {
                let is_near = |other: &Index| self.links.connects(at, *other);
                group.extend(left.iter().copied().filter(is_near));
                left.retain(|other| !is_near(other));
                next += 1;
            }
            groups.push(group);
        }
        groups
    }

    /// Checks that the cluster settled before the deadline.
    pub(crate) fn oracle_deadline(&mut self) {
        if self.oracle.settled_at.is_some() {
            return self.oracle_end();
        }
        let why = self
            .unsettled()
            .unwrap_or_else(|| "settled too late".to_owned());
        let what = format!(
            "{:?} after the last step, {why}",
            self.script.settle_timeout
        );
        self.violated("settled", None, what);
        self.inspect_all();
    }

    /// Checks that every host serves exactly the paths pushed and not removed.
    pub(crate) fn oracle_end(&mut self) {
        self.inspect_all();
        let taking_part = (0..self.hosts.len()).filter(|at| self.takes_part(*at));
        for at in taking_part.collect::<Vec<_>>() {
            for nar in 0..self.content.nars.len() {
                let hash = self.content.nars[nar].hash;
                let shows = self.hosts[at].shown.contains(&hash);
                let wrong = match self.must_show(at, nar) {
                    Some(must) if must != shows => format!("must show NAR {nar}: {must}"),
                    Some(_) | None => continue,
                };
                self.violated("settled", Some(at), wrong);
            }
        }
    }

    /// Whether a host must serve a NAR; `None` if the host has no record of it.
    fn must_show(&self, at: Index, nar: NarIndex) -> Option<bool> {
        let directory = self.hosts[at].directory()?;
        let hash = self.content.nars[nar].hash;
        let announced = self.ledger.announced.get(&hash).into_iter().flatten();
        let mut known = announced.filter(|dot| counts(directory, dot)).peekable();
        known.peek()?;
        Some(!self.is_gone_for(at, nar))
    }

    /// Log bytes that a host lacks and another host has, summed over all hosts.
    pub(crate) fn missing_bytes(&self) -> u64 {
        let mut farthest = BTreeMap::<NodeId, (u64, Index)>::new();
        for (at, host) in self.hosts.iter().enumerate() {
            for tip in host.directory().map(Directory::tips).unwrap_or_default() {
                let best = farthest.entry(tip.node).or_insert((tip.seq, at));
                *best = (*best).max((tip.seq, at));
            }
        }
        let len = |node, seq, at: Index| Some(self.hosts[at].log()?.read(node, seq).ok()??.len());
        let mut missing = 0;
        for directory in self.hosts.iter().filter_map(Host::directory) {
            for (&node, &(last, at)) in &farthest {
                let lacking = directory.seq(node) + 1..=last;
                missing += lacking.filter_map(|seq| len(node, seq, at)).sum::<usize>();
            }
        }
        missing as u64
    }
}
