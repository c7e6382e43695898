//! Ensures that this node has the cluster key exactly while it is an administrator.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::membership::Role;
use attic_p2p::membership::genesis::ClusterKey;
use attic_p2p::membership::rights::{ClusterKeyAction, MemberRights};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::record::Record;

use crate::cluster::context::ClusterContext;
use crate::cluster::files::ClusterFileError;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::network::request::{CheckIsAdmin, FetchClusterKey};
use crate::cluster::replica::change_error::log_failure;
use crate::cluster::ticket_uses::note_ticket_uses;
use crate::directory::events::{ClusterEvent, EventSubscription};
use crate::sys::worker::{UNTIL_WOKEN, Worker};

/// The worker that fetches the key after a promotion, and deletes it after a demotion once another administrator has
/// confirmed that it has the key. It also notes who has used tickets, and withdraws those of revoked nodes, so
/// that none can rejoin.
pub(super) struct ClusterKeyWorker {
    member: Arc<Member>,
    changes: EventSubscription,
}

impl ClusterKeyWorker {
    pub(super) fn new(member: &Arc<Member>) -> Self {
        Self {
            member: Arc::clone(member),
            changes: member.context.events.subscribe(ClusterEvent::PeersChanged),
        }
    }
}

impl Worker for ClusterKeyWorker {
    type Error = ClusterFileError;

    fn name(&self) -> &'static str {
        "follower of rights"
    }

    async fn step(&mut self) -> Result<Duration, ClusterFileError> {
        let member = &self.member;
        let withdrawn = member
            .blocking(|member| {
                log_failure(note_ticket_uses(&member.context));
                member.context.members.withdraw_tickets_of_revoked()
            })
            .await;
        let Some(step) = member.blocking(due_key_action).await else {
            return withdrawn.map(|_| UNTIL_WOKEN);
        };
        match step {
            ClusterKeyAction::Fetch => fetch_cluster_key(member).await?,
            ClusterKeyAction::Claim => member.blocking(claim_admin_rights).await?,
            ClusterKeyAction::Release if has_other_admin_with_key(&member.context).await => {
                member
                    .blocking(|member| member.context.members.release_cluster_key())
                    .await?;
            }
            ClusterKeyAction::Release => {}
        }
        // The step is retried, because the other member may not have seen the change of rights yet.
        withdrawn.map(|_| RETRY_AFTER)
    }

    async fn woken(&mut self) {
        self.changes.next().await;
    }
}

fn due_key_action(member: &Member) -> Option<ClusterKeyAction> {
    let members = &member.context.members;
    let me = member.context.view.me;
    let has_other_admin = member.context.view.admins().iter().any(|node| *node != me);
    let step = ClusterKeyAction::of(
        members.cluster_key().is_some(),
        members.view().rights_of(&me),
        has_other_admin,
    )?;
    if members.own_revocation().is_some() {
        return None;
    }
    Some(step)
}

/// Makes this node an administrator with the key that it has, after founding the cluster or when no administrator is
/// left. It grants itself all caches and the role `Keeper`.
fn claim_admin_rights(member: &Member) -> Result<(), ClusterFileError> {
    let members = &member.context.members;
    let log = &member.context.log;
    if let Some(key) = members.cluster_key() {
        let all = (Role::Keeper, Scopes::all());
        let rights = members.sign_rights(&key, member.context.view.me, all, MemberRights::as_admin);
        log.append(vec![Record::Rights(rights)]).detach();
        members.renew_own_if_due()?;
    }
    Ok(())
}

/// Requests the key from peers until one sends it, and then renews this node's certificate with its new rights.
async fn fetch_cluster_key(member: &Arc<Member>) -> Result<(), ClusterFileError> {
    let context = &member.context;
    // All peers with a record of rights are queried, because a former administrator may be the only one with the key.
    let membership = context.members.view();
    let mut peers = context.connected();
    peers.retain(|node| membership.rights_of(node).is_some());
    for node in peers {
        if let Ok(Some(text)) = context.call(node, FetchClusterKey).await
            && let Ok(key) = text.0.parse::<ClusterKey>()
        {
            let installed =
                member.blocking(|member| member.context.members.install_cluster_key(key));
            if log_failure(installed.await).is_none() {
                continue;
            }
            tracing::info!(from = %node, "this node is an administrator now");
            member
                .blocking(|member| member.context.members.force_own_renewal())
                .await?;
            break;
        }
    }
    Ok(())
}

/// Returns whether another connected administrator confirms that it has the key.
pub(crate) async fn has_other_admin_with_key(context: &ClusterContext) -> bool {
    for node in context.view.admins() {
        if node != context.me && is_admin(context, node).await {
            return true;
        }
    }
    false
}

/// Returns whether a connected member confirms that it is an administrator and has the key.
pub(crate) async fn is_admin(context: &ClusterContext, node: NodeId) -> bool {
    context.call(node, CheckIsAdmin).await == Ok(true)
}

const RETRY_AFTER: Duration = Duration::from_secs(2);
