//! Defines the handles that all components of a member share, and their queries about connected members: which ones are
//! near, and which ones may learn of a private path.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use attic_p2p::copies::{CacheMembers, LocalNodeState};
use attic_p2p::fetch::SourceTier;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::network::NetworkHandle;
use attic_p2p::record::MemberAbilities;
use parking_lot::Mutex;

use crate::bucket::SharedBucket;
use crate::caches::Cache;
use crate::caches::audience::{Audience, PrivateCacheId, UnknownAudienceCause};
use crate::caches::contents::CacheContents;
use crate::cluster::exchange::ChunkExchange;
use crate::cluster::log_writer::LogWriter;
use crate::cluster::membership::members::{MembershipState, now};
use crate::cluster::membership::reader_keys::PrivateCacheKeys;
use crate::cluster::path_queue::PathQueue;
use crate::cluster::tasks::ClusterTasks;
use crate::directory::events::ClusterEvents;
use crate::directory::view::{DirectoryView, PathKey};
use crate::local_node::LocalNode;
use crate::sys::task::blocking;

/// Everything of a membership that exists before its first component. It is cheap to clone, and all clones share their
/// state.
#[derive(Clone)]
pub(crate) struct ClusterContext {
    pub(crate) me: NodeId,
    pub(crate) network: NetworkHandle,
    pub(crate) view: DirectoryView,
    pub(crate) events: ClusterEvents,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) log: Arc<LogWriter>,
    pub(crate) members: Arc<MembershipState>,
    pub(crate) reader_keys: Arc<PrivateCacheKeys>,
    /// The cluster's S3 bucket, if this node has access to it.
    pub(crate) bucket: Option<Arc<SharedBucket>>,
    /// The state of chunk transfers with peers, such as the upload limit, the traffic counters and the bans.
    pub(crate) exchange: ChunkExchange,
    /// The paths whose copies and records must be checked again. Any code may add to it, and the workers take from it.
    pub(crate) queue: Arc<PathQueue>,
    pub(crate) tasks: ClusterTasks,
    pub(crate) is_ci_job: bool,
    /// Set when the node begins to stop. From then on, no call waits for a member that is known to be silent.
    pub(crate) is_stopping: Arc<AtomicBool>,
    /// The members that a peer has last reported as connected to it, but that this node misses, each with that peer.
    pub(crate) sightings: Arc<Mutex<BTreeMap<NodeId, NodeId>>>,
}

impl ClusterContext {
    /// Runs `work` on the blocking pool. Work that writes to the log belongs in `HasLogWriter::blocking` instead.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let context = self.clone();
        blocking(move || work(&context)).await
    }

    /// Unlike `LocalNode::contents`, this has the directory even while the membership starts or ends.
    pub(crate) fn contents<'a>(&'a self, cache: &'a Cache) -> CacheContents<'a> {
        let view = Some(self.view.clone());
        CacheContents::new(&self.local.store, &self.local.removals, view, cache)
    }

    /// Returns how long a lookup may wait for members.
    pub(crate) fn lookup_deadline(&self) -> Duration {
        self.local.config.cluster.deadline
    }

    /// Returns the connected members, in order.
    pub(crate) fn connected(&self) -> Vec<NodeId> {
        let status = self.network.status();
        status.peers.iter().map(|peer| peer.node).collect()
    }

    pub(crate) fn is_connected(&self, node: &NodeId) -> bool {
        self.network.status().peer(node).is_some()
    }

    /// Returns whether another member runs a version before 0.9.0, as far as its log shows. This call blocks.
    pub(crate) fn needs_upgrade(&self, node: NodeId) -> bool {
        if node == self.me {
            return false;
        }
        let is_connected = self.is_connected(&node);
        let directory = self.view.directory();
        match directory.presence(node) {
            Some(presence) => {
                let guards_team_caches = presence
                    .abilities
                    .contains(MemberAbilities::GUARDS_TEAM_CACHES);
                presence.is_outdated() || (directory.has_team_marks() && !guards_team_caches)
            }
            // The first releases wrote no heartbeats. A newcomer has none yet, and those of a forked log are ignored.
            None => !is_connected && !directory.has_forked(node),
        }
    }

    /// Counts the members that this node should always be connected to, but is not. Returns `None` in a cluster that is
    /// small enough for all members to connect to each other.
    pub(crate) fn persistent_peers_offline(&self) -> Option<u64> {
        let persistent = self.network.status().persistent_peers.clone()?;
        let offline = persistent
            .iter()
            .filter(|node| **node != self.me && !self.is_connected(node));
        Some(offline.count() as u64)
    }

    /// Returns `None` unless the member is connected.
    pub(crate) fn tier(&self, node: &NodeId) -> Option<SourceTier> {
        self.network.status().peer(node).map(|peer| peer.tier)
    }

    /// Returns the round-trip time of the latest ping to a member, or zero if there was none.
    pub(crate) fn round_trip(&self, node: &NodeId) -> Duration {
        let status = self.network.status();
        let latest = status.peer(node).and_then(|peer| peer.rtt);
        latest.unwrap_or_default()
    }

    /// Returns a connected peer that was recently connected to `node`, which this node does not reach.
    pub(crate) fn seen_by(&self, node: &NodeId) -> Option<NodeId> {
        let peer = *self.sightings.lock().get(node)?;
        self.is_connected(&peer).then_some(peer)
    }

    /// Returns those of `nodes` that are connected, each with its rank as a source of NARs. The rank is the member's
    /// network distance, made worse if it is on Wi-Fi, or is paused.
    pub(crate) fn source_tiers(&self, nodes: &[NodeId]) -> Vec<(NodeId, SourceTier)> {
        let mut tiers: Vec<_> = nodes
            .iter()
            .filter_map(|node| Some((*node, self.tier(node)?)))
            .collect();
        let directory = self.view.directory();
        for (node, tier) in &mut tiers {
            match directory.presence(*node) {
                Some(presence) if presence.is_paused => *tier = SourceTier::Paused,
                Some(presence) if presence.is_wireless => *tier = SourceTier::Wireless.max(*tier),
                Some(_) | None => {}
            }
        }
        tiers
    }

    pub(crate) fn source_tier(&self, node: &NodeId) -> Option<SourceTier> {
        self.source_tiers(&[*node]).pop().map(|(_, tier)| tier)
    }

    /// Returns the connected members whose rank as a source is `farthest` or better.
    pub(crate) fn sources_within(&self, farthest: SourceTier) -> Vec<NodeId> {
        self.source_tiers(&self.connected())
            .into_iter()
            .filter(|(_, tier)| *tier <= farthest)
            .map(|(node, _)| node)
            .collect()
    }

    /// Returns the members' part in keeping copies of a cache's paths, as this node sees it now.
    pub(crate) fn cache_members(&self, cache: CacheId) -> CacheMembers {
        let peers = &self.network.status().peers;
        let bucket = self.bucket.as_ref();
        let config = &self.local.config.cluster;
        let local_state = LocalNodeState {
            me: self.me,
            connected: self.connected(),
            tiers: peers.iter().map(|peer| (peer.node, peer.tier)).collect(),
            replicas: config.replicas,
            policy: config.copies,
            // A bucket that may have lost data does not count as a copy.
            has_bucket: bucket.is_some_and(|bucket| !bucket.losses.is_suspected()),
            now: now(),
        };
        CacheMembers::new(&self.view.directory(), cache, local_state)
    }

    /// Returns whether a member is excluded from receiving the caches' signing keys.
    pub(crate) fn is_keyless(&self, node: NodeId) -> bool {
        self.members.is_keyless(&self.view.directory(), node)
    }

    pub(crate) fn connected_keepers(&self) -> Vec<NodeId> {
        let mut keepers = self.view.keepers();
        keepers.retain(|node| self.is_connected(node));
        keepers
    }

    /// Returns whether this node may write the cache, but always needs another member to sign for it.
    pub(crate) fn is_keyless_writer(&self, cache: CacheId) -> bool {
        self.view.is_keyless_in_logs(self.me) && self.view.may_write(self.me, cache)
    }

    /// Returns whether a member that may sign for the cache is connected.
    pub(crate) fn has_signer(&self, cache: CacheId) -> bool {
        self.connected()
            .into_iter()
            .any(|node| self.view.may_sign(node, cache))
    }

    /// Returns whether paths were made durable, but neither this node nor a connected keeper has a bucket.
    pub(crate) fn is_bucket_out_of_reach(&self) -> bool {
        let keepers = self.view.other_keepers_with_bucket();
        self.bucket.is_none()
            && !keepers.iter().any(|keeper| self.is_connected(keeper))
            && self.view.directory().has_durable_records()
    }

    /// Returns whether the cluster has no bucket and no other member. The node then evicts as if it were in no cluster.
    pub(crate) fn is_standalone(&self) -> bool {
        self.bucket.is_none() && self.view.is_only_member()
    }

    pub(crate) fn is_keeper(&self) -> bool {
        self.bucket.is_some() && self.view.acts_as_keeper(self.me)
    }

    /// Returns those of `nodes` that may learn of a path in a message about its cache, in their order. Blocks.
    ///
    /// Nix queries public caches for private paths too, so a node must be allowed to read both the cache and the path.
    /// This cannot hide a path that is requested before it is known to be private.
    pub(crate) fn audience(&self, (cache, hash): PathKey, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
        self.view.retain_readers(&mut nodes, cache);
        if nodes.is_empty() {
            return nodes;
        }
        match self.local.privacy.now().audience_of_hash(cache, &hash) {
            Audience::Everybody => {}
            Audience::ReadersOf(caches) => {
                nodes.retain(|node| caches.iter().any(|cache| self.may_read(*node, cache)));
            }
            // The path may be in a private cache whose records this node cannot read yet.
            Audience::Unknown(
                UnknownAudienceCause::MissingReadKey | UnknownAudienceCause::LogsNotRead,
            ) => self.retain_equal_readers(&mut nodes),
            Audience::Unknown(UnknownAudienceCause::StoreUnreadable) => nodes.clear(),
        }
        nodes
    }

    /// Returns whether a member may read a private cache, even a destroyed one. A cache without an id is not shared.
    pub(crate) fn may_read(&self, node: NodeId, cache: &PrivateCacheId) -> bool {
        let directory = self.view.directory();
        let scopes = directory.scopes(node);
        cache.id.is_some() && scopes.is_some_and(|scopes| scopes.may_decrypt(&cache.name))
    }

    /// Keeps the members that may read every private cache that this node may read.
    pub(crate) fn retain_equal_readers(&self, nodes: &mut Vec<NodeId>) {
        let directory = self.view.directory();
        match directory.scopes(self.me) {
            Some(own) => nodes.retain(|node| directory.may_read_private_caches(*node, own)),
            None => nodes.clear(),
        }
    }

    pub(crate) async fn ban_revoked(&self, node: NodeId) {
        self.network.ban(node, REVOKED_BAN, "revoked").await;
    }

    /// Counts the members that are banned for misbehaviour. Revoked nodes are not counted.
    pub(crate) fn banned_count(&self) -> u64 {
        let status = self.network.status();
        let bans = status.bans.iter();
        bans.filter(|ban| !self.view.is_revoked(ban.node)).count() as u64
    }
}

/// How long a revoked node is banned. The ban may end, because the handshake refuses the node anyway.
const REVOKED_BAN: Duration = Duration::from_hours(1);
