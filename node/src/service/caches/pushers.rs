//! Looks up which member has pushed a path, and which paths a member has pushed. The pushers are in this node's row of
//! the path, and in the members' records. The synchronous functions block on the disk.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::directory::PushResponsibility;
use attic_p2p::ids::NodeId;
use attic_store::pusher::{FirstPushers, PathPushRecord};
use attic_store::{PathInfo, StoreError};

use crate::api::failure::Failure;
use crate::api::pushers::{KnownNode, MemberPushes, PusherView};
use crate::caches::{Cache, SharedCache};
use crate::cluster::context::ClusterContext;
use crate::cluster::network::names::{NodeLabel, agent_string};
use crate::service::Services;
use crate::service::cluster::Cluster;

impl Services {
    /// Returns the first members that pushed the path with this NAR. If the cache names none yet, a peer's reply may.
    pub(crate) fn pushers_of(
        &self,
        cache: &Cache,
        info: &PathInfo,
    ) -> Result<FirstPushers, StoreError> {
        let reported = self.reported_path(cache, info.path.hash());
        let pushers = self.local.contents(cache).pushers(info)?;
        if pushers.is_empty()
            && let Some(reported) = reported
            && reported.info.nar_hash == info.nar_hash
        {
            return Ok(reported.pushers.clone());
        }
        Ok(pushers)
    }

    pub(crate) fn first_pusher(&self, pushers: &FirstPushers) -> Option<PusherView> {
        pushers.first().map(|pusher| self.pusher_view(pusher))
    }

    pub(crate) fn pusher_view(&self, pusher: &PathPushRecord) -> PusherView {
        let node = NodeId::from_bytes(pusher.node);
        let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        PusherView {
            node,
            name: non_empty(&pusher.name).or_else(|| self.name_of(node)),
            ci_job: pusher.is_job,
            subject: non_empty(&pusher.subject),
            at: pusher.at,
            build_seconds: pusher.build_seconds,
        }
    }

    pub(crate) fn name_of(&self, node: NodeId) -> Option<String> {
        if node == self.local.identity().node_id() {
            NodeLabel::from_agent(&agent_string(self.local.config.cluster.name.as_deref())).name
        } else {
            self.cluster.get()?.member.label_of(node).name
        }
    }
}

/// Lists all members, even revoked ones, and every node that a record of the cache names. Reads every record.
pub(crate) fn known_nodes(services: &Services, cache: &Cache) -> Result<Vec<KnownNode>, Failure> {
    let (shared, cluster) = require_shared(services, cache)?;
    let view = &cluster.context.view;
    let mut nodes: BTreeSet<NodeId> = cluster.member.names.nodes().into_iter().collect();
    nodes.extend(view.directory().members().map(|member| member.node));
    let mut known = BTreeSet::new();
    for hash in view.hashes(shared.id) {
        for dot in view.dots(shared.id, &hash) {
            nodes.insert(dot.node);
            let record = view.path_at(dot);
            for pusher in record.iter().flat_map(|record| record.pushers.iter()) {
                let PusherView { node, name, .. } = services.pusher_view(pusher);
                known.insert(KnownNode { node, name });
            }
        }
    }
    for node in nodes {
        let name = services.name_of(node);
        known.insert(KnownNode { node, name });
    }
    Ok(known.into_iter().collect())
}

/// Lists a member's pushes since a time. Only local logs are read, so the member may be offline or revoked.
pub(crate) async fn member_pushes(
    services: &Services,
    cache: Arc<Cache>,
    member: NodeId,
    since: u64,
) -> Result<MemberPushes, Failure> {
    let (shared, cluster) = require_shared(services, &cache)?;
    // The members' latest records are fetched first. If none replies, pushes may be missing.
    let may_be_incomplete = !cluster.catch_up().await;
    let found = cluster
        .context
        .blocking(move |context| pushes_of(context, &shared, member, since));
    Ok(MemberPushes {
        may_be_incomplete,
        ..found.await?
    })
}

fn pushes_of(
    context: &ClusterContext,
    shared: &SharedCache,
    member: NodeId,
    since: u64,
) -> Result<MemberPushes, Failure> {
    let view = &context.view;
    let mut found = MemberPushes {
        has_unread_journal: view.unread_journals().contains(&member)
            && (context.is_keeper() || context.is_bucket_out_of_reach()),
        ..MemberPushes::default()
    };
    for hash in view.hashes(shared.id) {
        let (involvement, at) =
            view.read(|directory, log| directory.involvement(log, (shared.id, hash), member))?;
        // A path that was fetched from a member's Nix store was never pushed. Its time is 0, and it is not skipped.
        if at != 0 && at < since {
            continue;
        }
        let list = match involvement {
            PushResponsibility::None => continue,
            PushResponsibility::Shared => &mut found.also_pushed_by_others,
            PushResponsibility::Unknown => &mut found.unknown_origin,
            PushResponsibility::Unconfirmed => &mut found.attributed_to_others,
            PushResponsibility::Sole => &mut found.pushed,
        };
        let record = view.unverified_path(shared.id, &hash);
        list.extend(record.map(|record| record.info.path));
    }
    Ok(found)
}

fn require_shared(
    services: &Services,
    cache: &Cache,
) -> Result<(SharedCache, Arc<Cluster>), Failure> {
    services.as_shared(cache).ok_or_else(|| {
        let name = &cache.name;
        Failure::bad_request(format!(
            "cache {name} is not shared with a cluster, so no member has pushed to it; --by takes the subject of a token"
        ))
    })
}
