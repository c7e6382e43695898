//! Queries the node for which paths of a push come from a private cache, so that they are not published by accident.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use attic_node_core::api::PrivatePathsQuery;
use attic_node_core::auto_push::policy::attributes::PathPrivacy;
use attic_node_core::config::nix_conf::{private_keys, trusted_keys};
use attic_store::{CacheName, PathInfo, StorePathHash};

use crate::client::{Client, ClientError};
use crate::push::encode::split;

/// Returns the `paths` that are private, or that no online member can classify. `is_stored` marks those that a private
/// cache has now. The keys that this machine's Nix trusts show which tenants' caches this machine uses.
pub(crate) async fn find(
    client: &Client,
    cache: &CacheName,
    paths: Vec<PathInfo>,
) -> Result<BTreeMap<StorePathHash, PathPrivacy>, ClientError> {
    let private_keys = private_keys::read();
    let mut found = BTreeMap::new();
    for part in split_for_requests(paths) {
        let query = PrivatePathsQuery {
            cache: cache.clone(),
            paths: part,
            report_unknown: true,
            trusted_keys: Some(trusted_keys(Path::new("/"))),
            private_keys: private_keys.clone(),
        };
        let report = client.private_paths(&query).await?;
        let [private, unknown, stored] =
            [report.private, report.unknown, report.held].map(BTreeSet::from_iter);
        for info in &query.paths {
            let hash = *info.path.hash();
            if private.contains(&hash) {
                let is_stored = stored.contains(&hash);
                found.insert(hash, PathPrivacy::Private { is_stored });
            } else if unknown.contains(&hash) {
                found.insert(hash, PathPrivacy::Unknown);
            }
        }
    }
    Ok(found)
}

/// Splits `paths` into groups that each fit into one request.
fn split_for_requests(mut paths: Vec<PathInfo>) -> Vec<Vec<PathInfo>> {
    for info in &mut paths {
        // The node needs the references only to verify signatures, so an unsigned path is sent without them.
        if info.signatures.is_empty() {
            info.references.clear();
        }
    }
    let json_len = |info: &PathInfo| serde_json::to_vec(info).map_or(0, |json| json.len());
    split(paths, json_len, PART_LEN_MAX)
}

/// The most bytes of JSON for the paths of one request. A node may limit bodies to a MiB.
const PART_LEN_MAX: usize = 512 << 10;
