//! Lists the members that may keep a cache's paths, and counts their *promises*: the log records by which a member
//! commits to keep a *version*, which is a path with one particular NAR.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_store::StorePathHash;

use crate::directory::Directory;
use crate::fetch::Tier;
use crate::ids::{CacheId, NodeId};
use crate::membership::time::UnixTime;
use crate::record::{Abilities, BuildTag, CopyPolicy, NarTag, Presence};

/// A running member writes a heartbeat into its log this often.
pub const PRESENCE_EVERY: Duration = Duration::from_secs(24 * 60 * 60);
/// Promises lapse this long after a member's last heartbeat, which means an absence of at least a week.
pub const LAPSE_AFTER: Duration = Duration::from_secs(8 * 24 * 60 * 60);

/// The inputs for [`CacheMembers`] that are not in the directory: this node's settings, connections and clock.
#[derive(Clone, Debug)]
pub struct Viewpoint {
    /// The id of this node.
    pub me: NodeId,
    /// The members that this node is connected to.
    pub connected: Vec<NodeId>,
    /// How far away those members are. A member without an entry counts as near.
    pub tiers: BTreeMap<NodeId, Tier>,
    /// The configured number of copies of each path.
    pub replicas: usize,
    /// The setting `copies`: whether this node keeps all paths, those that members request, or only its own pushes.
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
    pub(super) members: BTreeMap<NodeId, Member>,
    servers: Vec<NodeId>,
    connected: Vec<NodeId>,
    tiers: BTreeMap<NodeId, Tier>,
    pub(super) now: UnixTime,
    own_policy: CopyPolicy,
    has_bucket: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    has_lapsed: bool,
    may_write: bool,
    presence: Option<Presence>,
}

/// The members that have promised one version of a path.
#[derive(Clone, Debug)]
pub struct Copies {
    pub(super) hash: StorePathHash,
    pub(super) nar: NarTag,
    /// The members whose promise counts.
    pub promised_by: Vec<NodeId>,
}

/// How safe a path is without this node, according to the promises of members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whereabouts {
    /// No other member keeps it.
    OnlyHere,
    /// Another member keeps it, but none of the [servers](CacheMembers::servers) does.
    NotOnServer,
    /// A server keeps it or, where there is none, any other member.
    WithTeam,
}

impl CacheMembers {
    /// Collects the members of a cache. The result is empty if the directory does not know the cache.
    pub fn new(directory: &Directory, cache: CacheId, viewpoint: Viewpoint) -> CacheMembers {
        let mut cache_members = CacheMembers {
            me: viewpoint.me,
            cache,
            replicas: viewpoint.replicas,
            may_read: false,
            may_write: false,
            members: BTreeMap::new(),
            servers: Vec::new(),
            connected: viewpoint.connected,
            tiers: viewpoint.tiers,
            now: viewpoint.now,
            own_policy: viewpoint.policy,
            has_bucket: viewpoint.has_bucket,
        };
        let Some(config) = directory.cache(cache) else {
            return cache_members;
        };
        let name = &config.genesis.name;
        for certificate in directory
            .current_members()
            .chain(directory.member(cache_members.me))
        {
            let node = certificate.node;
            let Some(scopes) = directory.scopes(node) else {
                continue;
            };
            let may_write = scopes.may_write(name);
            let may_read = may_write || scopes.may_read(name);
            if node == cache_members.me {
                cache_members.may_read = may_read;
                cache_members.may_write = may_write;
            }
            let presence = directory.presence(node);
            let is_temporary = presence.is_some_and(|presence| presence.is_temporary);
            if !directory.is_current(node) || is_temporary || !may_read {
                continue;
            }
            // `abs_diff` also catches a time far in the future, which comes from a wrong clock.
            let is_silent = presence.is_some_and(|presence| {
                presence.at.0.abs_diff(viewpoint.now.0) > LAPSE_AFTER.as_secs()
            });
            let member = Member {
                has_lapsed: is_silent && !cache_members.is_connected(node),
                may_write,
                presence,
            };
            cache_members.members.insert(node, member);
        }
        if cache_members.own_policy != CopyPolicy::All {
            let nodes = cache_members.members.keys().copied();
            cache_members.servers = nodes
                .filter(|node| cache_members.policy(*node) == CopyPolicy::All)
                .collect();
        }
        cache_members
    }

    /// Whether `node` is this node, or connected to it.
    pub fn is_connected(&self, node: NodeId) -> bool {
        node == self.me || self.connected.contains(&node)
    }

    /// How many copies a path should have.
    pub fn wanted(&self) -> usize {
        self.replicas.min(self.members.len()).max(1)
    }

    /// Whether the promises of `node` count.
    pub fn counts(&self, node: NodeId) -> bool {
        self.members
            .get(&node)
            .is_some_and(|member| !member.has_lapsed)
    }

    /// Whether `node` is a *legacy* member, which runs an older release that writes no promises into its log.
    pub fn is_older(&self, node: NodeId) -> bool {
        node != self.me
            && self
                .members
                .get(&node)
                .is_some_and(|member| member.presence.is_none())
    }

    /// Whether `node` keeps build logs and realisations with their paths.
    pub fn keeps_attachments(&self, node: NodeId) -> bool {
        self.presence(node)
            .is_some_and(|presence| presence.abilities.contains(Abilities::ATTACHMENTS))
    }

    pub(super) fn policy(&self, node: NodeId) -> CopyPolicy {
        if node == self.me {
            return self.own_policy;
        }
        self.presence(node)
            .map(|presence| presence.policy)
            .unwrap_or_default()
    }

    pub(super) fn tier(&self, node: NodeId) -> Tier {
        self.tiers.get(&node).copied().unwrap_or(Tier::Lan)
    }

    pub(super) fn is_paused(&self, node: NodeId) -> bool {
        self.presence(node)
            .is_some_and(|presence| presence.is_paused)
    }

    fn presence(&self, node: NodeId) -> Option<Presence> {
        self.members.get(&node)?.presence
    }

    /// Whether `node` and this node may both write the cache.
    pub fn both_write(&self, node: NodeId) -> bool {
        self.may_write
            && self
                .members
                .get(&node)
                .is_some_and(|member| member.may_write)
    }

    /// Collects the copies of a version. `legacy` lists the legacy members that have confirmed a copy.
    pub fn copies(
        &self,
        directory: &Directory,
        hash: &StorePathHash,
        nar: NarTag,
        older: &[NodeId],
    ) -> Copies {
        let build = BuildTag::of(hash, nar);
        let older = older.iter().copied().filter(|node| self.is_older(*node));
        let all = directory.promisers(self.cache, build).chain(older);
        let promised_by = all.filter(|node| self.counts(*node)).collect();
        Copies {
            hash: *hash,
            nar,
            promised_by,
        }
    }

    /// Whether another member has promised a version of a path. For a legacy member, announcing the NAR is enough.
    pub fn is_kept_by_another(&self, directory: &Directory, hash: StorePathHash) -> bool {
        directory.builds(self.cache, hash).into_iter().any(|nar| {
            let copies = self.copies(directory, &hash, nar, &[]);
            copies.promised_by.iter().any(|node| *node != self.me)
                || self.older_holders(directory, nar) > 0
        })
    }

    /// The members that this node relies on to stay online: those with `copies = "all"`, even if they are offline now.
    /// A node that has this setting itself relies on none.
    pub fn servers(&self) -> &[NodeId] {
        &self.servers
    }

    /// Whether a member with `copies = "all"`, which may be this node, has promised a version of a path.
    pub fn is_kept_by_server(&self, directory: &Directory, hash: StorePathHash) -> bool {
        directory.builds(self.cache, hash).into_iter().any(|nar| {
            let mut promisers = directory.promisers(self.cache, BuildTag::of(&hash, nar));
            promisers.any(|node| self.counts(node) && self.policy(node) == CopyPolicy::All)
        })
    }

    /// The status to report to users. No decision to copy, hand over or evict depends on it.
    pub fn whereabouts(&self, directory: &Directory, hash: StorePathHash) -> Whereabouts {
        if !self.servers.is_empty() && self.is_kept_by_server(directory, hash) {
            Whereabouts::WithTeam
        } else if !self.is_kept_by_another(directory, hash) {
            Whereabouts::OnlyHere
        } else if self.servers.is_empty() {
            Whereabouts::WithTeam
        } else {
            Whereabouts::NotOnServer
        }
    }

    /// The other members that accept a copy of the paths pushed to this node, when they are online.
    pub fn takers(&self) -> impl Iterator<Item = NodeId> {
        let asks = self.wanted() > usize::from(self.counts(self.me));
        let others = self.members.keys().copied().filter(|node| *node != self.me);
        others.filter(move |node| match self.policy(*node) {
            CopyPolicy::All => true,
            CopyPolicy::Some => asks,
            CopyPolicy::Own => false,
        })
    }

    /// Whether one of the [`copy_recipients`](Self::copy_recipients) would accept a copy now.
    pub fn has_taker_on(&self) -> bool {
        self.takers().any(|node| self.is_on(node))
    }

    /// Whether a member is connected and not paused.
    pub fn is_on(&self, node: NodeId) -> bool {
        self.is_connected(node) && !self.is_paused(node)
    }

    /// Whether a version has fewer copies than it should.
    pub fn lacks(&self, copies: &Copies) -> bool {
        copies.promised_by.len() < self.wanted()
    }

    /// Whether this node has to keep its copy: it has promised the version, or the version is live and no member has.
    pub fn must_keep(&self, directory: &Directory, copies: &Copies) -> bool {
        copies.promised_by.contains(&self.me)
            || (copies.promised_by.is_empty()
                && directory
                    .builds(self.cache, copies.hash)
                    .contains(&copies.nar))
    }

    /// Whether this node has a version, or can fetch it now.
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
        let mut dots = directory.dots_of_build(self.cache, hash, nar).into_iter();
        dots.any(|dot| directory.is_durable(dot))
    }

    /// The number of legacy members that have announced a NAR.
    pub fn older_holders(&self, directory: &Directory, nar: NarTag) -> usize {
        let holders = directory.holders(nar).into_iter();
        holders.filter(|node| self.is_older(*node)).count()
    }
}
