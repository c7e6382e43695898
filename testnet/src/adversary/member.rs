//! The adversary's event loop. It follows the logs like a normal member, and runs the attack of its mode.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::directory::{DirectoryChange, KeylessUnsealer};
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::log::MemoryLog;
use attic_p2p::membership::certificate::Certificate;
use attic_p2p::membership::ticket::Ticket;
use attic_p2p::network::{GossipDecision, GossipTopic, NetworkEvent, NetworkHandle, NetworkInbox};
use attic_p2p::record::{NarTag, Record};
use attic_p2p::replica::{Replica, ReplicaAction, ReplicaEvent, ReplicaSetup};
use attic_p2p::request_queue::SlotWaitPolicy;
use attic_p2p::signed::Signed;
use attic_p2p::time::UnixMillis;
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::bulk::MaliciousBulkServer;
use super::forge::SegmentForger;
use super::mode::AdversaryMode;
use super::{pull, store, sync};
use crate::sys::unix_time;

pub(super) struct AdversaryMember {
    mode: AdversaryMode,
    identity: Identity,
    certificate: Signed<Certificate>,
    pub(super) network: NetworkHandle,
    inbox: NetworkInbox,
    topic: GossipTopic,
    replica: Replica<MemoryLog>,
    replies: (mpsc::Sender<ReplicaEvent>, mpsc::Receiver<ReplicaEvent>),
    pending_requests: BTreeMap<u64, oneshot::Sender<Bytes>>,
    next_id: u64,
    wake: Option<Instant>,
    next_attack: Option<Instant>,
    /// The replica's decision on the current gossip message.
    decision: Option<GossipDecision>,
    server: Arc<MaliciousBulkServer>,
    forger: SegmentForger,
}

impl AdversaryMember {
    pub(super) fn new(
        identity: &Identity,
        ticket: &Ticket,
        certificate: Signed<Certificate>,
        (network, inbox): (NetworkHandle, NetworkInbox),
        topic: GossipTopic,
        mode: AdversaryMode,
    ) -> Result<AdversaryMember, Box<dyn Error>> {
        let cluster = ticket.genesis().cluster_id();
        let replica = Replica::new(ReplicaSetup {
            identity: identity.clone(),
            genesis: ticket.genesis().clone(),
            certificate: certificate.clone(),
            unseal: Arc::new(KeylessUnsealer),
            log: MemoryLog::default(),
            log_len_max: u64::MAX,
            seed: 1,
        })?;
        Ok(AdversaryMember {
            mode,
            identity: identity.clone(),
            server: Arc::new(MaliciousBulkServer::new(network.clone(), cluster, mode)),
            forger: SegmentForger::new(identity.clone(), cluster),
            certificate,
            network,
            inbox,
            topic,
            replica,
            replies: mpsc::channel(64),
            pending_requests: BTreeMap::new(),
            next_id: 0,
            wake: None,
            next_attack: None,
            decision: None,
        })
    }

    /// Behaves normally while its membership propagates.
    pub(super) async fn until_known(&mut self) {
        self.introduce().await;
        let _ = timeout(KNOWN_AFTER, async { while self.step().await {} }).await;
    }

    /// Behaves normally except as its mode dictates.
    pub(super) async fn run(mut self) -> Result<(), Box<dyn Error>> {
        self.introduce().await;
        self.next_attack = Some(Instant::now());
        while self.step().await {}
        Err("the network has ended".into())
    }

    async fn introduce(&mut self) {
        let certificate = Record::Member(self.certificate.clone());
        self.handle(ReplicaEvent::Local(vec![certificate])).await;
    }

    /// Does one thing; `false` when the network has ended.
    async fn step(&mut self) -> bool {
        let wake = self.wake.unwrap_or_else(|| Instant::now() + IDLE);
        tokio::select! {
            event = self.inbox.events.recv() => match event {
                Some(event) => self.on_event(event).await,
                None => return false,
            },
            Some(stream) = self.inbox.streams.recv() => {
                let server = Arc::clone(&self.server);
                tokio::spawn(async move { server.serve(stream).await });
            }
            Some(reply) = self.replies.1.recv() => self.handle(reply).await,
            () = sleep_until(wake) => {
                self.wake = None;
                self.handle(ReplicaEvent::Tick).await;
            }
            () = sleep_until(self.next_attack.unwrap_or(wake)), if self.next_attack.is_some() => {
                self.attack().await;
                // Counted from the end: on a busy machine, requests would otherwise go unanswered.
                self.next_attack = Some(Instant::now() + ATTACK_PAUSE);
            }
        }
        true
    }

    async fn on_event(&mut self, event: NetworkEvent) {
        match event {
            NetworkEvent::PeerUp { node, .. } => {
                println!("up {node}");
                self.handle(ReplicaEvent::PeerUp(node)).await;
            }
            NetworkEvent::PeerDown { node } => {
                println!("down {node}");
                self.handle(ReplicaEvent::PeerDown(node)).await;
            }
            NetworkEvent::Gossip {
                from, bytes, token, ..
            } => {
                self.handle(ReplicaEvent::Gossip { from, bytes }).await;
                // Forwarding another node's forgeries would get this node banned.
                let decision = self.decision.take().unwrap_or(GossipDecision::Ignore);
                self.network.report_validation(token, decision).await;
            }
            NetworkEvent::Request { from, bytes, reply } => self.request(from, &bytes, reply).await,
            NetworkEvent::AddressLearned { .. }
            | NetworkEvent::AddressesAdvertised { .. }
            | NetworkEvent::Listening(_)
            | NetworkEvent::GossipUnsent { .. }
            | NetworkEvent::Misbehaved { .. } => {}
        }
    }

    async fn request(&mut self, from: NodeId, bytes: &Bytes, reply: oneshot::Sender<Bytes>) {
        // Most requests other than log sync are ignored.
        let Some(request) = sync::unwrap(bytes) else {
            if self.mode == AdversaryMode::WrongPulls && pull::is_request(bytes) {
                let _ = reply.send(pull::false_reply());
            } else if matches!(
                self.mode,
                AdversaryMode::WrongStore | AdversaryMode::EmptyStore
            ) {
                let relayed = store::relay(self.network.clone(), self.mode, from, bytes.clone());
                tokio::spawn(async { relayed.await.map(|bytes| reply.send(bytes)) });
            }
            return;
        };
        if let Some(lie) =
            sync::false_reply(self.mode, &request, self.replica.log(), &self.identity)
        {
            let _ = reply.send(sync::wrap(&lie));
            return;
        }
        self.next_id += 1;
        let id = self.next_id;
        self.pending_requests.insert(id, reply);
        let bytes = request;
        self.handle(ReplicaEvent::Request { from, id, bytes }).await;
    }

    async fn handle(&mut self, event: ReplicaEvent) {
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            for action in self.replica.handle(now(), event) {
                events.extend(self.act(action).await);
            }
        }
    }

    /// Performs a replica action and returns any follow-up event.
    async fn act(&mut self, action: ReplicaAction) -> Option<ReplicaEvent> {
        match action {
            // There may be no peers yet.
            ReplicaAction::Publish(bytes) => drop(self.network.publish(&self.topic, bytes).await),
            ReplicaAction::Request { to, id, bytes } => self.send_request(to, id, &bytes),
            ReplicaAction::Respond { id, bytes } => {
                if let Some(reply) = self.pending_requests.remove(&id) {
                    let _ = reply.send(sync::wrap(&bytes));
                }
            }
            ReplicaAction::Changed(changes) => return self.claim_changed_nars(&changes),
            ReplicaAction::Wake(at) => {
                let left = Duration::from_millis(at.0.saturating_sub(now().0) + 1);
                self.wake = Some(Instant::now() + left.min(IDLE));
            }
            ReplicaAction::Report(decision) => self.decision = Some(decision),
            ReplicaAction::Misbehaved { .. }
            | ReplicaAction::Rejected(_)
            | ReplicaAction::Receipt { .. }
            | ReplicaAction::LogFailed(_) => {}
        }
        None
    }

    /// Claims to hold the NAR of every changed path.
    fn claim_changed_nars(&self, changes: &[DirectoryChange]) -> Option<ReplicaEvent> {
        let tags = changes.iter().filter_map(|change| {
            let DirectoryChange::Path { cache, hash } = change else {
                return None;
            };
            let directory = self.replica.directory();
            let log = self.replica.log();
            let (_, record) = directory.path(log, *cache, *hash).ok()??;
            Some(NarTag::of(&record.info.nar_hash))
        });
        let tags: Vec<NarTag> = tags.collect();
        (!tags.is_empty()).then(|| ReplicaEvent::Local(vec![Record::Have(tags)]))
    }

    fn send_request(&mut self, to: NodeId, id: u64, bytes: &Bytes) {
        let network = self.network.clone();
        let replies = self.replies.0.clone();
        let query = sync::wrap(bytes);
        tokio::spawn(async move {
            let reply = network.request(to, SlotWaitPolicy::Any, query).await.ok();
            let bytes = reply.and_then(|reply| sync::unwrap(&reply));
            let from = to;
            let _ = replies
                .send(ReplicaEvent::Response { from, id, bytes })
                .await;
        });
    }

    /// Runs one round of the mode's misbehaviour.
    async fn attack(&mut self) {
        let others = self.network.peers();
        if others.is_empty() || self.replica.is_starting() {
            return;
        }
        match self.mode {
            AdversaryMode::WrongStore | AdversaryMode::EmptyStore => {
                for peer in others {
                    let changed = Bytes::from_static(&store::CHANGED);
                    let _ = self
                        .network
                        .request(peer.node, SlotWaitPolicy::Any, changed)
                        .await;
                }
            }
            AdversaryMode::FloodGossip => {
                for bytes in self.forger.flood(FLOOD) {
                    let _ = self.network.publish(&self.topic, bytes).await;
                }
            }
            AdversaryMode::FloodRequests => {
                let query = sync::wrap(&sync::hello());
                for peer in others {
                    for _ in 0..FLOOD_AT_ONCE {
                        let network = self.network.clone();
                        let query = query.clone();
                        tokio::spawn(async move {
                            for _ in 0..FLOOD {
                                let _ = network
                                    .request(peer.node, SlotWaitPolicy::Any, query.clone())
                                    .await;
                            }
                        });
                    }
                }
            }
            // Prompts peers to send sync requests.
            AdversaryMode::GarbageSync
            | AdversaryMode::OversizedSync
            | AdversaryMode::ReplaySync => {
                for peer in others {
                    let query = sync::wrap(&sync::hello());
                    let network = self.network.clone();
                    tokio::spawn(async move {
                        drop(network.request(peer.node, SlotWaitPolicy::Any, query).await)
                    });
                }
            }
            AdversaryMode::ForgedPath => {
                if let Some(record) = self.forger.path(&self.replica) {
                    self.handle(ReplicaEvent::Local(vec![record])).await;
                }
            }
            AdversaryMode::Chatter => {
                let records = (0..CHATTER).map(|_| self.forger.have_record()).collect();
                self.handle(ReplicaEvent::Local(records)).await;
            }
            mode => {
                if let Some(bytes) = self.forger.segment(mode, &self.replica) {
                    let _ = self.network.publish(&self.topic, bytes).await;
                }
            }
        }
    }
}

fn now() -> UnixMillis {
    UnixMillis(unix_time().as_millis() as u64)
}

const ATTACK_PAUSE: Duration = Duration::from_millis(100);
const IDLE: Duration = Duration::from_secs(5);
const KNOWN_AFTER: Duration = Duration::from_secs(5);
/// Records per `Chatter` round: about 160 KiB.
const CHATTER: usize = 40;
/// Messages per flood round.
const FLOOD: usize = 1000;
/// The per-peer limit on requests in flight.
const FLOOD_AT_ONCE: usize = 16;
