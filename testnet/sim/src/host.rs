//! A simulated host: the state machines and driver state of a node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::directory::{Directory, KeylessUnsealer};
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::log::{LogStore, MemoryLog};
use attic_p2p::membership::certificate::Certificate;
use attic_p2p::peer_stats::PeerTable;
use attic_p2p::provider::ProviderScheduler;
use attic_p2p::replica::{Replica, ReplicaSetup};
use attic_p2p::signed::Signed;
use attic_p2p::time::UnixMillis;
use attic_store::StorePathHash;

use crate::content::NarIndex;
use crate::credentials::{ClusterCredentials, EPOCH};
use crate::dialing::HostDialer;
use crate::disk::SimulatedDisk;
use crate::download::HostDownload;
use crate::gate::HostGate;
use crate::gossip::GossipState;
use crate::index::HostIndex;
use crate::link::RateLimitedQueue;
use crate::liveness::PeerLiveness;
use crate::message::MessageEnvelope;
use crate::scenario::network::SlowLine;
use crate::scenario::{ClusterSpec, HostBehaviour};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HostRunState {
    Running,
    /// Suspended: connections stay open but unread, and the program's clocks stop.
    Asleep,
    /// Not started, or stopped. Only disk state survives.
    Down,
}

pub(crate) struct SimulatedHost {
    pub(crate) node: NodeId,
    pub(crate) identity: Identity,
    pub(crate) certificate: Signed<Certificate>,
    pub(crate) gate: HostGate,
    pub(crate) behaviour: HostBehaviour,
    pub(crate) state: HostRunState,
    /// Incarnation number. Events scheduled by an earlier incarnation are ignored.
    pub(crate) incarnation: u64,
    pub(crate) clock: HostClock,
    /// Present while running or asleep.
    pub(crate) replica: Option<Replica<SimulatedDisk>>,
    /// Present while `replica` is not.
    pub(crate) disk: Option<SimulatedDisk>,
    /// A copy of the whole disk.
    image: Option<(MemoryLog, HostStore)>,
    pub(crate) store: HostStore,
    /// Connected peers and their session ids.
    pub(crate) links: BTreeMap<HostIndex, u64>,
    pub(crate) liveness: PeerLiveness,
    /// Present while it runs, if the scenario has dialers.
    pub(crate) dialing: Option<HostDialer>,
    /// Banned peers and the end of each ban.
    pub(crate) bans: BTreeMap<HostIndex, Duration>,
    pub(crate) gossip: GossipState,
    /// Requests awaiting the replica's response: the peer and its request id.
    pub(crate) pending_requests: BTreeMap<u64, (HostIndex, u64)>,
    pub(crate) next_request_id: u64,
    /// The replica's unanswered requests: the peer, and the monotonic time of sending.
    pub(crate) open_requests: BTreeMap<u64, (HostIndex, Duration)>,
    /// The replica's most recently requested wake-up.
    pub(crate) wake: Option<Duration>,
    pub(crate) was_starting: bool,
    pub(crate) provider: ProviderScheduler,
    pub(crate) sweeping: bool,
    pub(crate) peers: PeerTable,
    /// When `peers` last got the state of the links.
    pub(crate) observed_at: Duration,
    pub(crate) downloads: BTreeMap<NarIndex, HostDownload>,
    /// NARs fetched in this incarnation. Request numbers encode an index into this list.
    pub(crate) slots: Vec<NarIndex>,
    /// Peers known to be fetching each NAR.
    pub(crate) fetching: BTreeMap<NarIndex, BTreeSet<HostIndex>>,
    /// NARs to fetch as soon as their path is known.
    pub(crate) wants: BTreeSet<NarIndex>,
    /// Paths whose narinfo the host would serve.
    pub(crate) shown: BTreeSet<StorePathHash>,
    pub(crate) line: Option<SlowLine>,
    pub(crate) up: RateLimitedQueue,
    pub(crate) down: RateLimitedQueue,
    pub(crate) traffic: HostTraffic,
    /// Messages that the OS buffered while the host slept.
    pub(crate) inbox: Vec<MessageEnvelope>,
}

/// Persistent state other than the logs.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostStore {
    /// Paths published locally, after a push or a fetch.
    pub(crate) rows: BTreeSet<NarIndex>,
    /// NARs that are complete.
    pub(crate) complete: BTreeSet<NarIndex>,
    /// Pushed locally but not yet known to be in the host's own log.
    pub(crate) unannounced: BTreeSet<NarIndex>,
    /// Chunks stored with wrong contents. Empty on honest nodes.
    pub(crate) wrong: BTreeSet<(NarIndex, u32)>,
}

/// Bytes sent, by kind.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HostTraffic {
    pub(crate) gossip: u64,
    pub(crate) sync: u64,
    /// Frames, chunks included.
    pub(crate) bulk: u64,
    /// The chunk bytes within `bulk`.
    pub(crate) chunks: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HostClock {
    /// Wall-clock offset from true time, in milliseconds.
    pub(crate) skew: i64,
    /// Offset of the replica's clock: the skew at program start.
    started_with: i64,
    /// Time asleep in this incarnation, during which program clocks stop.
    pub(crate) slept: Duration,
}

impl HostClock {
    /// The replica's clock.
    pub(crate) fn millis(&self, now: Duration) -> UnixMillis {
        let awake = now.saturating_sub(self.slept).as_millis() as i64;
        let start = EPOCH as i64 * 1_000 + self.started_with;
        UnixMillis((start + awake).max(0) as u64)
    }

    /// The virtual time at which the replica's clock reads `at`.
    pub(crate) fn virtual_time_at(&self, now: Duration, at: UnixMillis) -> Duration {
        let after = at.0.saturating_sub(self.millis(now).0);
        now + Duration::from_millis(after.min(WAKE_MAX))
    }

    /// Seconds since 1970 by the wall clock.
    pub(crate) fn wall(&self, now: Duration) -> u64 {
        let millis = (EPOCH as i64 * 1_000 + self.skew).saturating_add(now.as_millis() as i64);
        millis.max(0) as u64 / 1_000
    }

    /// The clock used by downloads.
    pub(crate) fn monotonic(&self, now: Duration) -> Duration {
        now.saturating_sub(self.slept)
    }
}

impl SimulatedHost {
    pub(crate) fn new(
        credentials: &ClusterCredentials,
        cluster: &ClusterSpec,
        number: HostIndex,
        behaviour: HostBehaviour,
        log: MemoryLog,
    ) -> SimulatedHost {
        let identity = credentials.identity(number);
        let certificate = credentials.certificate(&identity, behaviour.scopes());
        let bucket_up = if behaviour == HostBehaviour::Bucket {
            cluster.bucket_up
        } else {
            None
        };
        SimulatedHost {
            node: identity.node_id(),
            gate: HostGate::new(&identity, &credentials.genesis, &certificate),
            certificate,
            behaviour,
            state: HostRunState::Down,
            incarnation: 0,
            clock: HostClock::default(),
            replica: None,
            disk: Some(SimulatedDisk::new(identity.node_id(), log)),
            identity,
            image: None,
            store: HostStore::default(),
            links: BTreeMap::new(),
            liveness: PeerLiveness::default(),
            dialing: None,
            bans: BTreeMap::new(),
            gossip: GossipState::default(),
            pending_requests: BTreeMap::new(),
            next_request_id: 0,
            open_requests: BTreeMap::new(),
            wake: None,
            was_starting: true,
            provider: ProviderScheduler::default(),
            sweeping: false,
            peers: PeerTable::default(),
            observed_at: Duration::ZERO,
            downloads: BTreeMap::new(),
            slots: Vec::new(),
            fetching: BTreeMap::new(),
            wants: BTreeSet::new(),
            shown: BTreeSet::new(),
            line: None,
            up: RateLimitedQueue::new(bucket_up.unwrap_or(cluster.up).0),
            down: RateLimitedQueue::new(cluster.down.unwrap_or(cluster.up).0),
            traffic: HostTraffic::default(),
            inbox: Vec::new(),
        }
    }

    pub(crate) fn set_slow_line(&mut self, line: SlowLine) {
        self.line = Some(line);
        self.up = RateLimitedQueue::new(line.rate.0);
        self.down = RateLimitedQueue::new(line.rate.0);
    }

    /// Starts the program on the disk as it is.
    pub(crate) fn boot(&mut self, credentials: &ClusterCredentials, seed: u64) {
        let disk = self.disk.take().expect("only a stopped host is started");
        self.clock = HostClock {
            skew: self.clock.skew,
            started_with: self.clock.skew,
            slept: Duration::ZERO,
        };
        let replica = Replica::new(ReplicaSetup {
            identity: self.identity.clone(),
            genesis: credentials.genesis.clone(),
            certificate: self.certificate.clone(),
            unseal: Arc::new(KeylessUnsealer),
            log: disk,
            log_len_max: LOG_LEN_MAX,
            seed,
        });
        let replica = replica.expect("a simulated log can be read");
        self.gate.take_revocations(replica.directory());
        self.replica = Some(replica);
        self.state = HostRunState::Running;
        self.incarnation += 1;
        self.was_starting = true;
    }

    /// Stops the program, discarding in-memory state.
    pub(crate) fn halt(&mut self) {
        if let Some(replica) = self.replica.take() {
            self.disk = Some(replica.into_log());
        }
        self.state = HostRunState::Down;
        self.links.clear();
        self.dialing = None;
        self.liveness = PeerLiveness::default();
        self.bans.clear();
        self.gossip = GossipState::default();
        self.pending_requests.clear();
        self.open_requests.clear();
        self.wake = None;
        self.provider = ProviderScheduler::default();
        self.sweeping = false;
        self.peers = PeerTable::default();
        let interrupted = std::mem::take(&mut self.downloads).into_keys();
        self.wants.extend(interrupted);
        self.slots.clear();
        self.fetching.clear();
        self.shown.clear();
        self.inbox.clear();
    }

    /// Keeps a copy of the disk.
    pub(crate) fn take_image(&mut self) {
        let disk = self.log().or(self.disk.as_ref());
        self.image = disk.map(|disk| (disk.log.clone(), self.store.clone()));
    }

    /// Puts the copy back. The host must be down.
    pub(crate) fn restore_image(&mut self) {
        if let Some((log, store)) = self.image.clone() {
            self.disk = Some(SimulatedDisk::new(self.node, log));
            self.store = store;
        }
    }

    pub(crate) fn directory(&self) -> Option<&Directory> {
        self.replica.as_ref().map(Replica::directory)
    }

    /// The disk of a host that is not down.
    pub(crate) fn log(&self) -> Option<&SimulatedDisk> {
        self.replica.as_ref().map(Replica::log)
    }

    /// The number of its last segment of `node`, from the disk if it is down.
    pub(crate) fn last_seq(&self, node: NodeId) -> u64 {
        match (&self.replica, &self.disk) {
            (Some(replica), _) => replica.directory().seq(node),
            (None, Some(disk)) => disk.last_seq(node),
            (None, None) => 0,
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state == HostRunState::Running
    }

    pub(crate) fn disk_is_full(&self) -> bool {
        self.log().is_some_and(|disk| disk.full.get())
    }
}

/// Larger than any scenario's log.
const LOG_LEN_MAX: u64 = 512 << 20;
/// Cap on wake-up delays in milliseconds; effectively never.
const WAKE_MAX: u64 = 365 * 24 * 3600 * 1000;
