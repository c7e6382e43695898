//! Invariant checks. If possible, a check runs in the step that could violate it. Sizes and member
//! status are checked every second, full states every ten seconds and at the end.
//!
//! | claim | |
//! |---|---|
//! | signed | a path is served only with a signature of its cache |
//! | verified | no chunk is accepted with wrong contents |
//! | monotonic | removed paths do not reappear; no view of a log regresses |
//! | convergent | hosts with the same logs have the same state |
//! | revoked | no messages go to or from a node known to be revoked, and its later records are ignored |
//! | honest | no honest node is blamed, excluded or has its own records rejected |
//! | bounds | everything that peers can fill has a bound |
//! | settled | connected hosts converge, finish their fetches, and serve exactly the paths pushed and not removed |

use std::collections::BTreeMap;
use std::time::Duration;

use attic_p2p::directory::{Directory, LogTip};
use attic_p2p::ids::{NodeId, RecordId};
use attic_p2p::peer_stats::PEERS_MAX;
use attic_p2p::provider::{REQUESTS_MAX, SLOTS_MAX};
use attic_p2p::replica::ReplicaBacklog;
use attic_store::StorePathHash;

use crate::content::NarIndex;
use crate::gossip::SEEN_FOR;
use crate::host::SimulatedHost;
use crate::index::HostIndex;
use crate::mutant::Mutant;
use crate::oracle::Violation;
use crate::world::logs::REQUESTS_PENDING_MAX;
use crate::world::sources::FETCHING_MAX;
use crate::world::{SimulatedWorld, WorldEvent};

mod settled;

impl SimulatedWorld {
    pub(crate) fn report_violation(
        &mut self,
        claim: &'static str,
        host: Option<HostIndex>,
        what: String,
    ) {
        if self.oracle.violations.len() < VIOLATIONS_MAX {
            self.oracle.violations.push(Violation {
                claim,
                at: self.now().as_secs_f64(),
                host,
                what,
            });
        }
    }

    pub(crate) fn is_honest(&self, at: HostIndex) -> bool {
        self.hosts[at].behaviour.is_honest() && !self.oracle.revoked.contains_key(&at)
    }

    /// A host's logs never become shorter.
    pub(crate) fn check_logs_never_shrink(&mut self, at: HostIndex) {
        if at >= WATCHED_MAX {
            return;
        }
        let host = &self.hosts[at];
        let Some(directory) = host.directory() else {
            return;
        };
        let floors = self.oracle.floors.entry(at).or_default();
        let mut shorter = Vec::new();
        for other in &self.hosts {
            let floor = floors.entry(other.node).or_default();
            let seq = directory.seq(other.node);
            let excused = directory.has_forked(other.node) || directory.is_revoked(other.node);
            if seq < *floor && !excused {
                shorter.push(format!("log of {} went from {floor} to {seq}", other.node));
            }
            *floor = seq;
        }
        for what in shorter {
            self.report_violation("monotonic", Some(at), what);
        }
    }

    /// A host serves only authentic paths that it does not know to be removed.
    pub(crate) fn check_served_path(&mut self, at: HostIndex, hash: StorePathHash) {
        if !self.hosts[at].behaviour.is_honest() {
            return;
        }
        let Some(nar) = self.content.by_hash(&hash) else {
            return self.report_violation(
                "signed",
                Some(at),
                format!("shows {hash}, which nobody pushed"),
            );
        };
        if self.is_gone_for(at, nar) {
            let what = format!("shows NAR {nar}, which it knows removed");
            self.report_violation("monotonic", Some(at), what);
        }
        let Some(replica) = &self.hosts[at].replica else {
            return;
        };
        let found = replica
            .directory()
            .path(replica.log(), self.credentials.cache(), hash);
        if let Ok(Some((_, path))) = found
            && path != self.content.nars[nar].path
        {
            let what = format!("shows NAR {nar} with another content than was pushed");
            self.report_violation("signed", Some(at), what);
        }
    }

    /// Whether all records of a NAR that a host knows are removed by records that it knows.
    pub(crate) fn is_gone_for(&self, at: HostIndex, nar: NarIndex) -> bool {
        let host = &self.hosts[at];
        let Some(directory) = host.directory() else {
            return false;
        };
        if host.store.unannounced.contains(&nar) {
            return false;
        }
        let hash = self.content.nars[nar].hash;
        let announced = self.ledger.announced.get(&hash).into_iter().flatten();
        let mut newest = BTreeMap::<NodeId, RecordId>::new();
        for dot in announced.filter(|dot| is_folded(directory, dot)) {
            let kept = newest.entry(dot.node).or_insert(*dot);
            *kept = (*kept).max(*dot);
        }
        let is_removed = |dot: &RecordId| {
            let mut removals = self.ledger.removed.get(dot).into_iter().flatten();
            removals.any(|removal| is_folded(directory, removal))
        };
        !newest.is_empty() && newest.values().all(is_removed)
    }

    /// Nothing is sent to or accepted from a peer known to be revoked.
    pub(crate) fn check_peer_not_revoked(&mut self, at: HostIndex, action: &str, peer: HostIndex) {
        let host = &self.hosts[at];
        if host.behaviour.is_honest() && host.gate.is_revoked(self.hosts[peer].node) {
            self.report_violation("revoked", Some(at), format!("{action} revoked host {peer}"));
        }
    }

    /// No honest node is blamed by another.
    pub(crate) fn check_blame(&mut self, by: HostIndex, whom: HostIndex, why: &str) {
        if self.is_honest(by) && self.is_honest(whom) {
            self.report_violation("honest", Some(by), format!("blames {whom}: {why}"));
        }
    }

    pub(crate) fn check_rejection(&mut self, at: HostIndex, count: usize) {
        if self.is_honest(at) {
            let what = format!("{count} own records are not taken");
            self.report_violation("honest", Some(at), what);
        }
    }

    /// Runs the periodic checks and schedules the next run.
    pub(crate) fn inspect(&mut self) {
        for at in 0..self.hosts.len() {
            if self.hosts[at].replica.is_some() {
                self.inspect_bounds(at);
                self.inspect_membership(at);
            }
        }
        let now = self.now();
        if now >= self.oracle.last_full_check + FULL_CHECK_INTERVAL {
            self.oracle.last_full_check = now;
            self.inspect_all();
            for disk in self.hosts.iter().filter_map(SimulatedHost::log) {
                disk.flush();
            }
        }
        let ends = now >= self.script.last_action_at;
        if ends {
            self.check_settled();
        }
        let next = if ends { LOOK_EVERY } else { INSPECT_EVERY };
        self.events.after(next, WorldEvent::Inspect);
    }

    fn inspect_bounds(&mut self, at: HostIndex) {
        let now = self.now();
        let host = &self.hosts[at];
        let stats = host.provider.stats();
        let backlog = host
            .replica
            .as_ref()
            .map(|replica| replica.backlog())
            .unwrap_or_default();
        let gossip = host.gossip.remembered_span().as_secs() as usize;
        let sizes = [
            ("slots", stats.slots, SLOTS_MAX),
            ("requests", stats.requests, SLOTS_MAX * REQUESTS_MAX),
            ("peers", host.peers.snapshots(now).count(), PEERS_MAX),
            ("asked", host.pending_requests.len(), REQUESTS_PENDING_MAX),
            ("fetching", host.fetching.len(), FETCHING_MAX),
            (
                "queue",
                backlog.queued_bytes,
                ReplicaBacklog::QUEUED_BYTES_MAX,
            ),
            (
                "waiting",
                backlog.waiting_bytes,
                ReplicaBacklog::WAITING_BYTES_MAX,
            ),
            ("sessions", backlog.sessions, ReplicaBacklog::SESSIONS_MAX),
            ("seconds of gossip", gossip, GOSSIP_SECONDS_MAX),
        ];
        for (what, size, max) in sizes {
            if size > max {
                self.report_violation("bounds", Some(at), format!("{size} {what}, not {max}"));
            }
        }
    }

    /// Checks that no honest host is excluded and no segment past a revocation is applied.
    fn inspect_membership(&mut self, at: HostIndex) {
        if at >= WATCHED_MAX {
            return;
        }
        let Some(directory) = self.hosts[at].directory() else {
            return;
        };
        let mut found = Vec::new();
        for (other, host) in self.hosts.iter().enumerate() {
            if host.behaviour.is_honest() && directory.has_forked(host.node) {
                found.push(("honest", format!("has excluded {other} for a fork")));
            }
        }
        for (other, upto) in &self.oracle.revoked {
            let node = self.hosts[*other].node;
            let seq = directory.seq(node);
            if directory.is_revoked(node) && seq > *upto {
                let what = format!("counts segment {seq} of revoked host {other}");
                found.push(("revoked", what));
            }
        }
        for (claim, what) in found {
            self.report_violation(claim, Some(at), what);
        }
    }

    /// The expensive checks: each host's served paths, and that equal logs give equal states.
    pub(crate) fn inspect_all(&mut self) {
        for at in 0..self.hosts.len() {
            for hash in self.hosts[at].shown.clone() {
                if let Some(nar) = self.content.by_hash(&hash)
                    && self.hosts[at].behaviour.is_honest()
                    && self.is_gone_for(at, nar)
                {
                    let what = format!("still shows NAR {nar}, which it knows removed");
                    self.report_violation("monotonic", Some(at), what);
                }
            }
        }
        let mut states = Vec::<(Vec<LogTip>, [u8; 32], HostIndex)>::new();
        let mut differing = Vec::new();
        for (at, host) in self.hosts.iter().enumerate().take(WATCHED_MAX) {
            let Some(directory) = host.directory() else {
                continue;
            };
            let tips = directory.tips();
            let digest = self.digest(host, directory);
            match states.iter().find(|(known, ..)| *known == tips) {
                Some((_, known, other)) if *known != digest => differing.push((at, *other)),
                Some(_) => {}
                None => states.push((tips, digest, at)),
            }
        }
        for (at, other) in differing {
            let what = format!("has the logs of {other} and another state");
            self.report_violation("convergent", Some(at), what);
        }
    }

    fn digest(&self, host: &SimulatedHost, directory: &Directory) -> [u8; 32] {
        if self.has_mutant(Mutant::FoldsByArrival) {
            *blake3::hash(&host.traffic.gossip.to_le_bytes()).as_bytes()
        } else {
            directory.digest()
        }
    }
}

/// Whether a record is among those that a directory has folded.
pub(crate) fn is_folded(directory: &Directory, dot: &RecordId) -> bool {
    directory.seq(dot.node) >= dot.seq && !directory.has_forked(dot.node)
}

const INSPECT_EVERY: Duration = Duration::from_secs(1);
/// Inspection interval after the last step.
const LOOK_EVERY: Duration = Duration::from_millis(50);
const FULL_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Hosts that get the checks which go through all members.
const WATCHED_MAX: usize = 128;
const VIOLATIONS_MAX: usize = 10;
const GOSSIP_SECONDS_MAX: usize = SEEN_FOR.as_secs() as usize + 1;
