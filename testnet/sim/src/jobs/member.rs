//! A permanent member in the CI job simulation: a real replica that is driven by direct calls.

use std::collections::VecDeque;
use std::sync::Arc;

use attic_p2p::directory::{Directory, KeylessUnsealer};
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::log::{LogStore, MemoryLog};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::record::Record;
use attic_p2p::replica::{GossipDecision, Replica, ReplicaAction, ReplicaEvent, ReplicaSetup};
use attic_p2p::time::UnixMillis;
use bytes::Bytes;

use crate::credentials::ClusterCredentials;

pub(super) struct ReplicaMember {
    pub(super) id: NodeId,
    pub(super) replica: Replica<MemoryLog>,
    /// The last own segment that was passed on.
    sent: u64,
}

impl ReplicaMember {
    pub(super) fn start(
        credentials: &ClusterCredentials,
        identity: Identity,
        log: MemoryLog,
    ) -> ReplicaMember {
        let id = identity.node_id();
        let setup = ReplicaSetup {
            certificate: credentials.certificate(&identity, Scopes::all()),
            identity,
            genesis: credentials.genesis.clone(),
            unseal: Arc::new(KeylessUnsealer),
            log,
            log_len_max: 1 << 30,
            seed: 1,
        };
        let mut replica = Replica::new(setup).expect("the log is in memory");
        replica.start_first_log();
        ReplicaMember {
            id,
            sent: replica.directory().seq(id),
            replica,
        }
    }

    pub(super) fn directory(&self) -> &Directory {
        self.replica.directory()
    }

    pub(super) fn log_bytes(&self) -> u64 {
        let log = self.replica.log();
        log.nodes()
            .into_iter()
            .map(|node| log.len_bytes(node))
            .sum()
    }

    /// Returns all segments since the last call. A received record can cause a checkpoint too.
    pub(super) fn write(&mut self, now: UnixMillis, records: Vec<Record>) -> Vec<Bytes> {
        let next = self.sent + 1;
        // Time stands still within a day, or the daily verification would be most of the work.
        self.handle(UnixMillis(now.0 - 1000), ReplicaEvent::Local(records));
        self.handle(now, ReplicaEvent::Tick);
        assert_eq!(self.replica.backlog().queued_bytes, 0);
        self.sent = self.directory().seq(self.id);
        (next..=self.sent)
            .filter_map(|seq| {
                self.replica
                    .log()
                    .read(self.id, seq)
                    .expect("the log is in memory")
            })
            .collect()
    }

    pub(super) fn receive(&mut self, now: UnixMillis, segments: &[Bytes]) {
        for bytes in segments.iter().cloned() {
            self.handle(
                now,
                ReplicaEvent::Gossip {
                    from: self.id,
                    bytes,
                },
            );
        }
    }

    /// Fetches all that `peer` has, and returns the bytes of its answers.
    pub(super) fn sync_from(&mut self, now: UnixMillis, peer: &mut ReplicaMember) -> u64 {
        let mut received = 0;
        let mut actions = VecDeque::from(self.handle(now, ReplicaEvent::PeerUp(peer.id)));
        while let Some(action) = actions.pop_front() {
            match action {
                ReplicaAction::Request { id, bytes, .. } => actions.extend(peer.handle(
                    now,
                    ReplicaEvent::Request {
                        from: self.id,
                        id,
                        bytes,
                    },
                )),
                ReplicaAction::Respond { id, bytes } => {
                    received += bytes.len() as u64;
                    actions.extend(self.handle(
                        now,
                        ReplicaEvent::Response {
                            from: peer.id,
                            id,
                            bytes: Some(bytes),
                        },
                    ));
                }
                _ => {}
            }
        }
        self.handle(now, ReplicaEvent::PeerDown(peer.id));
        received
    }

    fn handle(&mut self, now: UnixMillis, event: ReplicaEvent) -> Vec<ReplicaAction> {
        let actions = self.replica.handle(now, event);
        for action in &actions {
            let is_fault = matches!(
                action,
                ReplicaAction::Misbehaved { .. }
                    | ReplicaAction::Rejected(_)
                    | ReplicaAction::LogFailed(_)
                    | ReplicaAction::Report(GossipDecision::Ignore | GossipDecision::Reject)
            );
            assert!(!is_fault, "{action:?}");
        }
        actions
    }
}
