//! The admin routes that found (`init`), join and leave a cluster, list and revoke its members, and issue, list and
//! revoke tickets.

use axum::Json;
use axum::extract::{Path, Query, Request};
use axum::http::StatusCode;
use serde::Deserialize;

use crate::api::caveats::WithCaveats;
use crate::api::cluster::{
    ClusterInitReply, ClusterInitRequest, ClusterView, InviteReply, JoinReply, JoinRequest,
    LeaveReply, LeaveRequest, PeerView, RevokeReply,
};
use crate::api::tickets::{Person, RevocationPlan, TicketRevokeReply, TicketView};
use crate::http::request::{ApiResult, AppState, CreatedResult};
use crate::service::members::{joining, membership, revocation, ticket_withdrawals, tickets};
use crate::service::people;
use crate::service::status::about::machine_shell;
use crate::service::status::peers::{own_view, peer_views};
use crate::service::status::{health_reports, overview};
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

pub(super) async fn init_cluster(
    server: AppState,
    request: Request,
) -> CreatedResult<ClusterInitReply> {
    let ClusterInitRequest { name } = server.read_json(request).await?;
    let reply = membership::init(&server.services, name);
    Ok((StatusCode::CREATED, Json(reply.await?)))
}

pub(super) async fn invite(server: AppState, request: Request) -> CreatedResult<InviteReply> {
    let reply = tickets::invite(&server.services, server.read_json(request).await?);
    Ok((StatusCode::CREATED, Json(reply.await?)))
}

pub(super) async fn tickets(server: AppState) -> ApiResult<Vec<TicketView>> {
    let cluster = server.services.require_cluster()?;
    let views = blocking(move || ticket_withdrawals::list(&cluster));
    Ok(Json(views.await?))
}

pub(super) async fn revoke_ticket(
    server: AppState,
    request: Request,
) -> ApiResult<TicketRevokeReply> {
    let which = server.read_json(request).await?;
    let cluster = server.services.require_cluster()?;
    Ok(Json(ticket_withdrawals::withdraw(cluster, &which).await?))
}

pub(super) async fn join(server: AppState, request: Request) -> ApiResult<JoinReply> {
    let request: JoinRequest = server.read_json(request).await?;
    Ok(Json(joining::join(&server.services, &request).await?))
}

pub(super) async fn leave(
    server: AppState,
    Json(request): Json<LeaveRequest>,
) -> ApiResult<LeaveReply> {
    Ok(Json(membership::leave(&server.services, request).await?))
}

pub(super) async fn cluster(server: AppState) -> ApiResult<ClusterView> {
    Ok(Json(overview::cluster_view(&server.services).await?))
}

pub(super) async fn people(server: AppState) -> ApiResult<Vec<Person>> {
    let cluster = server.services.require_cluster()?;
    Ok(Json(people::list(&cluster)))
}

pub(super) async fn revocation_plan(
    server: AppState,
    Path(node): Path<String>,
) -> ApiResult<WithCaveats<RevocationPlan>> {
    let node = revocation::parse_node(&node)?;
    let reply = revocation::plan(&server.services, node).await?;
    let caveats = reply.caveats(&[node], unix_now());
    let shell = machine_shell(&server.local);
    Ok(Json(WithCaveats { reply, caveats }.adapted(&shell)))
}

pub(super) async fn revoke(
    server: AppState,
    Path(node): Path<String>,
) -> ApiResult<WithCaveats<RevokeReply>> {
    let node = revocation::parse_node(&node)?;
    let reply = revocation::revoke(&server.services, node).await?;
    let caches = server.local.caches.snapshot();
    let views: Vec<_> = caches.values().map(|cache| cache.view()).collect();
    let caveats = reply.caveats(node, &views);
    let shell = machine_shell(&server.local);
    Ok(Json(WithCaveats { reply, caveats }.adapted(&shell)))
}

#[derive(Deserialize)]
pub(super) struct PeersQuery {
    /// Whether the list includes this node.
    #[serde(default)]
    all: bool,
    /// Whether each connected member is queried for a report on its health.
    #[serde(default)]
    verdicts: bool,
}

pub(super) async fn peers(server: AppState, query: Query<PeersQuery>) -> Json<Vec<PeerView>> {
    let all = query.all;
    let list = server.services.blocking(move |services| {
        let own = all.then(|| own_view(services)).flatten();
        own.into_iter().chain(peer_views(services)).collect()
    });
    let mut peers: Vec<PeerView> = list.await;
    if query.verdicts {
        health_reports::add_reports(&server.services, &mut peers).await;
    }
    Json(peers)
}
