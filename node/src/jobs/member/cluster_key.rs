//! Makes this node hold the cluster key exactly while it is an administrator.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::membership::Role;
use attic_p2p::membership::genesis::ClusterKey;
use attic_p2p::membership::rights::{KeyStep, MemberRights};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::record::Record;
use tokio::time::timeout;

use crate::cluster::directory::events::ClusterEvent;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::request::{FetchClusterKey, IsAdmin};
use crate::cluster::replica::member_records::MemberRecords;
use crate::cluster::replica::share_error::log_failure;
use crate::cluster::replica::writer::Writes;

pub(crate) async fn follow_rights(records: Arc<MemberRecords>, context: ClusterContext) {
    let mut changes = context.events.subscribe(ClusterEvent::PeersChanged);
    loop {
        log_failure(
            records
                .blocking(|records| records.members.withdraw_tickets_of_revoked())
                .await,
        );
        let step = records.blocking(next_step).await;
        match step {
            Some(KeyStep::Fetch) => fetch(&records, &context).await,
            Some(KeyStep::Claim) => records.blocking(claim).await,
            Some(KeyStep::Release) if has_other_holder(&context).await => {
                log_failure(
                    records
                        .blocking(|records| records.members.release_cluster_key())
                        .await,
                );
            }
            Some(KeyStep::Release) => {}
            None => changes.next().await,
        }
        if step.is_some() {
            // The other side may not have seen the change yet.
            let _ = timeout(RETRY_AFTER, changes.next()).await;
        }
    }
}

fn next_step(records: &MemberRecords) -> Option<KeyStep> {
    let members = &records.members;
    let me = records.view.me;
    let has_other_admin = records.view.admins().iter().any(|node| *node != me);
    let step = KeyStep::of(
        members.cluster_key().is_some(),
        members.view().rights_of(&me),
        has_other_admin,
    )?;
    if members.own_revocation().is_some() {
        return None;
    }
    Some(step)
}

fn claim(records: &MemberRecords) {
    if let Some(key) = records.members.cluster_key() {
        let all = (Role::Keeper, Scopes::all());
        let rights =
            records
                .members
                .sign_rights(&key, records.view.me, all, MemberRights::as_admin);
        records.writer.append(vec![Record::Rights(rights)]).detach();
        log_failure(records.members.renew_own());
    }
}

async fn fetch(records: &Arc<MemberRecords>, context: &ClusterContext) {
    // A former administrator may be the only holder.
    let known = records.members.view();
    for node in context
        .network
        .peer_ids()
        .into_iter()
        .filter(|node| known.rights_of(node).is_some())
    {
        if let Ok(Some(text)) = context.call(node, FetchClusterKey).await
            && let Ok(key) = text.0.parse::<ClusterKey>()
            && log_failure(
                records
                    .blocking(|records| records.members.take_cluster_key(key))
                    .await,
            )
            .is_some()
        {
            log_failure(
                records
                    .blocking(|records| records.members.renew_certificate())
                    .await,
            );
            tracing::info!(from = %node, "this node is an administrator now");
            return;
        }
    }
}

/// Whether another connected administrator confirms that it has the key.
pub(crate) async fn has_other_holder(context: &ClusterContext) -> bool {
    for node in context.view.admins() {
        if node != context.me && is_admin(context, node).await {
            return true;
        }
    }
    false
}

/// Whether a connected member confirms that it is an administrator and has the key.
pub(crate) async fn is_admin(context: &ClusterContext, node: NodeId) -> bool {
    context.call(node, IsAdmin).await == Ok(true)
}

const RETRY_AFTER: Duration = Duration::from_secs(2);
