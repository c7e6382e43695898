//! Admin API types for the node's cluster and its members.
//!
//! Names that an [`ErrorBody`](super::ErrorBody) carries here, besides the general ones:
//!
//! | status | name | means |
//! |---|---|---|
//! | 400 | `BadTicket` | no ticket, a damaged one, or one of a newer version |
//! | 403 | `NotIssuer` | this node is no administrator |
//! | 403 | `NotAdmitted` | a member replied and refused; the message has the reason |
//! | 403 | `Revoked` | a member replied and refused: this node is out of the cluster for good |
//! | 404 | `NoCluster` | this node is in no cluster |
//! | 404 | `NoSuchPeer` | no member of the cluster has this id |
//! | 409 | `InCluster` | this node is in a cluster already |
//! | 409 | `HoldsClusterKey` | to leave might delete the last copy of the cluster key |
//! | 409 | `WouldLosePaths` | to leave would take paths away that no connected member keeps |
//! | 410 | `TicketExpired` | the ticket has expired |
//! | 410 | `TicketUsedUp` | the ticket admitted as many nodes as it may |
//! | 504 | `NobodyReached` | no member replied; the message lists the addresses tried |
//!
//! These routes never report which member stores a path; paths are listed per cache. Timestamps are Unix seconds.

use std::fmt::{Debug, Formatter, Result as FmtResult};

use attic_p2p::membership::ticket::Ticket;
use attic_p2p::network::{is_public, web_url};
use attic_store::{CacheName, StorePath};
use serde::{Deserialize, Serialize};

use crate::api::defaults::is_default;
use crate::api::health::HealthReport;
use crate::api::text;

/// Ids in this API are text: a node is its libp2p peer id, a cluster 32 hexadecimal digits.
pub use attic_p2p::ids::{ClusterId, NodeId};
pub use attic_p2p::membership::Role;
pub use attic_p2p::membership::time::UnixTime;
pub use attic_p2p::network::ConnectionDirection;
pub use attic_p2p::record::CopyPolicy;

/// An empty object, for when the request line and status carry all the information.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EmptyBody {}

/// Creates a cluster with this node as its only member. Public caches become shared, while private ones stay local.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterInitRequest {
    /// Display name: 1 to 64 of `[0-9A-Za-z ._-]`. Defaults to the host name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInitReply {
    #[serde(with = "text")]
    pub cluster: ClusterId,
    pub name: String,
}

/// Requests a ticket, first creating a cluster if the node has none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InviteRequest {
    /// The role that a node gets by joining with the ticket.
    pub role: Role,
    /// Caches it may read, as name patterns with `*`, or `-public` for the public ones; at most [`PATTERNS_MAX`].
    pub read: Vec<String>,
    /// Caches it may write, likewise.
    pub write: Vec<String>,
    /// Whether it gets no signing keys, so that other members sign its pushes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_key: bool,
    /// Lifetime from now; at least 1.
    pub expires_seconds: u64,
    /// How many nodes the ticket admits, at least 1. An explicit `null` means unlimited, and lets
    /// any member admit them, not only an administrator.
    #[serde(deserialize_with = "Option::deserialize")]
    pub uses: Option<u32>,
    /// The person whose machines it admits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub person: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteReply {
    /// The ticket, one word. Anyone holding it can join, so `Debug` omits it.
    pub ticket: String,
}

impl Debug for InviteReply {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.debug_struct("InviteReply").finish_non_exhaustive()
    }
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// The ticket's text. `Debug` does not show it.
    pub ticket: String,
    /// Whether the node leaves again soon, like that of a CI job. It then promises to keep nothing.
    #[serde(default, skip_serializing_if = "is_default")]
    pub temporary: bool,
    /// If set, the join waits only for the keys of this cache and of those in `pull`, as the node will use no others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<CacheName>,
    /// Further caches that it will read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pull: Vec<CacheName>,
}

impl Debug for JoinRequest {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.debug_struct("JoinRequest").finish_non_exhaustive()
    }
}

/// Returns the cluster that a ticket is for, even if the ticket is expired or used up, or the cluster is gone.
pub fn ticket_cluster(text: &str) -> Result<ClusterId, String> {
    let ticket = text.trim().parse::<Ticket>();
    let cluster = ticket.map(|ticket| ticket.genesis().cluster_id());
    cluster.map_err(|error| error.to_string())
}

/// The addresses in a ticket that are outside private networks, a web address as its URL. Empty for a text that is no
/// ticket.
pub fn ticket_public_addresses(text: &str) -> Vec<String> {
    let ticket = text.trim().parse::<Ticket>();
    ticket
        .iter()
        .flat_map(Ticket::addresses)
        .filter_map(|address| address.multiaddr().parse().ok())
        .filter(is_public)
        .map(|address| web_url(&address).map_or_else(|| address.to_string(), String::from))
        .collect()
}

/// Whether a ticket lets its holder write `cache`. False for a text that is no ticket.
pub fn ticket_may_write(text: &str, cache: &CacheName) -> bool {
    let ticket = text.trim().parse::<Ticket>();
    ticket.is_ok_and(|ticket| ticket.terms().scopes.may_write(cache))
}

/// Whether a ticket was made with `--no-key`, so that a node which joins with it gets no signing keys.
pub fn is_ticket_keyless(text: &str) -> bool {
    let ticket = text.trim().parse::<Ticket>();
    ticket.is_ok_and(|ticket| ticket.terms().scopes.is_keyless())
}

/// The patterns of the caches that a ticket may write; none if it is malformed.
pub fn ticket_write_patterns(text: &str) -> Vec<String> {
    let Ok(ticket) = text.trim().parse::<Ticket>() else {
        return Vec::new();
    };
    let scopes = ticket.terms().scopes;
    scopes.write().iter().map(ToString::to_string).collect()
}

/// Result of joining. Peers connect afterwards; [`PeerView`]s show them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinReply {
    #[serde(with = "text")]
    pub cluster: ClusterId,
    pub name: String,
    #[serde(with = "text")]
    pub admitted_by: NodeId,
    /// Its caches that this node may read, ordered by name.
    pub caches: Vec<JoinedCache>,
    /// Non-empty local caches that were renamed because a cluster cache has their name. Also lists cluster caches
    /// that got their own name back, which a local cache had taken before this node left.
    pub renamed: Vec<RenamedCache>,
    /// Empty local caches that a cluster cache replaced.
    pub dropped: Vec<CacheName>,
    /// Whether the node has a new id because it has left the cluster under its old one, or that was revoked.
    #[serde(default, skip_serializing_if = "is_default")]
    pub new_identity: bool,
    /// Whether the first sync has stalled. The node keeps trying, and has none of the cluster's caches until it ends.
    #[serde(default, skip_serializing_if = "is_default")]
    pub incomplete: bool,
}

/// The message that explains [`JoinReply::incomplete`] to a user.
pub const JOIN_INCOMPLETE: &str = "this node was admitted, but no member sends the rest of the cluster's logs, so it lacks \
    the cluster's caches: check the network, and run this command again";

/// A cache of the cluster, and the settings that Nix needs to use it from here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinedCache {
    /// Its name on this node.
    pub name: CacheName,
    /// The original name, if that name is taken on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founded_as: Option<CacheName>,
    /// Key that its paths are signed with, `name:base64`.
    pub public_key: String,
    /// Previous keys that are still valid, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub old_public_keys: Vec<String>,
    /// The cache's URL on this node.
    pub substituter: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenamedCache {
    pub from: CacheName,
    pub to: CacheName,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LeaveRequest {
    pub delete_cluster_key: bool,
    /// Leave even if no member takes over some paths.
    #[serde(skip_serializing_if = "is_default")]
    pub force: bool,
    /// Hand the paths over, and fail as leaving would if some remain, but stay in the cluster.
    #[serde(skip_serializing_if = "is_default")]
    pub hand_over_only: bool,
}

/// Result of leaving. Paths stay, and shared caches become local; caches created by another node
/// lose their signing key. They become shared again if this node rejoins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaveReply {
    /// Paths that only this node kept, and that another member has now promised to keep.
    pub handed_off: u64,
    /// Paths that no connected member has promised to keep: they are here, and the cluster may have lost them.
    #[serde(default)]
    pub only_here: u64,
    /// Realisations that no member has taken over. Nix cannot find their paths any more.
    #[serde(default, skip_serializing_if = "is_default")]
    pub realisations_only_here: u64,
    /// Build logs that no member has taken over.
    #[serde(default, skip_serializing_if = "is_default")]
    pub logs_only_here: u64,
    /// If `only_here` is not 0: the names of the connected members with `mesh.copies = "own"`, which take no copies.
    #[serde(default, skip_serializing_if = "is_default")]
    pub take_no_copies: Vec<String>,
    /// Whether there are other members, and none of them was reached to learn of the departure.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unheard: bool,
}

/// The cluster, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterView {
    #[serde(with = "text")]
    pub cluster: ClusterId,
    pub name: String,
    /// This node.
    #[serde(with = "text")]
    pub node: NodeId,
    pub role: Role,
    /// When this node's certificate expires. It is renewed well ahead if an administrator is reachable.
    pub certificate_expires: u64,
    /// Set if this node has received notice of its revocation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<RevocationEvidence>,
    /// Whether this node's records are ignored because two versions of its log exist. That happens if its data
    /// directory was copied, or restored while no peer could report the log's end. Also set while a clone of it runs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forked: bool,
    /// Whether the membership outlasts the certificate's expiry, because the cluster key itself has signed it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lasting: bool,
    /// Whether this node is an administrator.
    pub issuer: bool,
    pub keeper: bool,
    /// Known members, including this node. Members that left and CI jobs do not count.
    pub members: u64,
    /// Members connected now, this one not included.
    pub connected: u64,
    /// Multiaddrs at which other nodes reach this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// The default port for members, if another process had it and this node has chosen a different one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_port: Option<u16>,
    /// Caches that this node may read, ordered by name.
    pub caches: Vec<ClusterCache>,
    /// Paths in these caches, across all nodes.
    pub paths: u64,
    /// The size of the members' logs, from which this view is computed.
    pub log: ReplicatedLogSize,
    /// The shared bucket, if configured on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<super::bucket::BucketView>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterCache {
    /// Its name on this node.
    pub name: CacheName,
    /// The original name, if that name is taken on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founded_as: Option<CacheName>,
    /// Keys that its paths are signed with, the current one first.
    pub public_keys: Vec<String>,
    /// Whether reading it from this node needs no token.
    pub public: bool,
    pub writable: bool,
    /// Whether this node gets no signing key, so that other members sign its pushes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_key: bool,
    /// Members that may read it, this node included.
    #[serde(default)]
    pub readers: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicatedLogSize {
    /// Segments, over all members.
    pub segments: u64,
    /// Their bytes on disk.
    pub bytes: u64,
}

/// Cluster summary for `status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    pub name: String,
    /// Known members, including this node. Members that left and CI jobs do not count.
    pub members: u64,
    /// Members connected now, this one not included.
    pub connected: u64,
    /// Nodes currently banned for misbehaviour.
    pub banned: u64,
    /// Shared caches renamed on this node because their name was taken.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub renamed: Vec<RenamedCache>,
    /// When this node's certificate expires.
    pub certificate_expires: u64,
    /// Set if this node has received notice of its revocation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<RevocationEvidence>,
    /// See [`ClusterView::forked`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub forked: bool,
    /// Paths pushed here that have too many references to be announced. Only this node serves them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub untold_paths: u64,
    /// About how many paths of a newly shared or signed cache are still to be announced.
    #[serde(default, skip_serializing_if = "is_default")]
    pub paths_to_announce: u64,
    /// Paths stored here that fewer than `mesh.replicas` members have promised to keep.
    #[serde(default, skip_serializing_if = "is_default")]
    pub paths_lacking_copies: u64,
    /// The paths that no second member keeps or is fetching, and no bucket or upstream has.
    #[serde(default, skip_serializing_if = "is_default")]
    pub paths_with_one_copy: u64,
    /// Whether each single-copy path that is not being copied is on a member with `mesh.copies = "all"`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub one_copy_is_on_server: bool,
    /// Why copying is stuck for some paths, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies_lack_because: Option<CopyShortageCause>,
    /// For how many seconds `paths_lacking_copies` has not fallen.
    #[serde(default, skip_serializing_if = "is_default")]
    pub copies_stalled_seconds: u64,
    /// Paths that this member does not keep, although `mesh.copies` is "all".
    #[serde(default, skip_serializing_if = "is_default")]
    pub paths_not_kept: u64,
    /// The pushed paths among `paths_not_kept` for which this member has no space.
    #[serde(default, skip_serializing_if = "is_default")]
    pub paths_without_room: u64,
    /// Paths that this member keeps, whose record the cluster has lost, and that it has no right to announce again.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unrecorded_paths: u64,
    /// On an administrator: the paths of the cluster that have no copy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub without_copy: LostPaths,
    /// Whether this member is nearly full and cannot hand paths over, because the members with space may only read.
    #[serde(default, skip_serializing_if = "is_default")]
    pub handover_lacks_writer: bool,
    /// See [`ClusterView::lasting`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub lasting: bool,
    /// The number of administrators that have taken up their rights.
    #[serde(default)]
    pub admins: u64,
    /// Whether an administrator has written a backup.
    #[serde(default)]
    pub has_backup: bool,
    /// Whether this node or a keeper has a bucket.
    #[serde(default)]
    pub has_bucket: bool,
    /// Whether the cluster has durable paths, but no keeper with a bucket.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lacks_keeper: bool,
    /// The number of keepers that have left, been revoked or lost that role.
    #[serde(default, skip_serializing_if = "is_default")]
    pub former_keepers: u64,
    /// Members that will be shut out unless an administrator renews their certificates.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lapsing: Vec<String>,
}

/// Why paths do not get their copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyShortageCause {
    /// No other member that could take them is connected.
    NoMember,
    /// The other members are at their size caps, or their disks are nearly full.
    NoRoom,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationEvidence {
    /// Time of the revocation signed by the cluster key, if this node has it. Without this proof,
    /// peers' claims may be false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proven_at: Option<u64>,
    /// Dialled members that refused this node as revoked, ordered by id.
    pub said_by: Vec<RevocationReporter>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationReporter {
    #[serde(with = "text")]
    pub node: NodeId,
    /// The member's self-reported name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokeReply {
    /// Tickets the node joined with that had uses left and are now withdrawn.
    pub tickets_withdrawn: u64,
    /// Caches that it could write, and so can still sign for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys_to_rotate: Vec<CacheName>,
    /// Ids of the open tickets with which it could join again under another id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub open_tickets: Vec<String>,
    /// Whether it holds the cluster key.
    #[serde(default, skip_serializing_if = "is_default")]
    pub was_admin: bool,
    /// Caches that it created, and whose keys no other node can replace.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub caches: Vec<CacheName>,
    /// Whether there are other members, and none of them has received the revocation yet.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unheard: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub without_copy: LostPaths,
    /// See [`ClusterStatus::lacks_keeper`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub lacks_keeper: bool,
}

/// The paths that no member has, whether online or not, and that neither the bucket nor an upstream has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostPaths {
    pub count: u64,
    /// Up to 1,000 of them.
    pub paths: Vec<LostPath>,
    /// The number of further paths of which no copy is known, but for which the node has yet to look everywhere.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unchecked: u64,
}

/// A path that a cache lists, and cannot serve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostPath {
    pub cache: CacheName,
    pub path: StorePath,
}

/// Another member, an admitted node that has not announced itself yet, or a member that left.
/// Revoked nodes are not listed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PeerView {
    #[serde(with = "text")]
    pub node: NodeId,
    /// The peer's self-reported name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Whose machine it is, by the tickets that it has used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub people: Vec<String>,
    /// The peer's self-reported version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Multiaddr of the connection, or the last one it was reached at; absent when it never was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The side that opened the connection; absent if not connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub direction: Option<ConnectionDirection>,
    /// How this node reaches the peer; absent if the peer is offline as far as this node knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<PeerRoute>,
    /// The public URL, of the peer or of this node, through which a connection without a relay runs; absent for TCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The id of the peer's relay, or of a member that is connected to the peer while this node cannot reach it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// The name of that member, or else its id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via_name: Option<String>,
    /// Whether its version is too old for this cluster, so that it is refused.
    #[serde(default, skip_serializing_if = "is_default")]
    pub needs_upgrade: bool,
    pub role: Role,
    /// Caches that it may read, as name patterns.
    #[serde(default)]
    pub read: Vec<String>,
    #[serde(default)]
    pub write: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_key: bool,
    #[serde(default)]
    pub admin: bool,
    /// Whether the peer was granted wider rights and has not applied them yet.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pending: bool,
    /// Whether it is this node, which only `peers?all=true` lists.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_self: bool,
    /// When it was last connected, to within ten minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_seen: Option<u64>,
    /// When its state began.
    pub since: u64,
    /// Round trip in milliseconds; absent until measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<f64>,
    /// Bytes of NARs sent to it since this node's start.
    pub sent_bytes: u64,
    /// Bytes of NARs received from it since this node's start.
    pub received_bytes: u64,
    /// Log segments of any member that the peer is known to have and this node lacks; absent before
    /// the first comparison.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind: Option<u64>,
    /// Segments the peer lacked at the last comparison; absent before the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lacks: Option<u64>,
    /// Number of bans, decreasing by one per hour.
    #[serde(default)]
    pub strikes: u32,
    /// Whether the peer wrote two logs with one key, so its records are ignored.
    #[serde(default, skip_serializing_if = "is_default")]
    pub quarantined: bool,
    /// Whether the peer's log exceeds this node's `mesh.log-max`. The excess is ignored.
    #[serde(default, skip_serializing_if = "is_default")]
    pub log_too_long: bool,
    /// Whether the peer is the node of a CI job, which keeps no paths and may vanish without notice.
    #[serde(default, skip_serializing_if = "is_default")]
    pub temporary: bool,
    /// Whether it now lets this node fetch paths straight from its Nix store.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shares_store: bool,
    /// Whether its `mesh.copies` is "all", so that it keeps a copy of every path.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keeps_all: bool,
    /// Whether its operator has run `share pause`, to reduce the load on that machine.
    #[serde(default, skip_serializing_if = "is_default")]
    pub paused: bool,
    /// Whether the peer is disconnected only because it is not needed: its state is [`PeerState::not_dialed`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub not_dialed: bool,
    #[serde(flatten)]
    pub state: PeerState,
    /// When the peer's certificate expires.
    pub certificate_expires: u64,
    /// The peer's own health report, if it has replied. Only with `peers?verdicts=true` on an administrator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verdict: Option<HealthReport>,
}

impl PeerView {
    pub fn route_text(&self) -> Option<String> {
        if let Some((scheme, _)) = self.url.as_ref().and_then(|url| url.split_once(':')) {
            return Some(format!("over {scheme}"));
        }
        let via = self.via_name.as_deref().unwrap_or("a member");
        Some(match self.route? {
            PeerRoute::Direct => "direct".to_owned(),
            PeerRoute::Relayed => format!("through {via}"),
            PeerRoute::OutOfReach => format!("out of reach, seen by {via}"),
        })
    }
}

/// How this node reaches another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerRoute {
    /// Without a relay.
    Direct,
    /// Through another member.
    Relayed,
    /// This node has no route, although another member is connected to it.
    OutOfReach,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum PeerState {
    Connected,
    Away {
        /// The error of the last connection attempt, if it failed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
    },
    /// Left the cluster. Listed until its certificate expires.
    Left {
        /// The self-reported time of leaving.
        left_at: u64,
    },
    /// Temporarily banned for misbehaviour.
    Banned {
        banned_until: u64,
        reason: String,
    },
}

impl PeerState {
    /// The state of a member of a large cluster that may be online, but is dialed only when it is needed.
    pub fn not_dialed() -> Self {
        Self::Away {
            reason: Some("dialed only when needed".to_owned()),
        }
    }

    /// The state in one word, as in JSON.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Away { .. } => "away",
            Self::Left { .. } => "left",
            Self::Banned { .. } => "banned",
        }
    }
}

/// Most patterns in one list of an [`InviteRequest`].
pub const PATTERNS_MAX: usize = 16;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreFromBucketRequest {
    /// The cluster's key, in its text form.
    pub cluster_key: String,
    /// The cluster to restore, if the key has founded several.
    #[serde(default)]
    pub cluster: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreFromBucketReply {
    #[serde(with = "text")]
    pub cluster: ClusterId,
    pub name: String,
    /// Logs of members that were found.
    pub logs: u64,
    /// The number of damaged log segments, plus that of damaged bucket objects in which keepers had saved segments.
    pub refused: u64,
    /// Log segments that follow a gap; their records are lost.
    #[serde(default)]
    pub left_out: u64,
    /// Private caches whose key is not in the bucket.
    #[serde(default)]
    pub unopened: u64,
    #[serde(default)]
    pub renamed: Vec<RenamedCache>,
    /// Empty local caches that were replaced.
    #[serde(default)]
    pub dropped: Vec<CacheName>,
    /// The cluster's caches, ordered by name.
    pub caches: Vec<RebuiltCache>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuiltCache {
    /// Its name on this node.
    pub name: CacheName,
    /// The key that its paths are signed with.
    pub public_key: String,
    pub substituter: String,
    /// Paths whose NARs are in the bucket.
    pub paths: u64,
    /// Paths whose NARs are not in the bucket: they were never uploaded, or the bucket has lost data.
    pub lost: u64,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json, to_value};

    use super::*;

    const NODE: &str = "12D3KooWEyoppNCUx8Yx66oV9fJnriXwCcXwDDUA2kj6vnc6iDEp";

    fn peer(state: Value) -> Value {
        let mut peer = json!({
            "node": NODE, "role": "member", "since": 5, "sent_bytes": 1, "received_bytes": 2,
            "strikes": 3, "certificate_expires": 9, "read": ["*"], "write": [], "admin": false,
        });
        peer.as_object_mut()
            .unwrap()
            .append(&mut state.as_object().unwrap().clone());
        peer
    }

    #[test]
    fn a_peer_is_one_flat_object() {
        let away = PeerState::Away { reason: None };
        let banned = PeerState::Banned {
            banned_until: 7,
            reason: "wrong bytes".to_owned(),
        };
        let rows = [
            (
                json!({
                    "state": "connected", "name": "b", "address": "/ip4/10.0.0.2/tcp/7746",
                    "direction": "inbound", "rtt_ms": 0.25, "version": "1.0.0", "behind": 3,
                    "lacks": 0,
                }),
                PeerState::Connected,
            ),
            (json!({ "state": "away" }), away),
            (
                json!({ "state": "left", "left_at": 4 }),
                PeerState::Left { left_at: 4 },
            ),
            (
                json!({ "state": "banned", "banned_until": 7, "reason": "wrong bytes" }),
                banned,
            ),
        ];
        for (fields, state) in rows {
            assert_eq!(fields["state"], state.as_str());
            let text = peer(fields);
            let view: PeerView = from_value(text.clone()).unwrap();
            assert_eq!(view.state, state);
            assert_eq!(to_value(view).unwrap(), text);
        }
        let nameless = json!({ "state": "banned", "reason": "no time" });
        assert!(from_value::<PeerView>(peer(nameless)).is_err());
    }

    #[test]
    fn ids_are_text_and_must_be_ids() {
        let made = json!({ "cluster": "0f".repeat(16), "name": "office" });
        let parsed: ClusterInitReply = from_value(made.clone()).unwrap();
        assert_eq!(to_value(parsed).unwrap(), made);
        for bad in [json!("0f"), json!([1, 2]), json!(null)] {
            let made = json!({ "cluster": bad, "name": "office" });
            assert!(from_value::<ClusterInitReply>(made).is_err());
        }
    }

    /// Omitting a field must never yield an unlimited ticket.
    #[test]
    fn unlimited_uses_must_be_asked_for() {
        let mut request = json!({
            "role": "keeper", "read": ["*"], "write": [], "expires_seconds": 60, "uses": null,
        });
        let uses =
            |json: &Value| from_value::<InviteRequest>(json.clone()).map(|invite| invite.uses);
        assert_eq!(uses(&request).unwrap(), None);
        request["uses"] = json!(3);
        assert_eq!(uses(&request).unwrap(), Some(3));
        request.as_object_mut().unwrap().remove("uses");
        assert!(uses(&request).is_err());
    }

    #[test]
    fn tickets_stay_out_of_debug_output() {
        let ticket = "attic1secret".to_owned();
        let request = JoinRequest {
            temporary: false,
            cache: None,
            pull: Vec::new(),
            ticket: ticket.clone(),
        };
        let reply = InviteReply { ticket };
        assert!(!format!("{request:?} {reply:?}").contains("secret"));
    }
}
