//! Collects each connected member's report on its own health for an administrator, and replies to such requests.
//!
//! Members are queried only when the peers are listed or the metrics are read, so an idle cluster sends nothing for this.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use futures::future::join_all;
use tokio::time::timeout;

use crate::api::cluster::{PeerState, PeerView};
use crate::api::health::HealthReport;
use crate::api::inspect::Severity;
use crate::cluster::context::ClusterContext;
use crate::cluster::network::query::PeerReply;
use crate::cluster::network::request::ReadHealth;
use crate::service::Services;
use crate::service::status::overview;
use crate::service::status::peers::peer_views;
use crate::service::status::probes::ProbeFreshness;
use crate::sys::task::spawn;

/// Sets each peer's `verdict` to its report, if that arrives in time. Does nothing unless this is an administrator.
pub(crate) async fn add_reports(services: &Arc<Services>, peers: &mut [PeerView]) {
    let cluster = services.cluster.get();
    let Some(cluster) = cluster.filter(|cluster| cluster.context.members.is_admin()) else {
        return;
    };
    let mut replies = Vec::new();
    for peer in peers.iter() {
        let node = peer.node;
        if peer.is_self
            || peer.state != PeerState::Connected
            || !services.status.peer_reports.begin_request(node)
        {
            continue;
        }
        let services = Arc::clone(services);
        let context = cluster.context.clone();
        // The request is a task, so that it outlives the timeout, and a late report serves the next listing.
        let request = spawn(async move {
            let report = context.call(node, ReadHealth).await.ok().flatten();
            services.status.peer_reports.end_request(node, report);
        });
        if cluster.context.is_silent(node) {
            continue;
        }
        let round_trip = Duration::from_millis(peer.rtt_ms.unwrap_or(0.0) as u64);
        replies.push(timeout((WAIT_MIN + 2 * round_trip).min(WAIT_MAX), request));
    }
    join_all(replies).await;
    for peer in peers {
        if peer.is_self {
            peer.verdict = Some(own_report(services).await);
        } else if peer.state == PeerState::Connected {
            peer.verdict = services.status.peer_reports.latest_report(&peer.node);
        }
    }
}

/// Counts the other connected members that report an error or a warning. It is 0 unless this is an administrator.
pub(crate) async fn count_members_with_problems(services: &Arc<Services>) -> u64 {
    let cluster = services.cluster.get();
    let Some(cluster) = cluster.filter(|cluster| cluster.context.members.is_admin()) else {
        return 0;
    };
    let reports = &services.status.peer_reports;
    let mut members = services.blocking(|services| peer_views(services)).await;
    let nodes = cluster.connected_members();
    members.retain(|peer| nodes.contains(&peer.node));
    // Anybody can read the metrics, so a member with a recent report is not asked again.
    members.retain(|peer| reports.latest_report(&peer.node).is_none());
    add_reports(services, &mut members).await;
    let unhealthy = nodes
        .iter()
        .filter(|node| reports.has_reported_problems(node));
    unhealthy.count() as u64
}

/// Replies with this node's report. Returns `None` if the requester is not an administrator.
pub(crate) async fn reply_to_admin(
    services: &Arc<Services>,
    context: &ClusterContext,
    from: NodeId,
) -> Option<PeerReply> {
    if !context.view.admins().contains(&from) {
        return None;
    }
    let json = serde_json::to_string(&own_report(services).await).expect("plain data");
    Some(PeerReply::Health(json))
}

async fn own_report(services: &Arc<Services>) -> HealthReport {
    let status = overview::node_status(services, ProbeFreshness::CachedOnly).await;
    // The details may name paths of local caches, which no other member may read.
    let status = overview::redact_for_guest(status);
    let mut problems = status.problems;
    problems.retain(|problem| problem.severity != Severity::Notice);
    problems.truncate(PROBLEMS_MAX);
    HealthReport {
        problems,
        savings: status.savings,
        own_builds: status.own_builds,
    }
}

const PROBLEMS_MAX: usize = 8;
/// The wait is short, because a person is waiting for the list.
const WAIT_MIN: Duration = Duration::from_millis(300);
const WAIT_MAX: Duration = Duration::from_millis(1500);
