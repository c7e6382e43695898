//! Admin API types for changing administrators and the rights of members, and for backing a cluster up.

use attic_p2p::membership::backup::ClusterBackup;
use attic_store::CacheName;
use serde::{Deserialize, Serialize};

use super::cluster::{ClusterId, RenamedCache, RestoreFromBucketRequest, Role};
use super::defaults::is_default;
use super::text;

/// Replaces rights of a member. Absent fields stay as they are.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MemberRightsChange {
    pub role: Option<Role>,
    /// Caches that it may read, as name patterns with `*`.
    pub read: Option<Vec<String>>,
    /// Caches that it may write, likewise.
    pub write: Option<Vec<String>>,
    /// Whether it gets no signing keys, so that other members sign its pushes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_key: Option<bool>,
    /// Whether an administrator stops being one, in the same step. Otherwise its rights cannot be changed.
    #[serde(skip_serializing_if = "is_default")]
    pub demote: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberRightsReply {
    pub role: Role,
    pub read: Vec<String>,
    pub write: Vec<String>,
    /// Whether it gets no signing keys.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_key: bool,
    /// Whether the member has not applied the change yet.
    pub pending: bool,
    /// Whether no other member has received the new role and scopes yet.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unheard: bool,
    /// Patterns that match no cache.
    pub unknown_caches: Vec<String>,
    /// Caches that it may no longer sign for. It still knows their signing keys, so these should be replaced.
    pub keys_to_rotate: Vec<String>,
}

/// The result of redeeming a ticket on a node that is a member already, to get the ticket's rights.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TicketRedeemReply {
    /// Whether the ticket's rights have replaced the node's previous ones.
    pub changed: bool,
    /// Why the node's rights still differ from the ticket's, if they do.
    pub ignored_because: Option<String>,
    /// Local caches that an earlier join renamed because of a name clash, if no client has seen that join's result.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub renamed: Vec<RenamedCache>,
    /// The empty local caches that such a join has replaced with the cluster's caches of the same name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dropped: Vec<CacheName>,
}

/// The contents of a backup file. They include the cluster key, so there is no `Debug`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupText {
    pub backup: String,
}

impl BackupText {
    /// Returns the request that rebuilds this cluster from its S3 bucket; `None` if the text is no backup.
    pub fn rebuild_request(&self) -> Option<RestoreFromBucketRequest> {
        let ClusterBackup { key, genesis, .. } = self.backup.parse().ok()?;
        Some(RestoreFromBucketRequest {
            cluster_key: key.to_text(),
            cluster: genesis.map(|genesis| genesis.cluster_id().to_string()),
        })
    }
}

/// The result of restoring a backup, which makes this node an administrator.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoreReply {
    pub name: String,
    /// Local caches that were renamed on joining.
    pub renamed: Vec<RenamedCache>,
    /// Whether the cluster has durable paths, but neither this node nor a connected keeper has a bucket.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lacks_keeper: bool,
}

/// A request to move all caches into a new cluster with new keys, as after a theft of the cluster key.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReplaceClusterRequest {
    /// Go on without the paths that cannot be fetched.
    pub force: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReplaceClusterReply {
    #[serde(with = "text")]
    pub cluster: ClusterId,
    pub name: String,
    pub caches: Vec<CacheName>,
    /// Paths that were carried over.
    pub paths: u64,
    /// Paths that could not be carried over.
    pub lost: u64,
}
