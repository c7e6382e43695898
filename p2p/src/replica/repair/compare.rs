//! Compares the directory with a peer's, shard by shard.
//!
//! Nodes must agree if they have the same logs and the same `FOLD_VERSION`. If they differ, this node verifies its
//! logs, fetches damaged segments again, and refolds, which shows who is wrong.

use crate::directory::{DirectoryChange, FOLD_VERSION};
use crate::ids::NodeId;
use crate::log::LogStore;
use crate::reconcile::{SHARDS_PER_REQUEST, SyncRequest};
use crate::replica::peers::{SyncSession, SyncStep};
use crate::replica::repair::{COMPARE_EVERY, REPAIR_GRACE};
use crate::replica::repair_state::DigestMismatch;
use crate::replica::{Replica, ReplicaAction};
use crate::time::UnixMillis;

impl<L: LogStore> Replica<L> {
    /// Requests the next shard digests from a peer that has the same logs, if a comparison is due.
    pub(in crate::replica) fn compare_digests(&mut self, now: UnixMillis, session: SyncSession) {
        if self.repair.compare_at.is_none_or(|at| at > now) {
            return;
        }
        let summary = self.summary().all;
        let first = self.repair.shard;
        let request = SyncRequest::Shards {
            summary,
            fold_version: FOLD_VERSION,
            first,
        };
        self.send_request(now, session, SyncStep::Shards { summary, first }, request);
    }

    /// Whether to answer a peer's request for digests: it has the same logs and rules, and the rate limit allows it.
    pub(in crate::replica) fn may_compare(
        &mut self,
        now: UnixMillis,
        theirs: u64,
        fold_version: u64,
    ) -> bool {
        self.summary().all == theirs && fold_version == FOLD_VERSION && self.repair.may_respond(now)
    }

    pub(in crate::replica) fn digests_from(&self, first: u8) -> Vec<u64> {
        let shards = first..=first + (SHARDS_PER_REQUEST - 1);
        shards.map(|shard| self.digest(shard)).collect()
    }

    /// The digest, truncated for the wire.
    fn digest(&self, shard: u8) -> u64 {
        self.directory.shard_digest(shard) as u64
    }

    /// Compares a peer's digests, then requests the next shards or investigates a mismatch.
    pub(in crate::replica) fn receive_shards(
        &mut self,
        now: UnixMillis,
        session: SyncSession,
        first: u8,
        theirs: Vec<u64>,
    ) {
        let from = session.peer;
        let mine = self.digests_from(first);
        let pairs = || (first..=u8::MAX).zip(mine.iter().zip(&theirs));
        let agrees = |shard: u8| pairs().any(|(of, (mine, theirs))| of == shard && mine == theirs);
        // A peer that was found wrong is cleared once that shard agrees.
        let divergent = self.repair.divergent.get(&from);
        if divergent.is_some_and(|divergent| agrees(divergent.shard)) {
            self.repair.divergent.remove(&from);
        }
        let differing = pairs().find(|(_, (mine, theirs))| mine != theirs);
        if let Some((shard, _)) = differing {
            self.handle_mismatch(now, from, shard);
        }
        // Advance after a mismatch too, so that it is investigated only once. The rest then waits for the next session.
        self.repair.shard = first.wrapping_add(SHARDS_PER_REQUEST);
        match self.repair.shard {
            // The shard number has wrapped around, so all shards are compared.
            0 => self.repair.compare_at = Some(now.plus(COMPARE_EVERY)),
            _ if differing.is_none() => self.compare_digests(now, session),
            _ => {}
        }
    }

    /// Reports a peer as misbehaving if it was found wrong and has had time to repair itself. For any other peer, this
    /// restarts the verification of the logs, at most once an hour, and `investigate_mismatch` continues from there.
    fn handle_mismatch(&mut self, now: UnixMillis, peer: NodeId, shard: u8) {
        if let Some(divergent) = self.repair.divergent.get(&peer) {
            if now >= divergent.since.plus(REPAIR_GRACE) {
                self.report(peer, "its state does not follow from the logs".to_owned());
            }
            return;
        }
        if now < self.repair.cooldown_until || self.repair.mismatch.is_some() {
            return;
        }
        self.repair.cooldown_until = now.plus(COMPARE_EVERY);
        self.repair.mismatch = Some(DigestMismatch { peer, shard });
        self.repair.verification = None;
        self.begin_verification(now);
    }

    /// Refolds once the logs are verified and all their damage is repaired. If the digest stays, the peer is wrong.
    pub(super) fn investigate_mismatch(&mut self, now: UnixMillis) {
        let repair = &self.repair;
        if repair.verification.is_some() || repair.more_damaged || !repair.damaged.is_empty() {
            return;
        }
        let Some(DigestMismatch { peer, shard }) = self.repair.mismatch.take() else {
            return;
        };
        let before = self.digest(shard);
        match self.directory.refold(&mut self.log) {
            Ok(true) => {}
            // Nothing was refolded, since a log was damaged after its verification. The next mismatch starts over.
            Ok(false) => return,
            Err(error) => return self.actions.push(ReplicaAction::LogFailed(error)),
        }
        self.repair.stats.refolded += 1;
        if self.digest(shard) == before {
            self.repair.blame_peer(now, DigestMismatch { peer, shard });
        } else {
            self.repair.stats.corrected += 1;
            let changes = vec![DirectoryChange::Everything];
            self.actions.push(ReplicaAction::Changed(changes));
        }
    }
}
