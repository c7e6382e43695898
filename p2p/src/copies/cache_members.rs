//! Lists the members that may keep a cache's paths, and counts their promises.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_store::StorePathHash;

use crate::directory::Directory;
use crate::fetch::SourceTier;
use crate::ids::{CacheId, NodeId};
use crate::membership::time::UnixTime;
use crate::record::{CopyPolicy, MemberPresence, NarTag, VersionTag};

/// A running member writes a heartbeat into its log this often.
pub const PRESENCE_EVERY: Duration = Duration::from_hours(24);
/// Promises lapse this long after a member's last heartbeat, which means an absence of at least a week.
pub const LAPSE_AFTER: Duration = Duration::from_hours(8 * 24);

/// The inputs for [`CacheMembers`] that are not in the directory: this node's settings, connections and clock.
#[derive(Clone, Debug)]
pub struct LocalNodeState {
    pub me: NodeId,
    pub connected: Vec<NodeId>,
    /// How far away those members are on the network. A member without an entry counts as near.
    pub tiers: BTreeMap<NodeId, SourceTier>,
    /// The configured number of copies of each path.
    pub replicas: usize,
    /// The setting `copies`: whether this node keeps all paths, those that others ask it to keep, or only its own.
    pub policy: CopyPolicy,
    /// Whether this node can read the bucket.
    pub has_bucket: bool,
    /// The current time by this node's clock.
    pub now: UnixTime,
}

/// A snapshot of the members that may keep the paths of one cache: its current readers, without CI jobs.
///
/// The node's planner and copy jobs, and the simulator, make one for each batch of paths. It never updates itself.
#[derive(Clone, Debug)]
pub struct CacheMembers {
    pub(super) me: NodeId,
    pub(super) cache: CacheId,
    pub(super) replicas: usize,
    pub(super) may_read: bool,
    pub(super) may_write: bool,
    pub(super) members: BTreeMap<NodeId, CacheMember>,
    servers: Vec<NodeId>,
    connected: Vec<NodeId>,
    tiers: BTreeMap<NodeId, SourceTier>,
    pub(super) now: UnixTime,
    own_policy: CopyPolicy,
    has_bucket: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct CacheMember {
    has_lapsed: bool,
    may_write: bool,
    presence: Option<MemberPresence>,
}

/// The members that have promised one version of a path.
#[derive(Clone, Debug)]
pub struct PromisedCopies {
    pub(super) hash: StorePathHash,
    pub(super) nar: NarTag,
    pub promised_by: Vec<NodeId>,
}

/// How safe a path is without this node, according to the promises of members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemoteCopyStatus {
    /// No other member keeps it.
    OnlyHere,
    /// Another member keeps it, but none of the [servers](CacheMembers::servers) does.
    NotOnServer,
    /// A server keeps it or, where there is none, any other member.
    WithTeam,
}

impl CacheMembers {
    /// Collects the members of a cache. The result is empty if the directory does not know the cache.
    pub fn new(directory: &Directory, cache: CacheId, local_state: LocalNodeState) -> Self {
        let mut cache_members = Self {
            me: local_state.me,
            cache,
            replicas: local_state.replicas,
            may_read: false,
            may_write: false,
            members: BTreeMap::new(),
            servers: Vec::new(),
            connected: local_state.connected,
            tiers: local_state.tiers,
            now: local_state.now,
            own_policy: local_state.policy,
            has_bucket: local_state.has_bucket,
        };
        let Some(config) = directory.cache(cache) else {
            return cache_members;
        };
        let name = &config.genesis.name;
        // This node is looked up even if it is not a current member, so that its own rights are known.
        let own_certificate = directory.member(cache_members.me);
        for certificate in directory.current_members().chain(own_certificate) {
            let node = certificate.node;
            let Some(scopes) = directory.scopes(node) else {
                continue;
            };
            let may_write = scopes.may_write(name);
            let may_read = scopes.may_read(name, config.public);
            if node == cache_members.me {
                cache_members.may_read = may_read;
                cache_members.may_write = may_write;
            }
            let presence = directory.presence(node);
            let is_temporary = presence.is_some_and(|presence| presence.is_temporary);
            if !directory.is_current(node) || is_temporary || !may_read {
                continue;
            }
            // Without a heartbeat, nothing tells whether an absent member will return.
            if presence.is_none() && !cache_members.is_connected(node) {
                continue;
            }
            // `abs_diff` also catches a time far in the future, which comes from a wrong clock.
            let is_silent = presence.is_some_and(|presence| {
                presence.at.0.abs_diff(local_state.now.0) > LAPSE_AFTER.as_secs()
            });
            let member = CacheMember {
                has_lapsed: is_silent && !cache_members.is_connected(node),
                may_write,
                presence,
            };
            cache_members.members.insert(node, member);
        }
        if cache_members.own_policy != CopyPolicy::All {
            let mut servers: Vec<NodeId> = cache_members.members.keys().copied().collect();
            servers.retain(|node| cache_members.policy(*node) == CopyPolicy::All);
            cache_members.servers = servers;
        }
        cache_members
    }

    /// Returns whether `node` is this node, or connected to it.
    pub fn is_connected(&self, node: NodeId) -> bool {
        node == self.me || self.connected.contains(&node)
    }

    /// Returns how many copies a path should have.
    pub fn target_copies(&self) -> usize {
        self.replicas.min(self.members.len()).max(1)
    }

    pub fn is_counted(&self, node: NodeId) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| !member.has_lapsed)
    }

    pub(super) fn policy(&self, node: NodeId) -> CopyPolicy {
        if node == self.me {
            return self.own_policy;
        }
        self.presence(node)
            .map(|presence| presence.policy)
            .unwrap_or_default()
    }

    pub(super) fn tier(&self, node: NodeId) -> SourceTier {
        self.tiers.get(&node).copied().unwrap_or(SourceTier::Lan)
    }

    pub(super) fn is_paused(&self, node: NodeId) -> bool {
        self.presence(node)
            .is_some_and(|presence| presence.is_paused)
    }

    fn presence(&self, node: NodeId) -> Option<MemberPresence> {
        self.members.get(&node)?.presence
    }

    pub(super) fn may_both_write(&self, node: NodeId) -> bool {
        let member = self.members.get(&node);
        self.may_write && member.is_some_and(|member| member.may_write)
    }

    /// Collects the promises for a version that count.
    pub fn copies(
        &self,
        directory: &Directory,
        hash: StorePathHash,
        nar: NarTag,
    ) -> PromisedCopies {
        let promisers = directory.promisers(self.cache, VersionTag::new(&hash, nar));
        PromisedCopies {
            hash,
            nar,
            promised_by: promisers.filter(|node| self.is_counted(*node)).collect(),
        }
    }

    /// Returns whether another member has promised a version of a path.
    pub fn is_kept_by_another(&self, directory: &Directory, hash: StorePathHash) -> bool {
        directory.versions(self.cache, hash).into_iter().any(|nar| {
            let copies = self.copies(directory, hash, nar);
            copies.promised_by.iter().any(|node| *node != self.me)
        })
    }

    /// Returns the *servers*, the members that this node relies on to stay online: those with `copies = "all"`, even if
    /// they are offline now. A node that has this setting itself relies on none.
    pub fn servers(&self) -> &[NodeId] {
        &self.servers
    }

    /// Returns whether a member with `copies = "all"`, which may be this node, has promised a version of a path.
    pub fn is_kept_by_server(&self, directory: &Directory, hash: StorePathHash) -> bool {
        directory.versions(self.cache, hash).into_iter().any(|nar| {
            let mut promisers = directory.promisers(self.cache, VersionTag::new(&hash, nar));
            promisers.any(|node| self.is_counted(node) && self.policy(node) == CopyPolicy::All)
        })
    }

    /// Returns the status to report to users. No decision to copy, hand over or evict depends on it.
    pub fn copy_status(&self, directory: &Directory, hash: StorePathHash) -> RemoteCopyStatus {
        if !self.servers.is_empty() && self.is_kept_by_server(directory, hash) {
            RemoteCopyStatus::WithTeam
        } else if !self.is_kept_by_another(directory, hash) {
            RemoteCopyStatus::OnlyHere
        } else if self.servers.is_empty() {
            RemoteCopyStatus::WithTeam
        } else {
            RemoteCopyStatus::NotOnServer
        }
    }

    /// Returns the other members that accept a copy of the paths pushed to this node, when they are online.
    pub fn copy_recipients(&self) -> impl Iterator<Item = NodeId> {
        // This node's own copy is one of the target, provided that its promises count.
        let needs_others = self.target_copies() > usize::from(self.is_counted(self.me));
        let others = self.members.keys().copied().filter(|node| *node != self.me);
        others.filter(move |node| match self.policy(*node) {
            CopyPolicy::All => true,
            CopyPolicy::Some => needs_others,
            CopyPolicy::Own => false,
        })
    }

    pub fn has_available_recipient(&self) -> bool {
        self.copy_recipients().any(|node| self.is_available(node))
    }

    /// Returns whether a member is connected, and its operator has not paused it to reduce its load.
    pub fn is_available(&self, node: NodeId) -> bool {
        self.is_connected(node) && !self.is_paused(node)
    }

    /// Returns whether a version has fewer copies than it should.
    pub fn needs_copy(&self, copies: &PromisedCopies) -> bool {
        copies.promised_by.len() < self.target_copies()
    }

    /// Returns whether this node must keep its copy: it has promised it, or nobody has and the version is not removed.
    pub fn must_keep(&self, directory: &Directory, copies: &PromisedCopies) -> bool {
        if copies.promised_by.is_empty() {
            let live_versions = directory.versions(self.cache, copies.hash);
            return live_versions.contains(&copies.nar);
        }
        copies.promised_by.contains(&self.me)
    }

    /// Returns whether this node has a version, or can fetch it now from a holder or from the bucket.
    pub fn is_in_reach(&self, directory: &Directory, hash: StorePathHash, nar: NarTag) -> bool {
        let mut holders = directory.holders(nar).into_iter();
        holders.any(|node| self.is_connected(node))
            || (self.has_bucket && self.is_durable(directory, hash, nar))
    }

    pub(super) fn is_durable(
        &self,
        directory: &Directory,
        hash: StorePathHash,
        nar: NarTag,
    ) -> bool {
        let mut dots = directory.dots_of_version(self.cache, hash, nar).into_iter();
        dots.any(|dot| directory.is_durable(dot))
    }
}
