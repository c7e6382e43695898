//! The cluster's admin API: init, invite, join, leave, list peers, revoke.

use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};

use crate::api::cluster::{
    ClusterInit, ClusterMade, ClusterView, InviteReply, InviteRequest, JoinReply, JoinRequest,
    LeaveReply, LeaveRequest, PeerView, RevokeReply,
};
use crate::api::failure::Failure;
use crate::http::request::{JSON_LEN_MAX, json_body};
use crate::http::state::Server;
use crate::service::peers::views;
use crate::service::{joining, membership, overview, tickets};
use crate::sys::task::blocking;

pub(crate) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/cluster", get(show))
        .route("/cluster/init", post(init))
        .route("/cluster/invites", post(invite))
        .route("/cluster/join", post(join))
        .route("/cluster/leave", post(leave))
        .route("/peers", get(peers))
        .route("/peers/{node}/revoke", post(revoke))
}

async fn init(
    State(server): State<Arc<Server>>,
    request: Request,
) -> Result<(StatusCode, Json<ClusterMade>), Failure> {
    let ClusterInit { name } = json_body(&server, request, JSON_LEN_MAX).await?;
    let reply = membership::init(Arc::clone(&server.services), name);
    Ok((StatusCode::CREATED, Json(reply.await?)))
}

async fn invite(
    State(server): State<Arc<Server>>,
    request: Request,
) -> Result<(StatusCode, Json<InviteReply>), Failure> {
    let request: InviteRequest = json_body(&server, request, JSON_LEN_MAX).await?;
    let reply = tickets::invite(Arc::clone(&server.services), request);
    Ok((StatusCode::CREATED, Json(reply.await?)))
}

async fn join(
    State(server): State<Arc<Server>>,
    request: Request,
) -> Result<Json<JoinReply>, Failure> {
    let JoinRequest { ticket } = json_body(&server, request, JSON_LEN_MAX).await?;
    let reply = joining::join(Arc::clone(&server.services), &ticket);
    Ok(Json(reply.await?))
}

async fn leave(
    State(server): State<Arc<Server>>,
    Json(request): Json<LeaveRequest>,
) -> Result<Json<LeaveReply>, Failure> {
    let reply = membership::leave(Arc::clone(&server.services), request);
    Ok(Json(reply.await?))
}

async fn show(State(server): State<Arc<Server>>) -> Result<Json<ClusterView>, Failure> {
    Ok(Json(overview::cluster(Arc::clone(&server.services)).await?))
}

async fn revoke(
    State(server): State<Arc<Server>>,
    Path(node): Path<String>,
) -> Result<Json<RevokeReply>, Failure> {
    let reply = membership::revoke(Arc::clone(&server.services), &node);
    Ok(Json(reply.await?))
}

/// Lists the other nodes; empty in no cluster.
async fn peers(State(server): State<Arc<Server>>) -> Json<Vec<PeerView>> {
    let Some(mesh) = server.services.mesh.get() else {
        return Json(Vec::new());
    };
    Json(blocking(move || views(&server.services, &mesh)).await)
}
