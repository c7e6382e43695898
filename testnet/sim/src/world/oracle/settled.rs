//! The final check: connected hosts have converged, finished their fetches, and serve exactly the
//! paths pushed and not removed.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::directory::Directory;
use attic_p2p::ids::NodeId;
use attic_p2p::log::LogStore;

use crate::content::NarIndex;
use crate::host::{HostRunState, SimulatedHost};
use crate::index::HostIndex;
use crate::world::SimulatedWorld;
use crate::world::oracle::is_folded;

impl SimulatedWorld {
    pub(super) fn check_settled(&mut self) {
        if self.unsettled_reason().is_some() {
            self.oracle.settled_at = None;
        } else if self.oracle.settled_at.is_none() {
            self.oracle.settled_at = Some(self.now());
            self.measurements.settled = Some((self.script.last_action_at, self.now()));
        }
    }

    /// The reason the cluster is not settled, if any.
    fn unsettled_reason(&self) -> Option<String> {
        let taking_part: Vec<HostIndex> = (0..self.hosts.len())
            .filter(|at| self.must_settle(*at))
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
                (self.is_missing_available_nar(*at), "lacks an available NAR"),
            ];
            if let Some((_, what)) = busy.iter().find(|(is, _)| *is) {
                return Some(format!("{at} {what}"));
            }
        }
        for group in self.connected_components(&taking_part) {
            let tips = |at: HostIndex| self.hosts[at].directory().map(Directory::tips);
            let first = tips(group[0]);
            if let Some(other) = group.iter().find(|at| tips(**at) != first) {
                return Some(format!("{} and {other} know different NARs", group[0]));
            }
        }
        None
    }

    /// Whether the host wants or is fetching a NAR that a reachable peer holds.
    fn is_missing_available_nar(&self, at: HostIndex) -> bool {
        let is_stored = |nar: &NarIndex| {
            let mut others = (0..self.hosts.len())
                .filter(|other| self.must_settle(*other))
                .filter(|other| *other != at && self.links.connects(at, *other));
            others.any(|other| self.hosts[other].store.complete.contains(nar))
        };
        let shown = |nar: &&NarIndex| {
            let hash = self.content.nars[**nar].hash;
            self.hosts[at].shown.contains(&hash)
        };
        let host = &self.hosts[at];
        let requested = host.wants.iter().filter(shown);
        !host.disk_is_full() && requested.chain(host.downloads.keys()).any(is_stored)
    }

    /// Whether a host must settle: honest, awake, not revoked, with free disk space, and with a
    /// certificate that is valid by its clock.
    fn must_settle(&self, at: HostIndex) -> bool {
        let host = &self.hosts[at];
        let wall = host.clock.wall(self.now());
        let sane = wall <= host.certificate.value().not_after.0;
        host.state == HostRunState::Running && self.is_honest(at) && sane && !host.disk_is_full()
    }

    fn connected_components(&self, hosts: &[HostIndex]) -> Vec<Vec<HostIndex>> {
        let mut left: BTreeSet<HostIndex> = hosts.iter().copied().collect();
        let mut groups = Vec::new();
        while let Some(first) = left.pop_first() {
            let mut group = vec![first];
            let mut next = 0;
            while let Some(at) = group.get(next).copied() {
                let is_near = |other: &HostIndex| self.links.connects(at, *other);
                group.extend(left.iter().copied().filter(is_near));
                left.retain(|other| !is_near(other));
                next += 1;
            }
            groups.push(group);
        }
        groups
    }

    /// Checks that the cluster settled before the deadline.
    pub(crate) fn check_deadline(&mut self) {
        if self.oracle.settled_at.is_some() {
            return self.check_final_state();
        }
        let why = self
            .unsettled_reason()
            .unwrap_or_else(|| "settled too late".to_owned());
        let what = format!(
            "{:?} after the last step, {why}",
            self.script.settle_timeout
        );
        self.report_violation("settled", None, what);
        self.inspect_all();
    }

    /// Checks that every host serves exactly the paths pushed and not removed.
    pub(crate) fn check_final_state(&mut self) {
        self.inspect_all();
        let taking_part = (0..self.hosts.len()).filter(|at| self.must_settle(*at));
        for at in taking_part.collect::<Vec<_>>() {
            for nar in 0..self.content.nars.len() {
                let hash = self.content.nars[nar].hash;
                let shows = self.hosts[at].shown.contains(&hash);
                let wrong = match self.must_show(at, nar) {
                    Some(must) if must != shows => format!("must show NAR {nar}: {must}"),
                    Some(_) | None => continue,
                };
                self.report_violation("settled", Some(at), wrong);
            }
        }
    }

    /// Whether a host must serve a NAR; `None` if the host has no record of it.
    fn must_show(&self, at: HostIndex, nar: NarIndex) -> Option<bool> {
        let directory = self.hosts[at].directory()?;
        let hash = self.content.nars[nar].hash;
        let announced = self.ledger.announced.get(&hash).into_iter().flatten();
        let mut known = announced.filter(|dot| is_folded(directory, dot)).peekable();
        known.peek()?;
        Some(!self.is_gone_for(at, nar))
    }

    /// Log bytes that a host lacks and another host has, summed over all hosts.
    pub(crate) fn missing_bytes(&self) -> u64 {
        let mut farthest = BTreeMap::<NodeId, (u64, HostIndex)>::new();
        for (at, host) in self.hosts.iter().enumerate() {
            for tip in host.directory().map(Directory::tips).unwrap_or_default() {
                let best = farthest.entry(tip.node).or_insert((tip.seq, at));
                *best = (*best).max((tip.seq, at));
            }
        }
        let len =
            |node, seq, at: HostIndex| Some(self.hosts[at].log()?.read(node, seq).ok()??.len());
        let mut missing = 0;
        for directory in self.hosts.iter().filter_map(SimulatedHost::directory) {
            for (&node, &(last, at)) in &farthest {
                let absent = directory.seq(node) + 1..=last;
                missing += absent.filter_map(|seq| len(node, seq, at)).sum::<usize>();
            }
        }
        missing as u64
    }
}
