//! The admin routes that manage members' rights and the cluster key: adding and removing administrators, backup,
//! restore, and *refounding* (moving to a new cluster with a new key). [`crate::api::admins`] has their types.

use std::sync::Arc;

use axum::extract::{Path, Request};
use axum::routing::{get, patch, post, put};
use axum::{Json, Router};

use crate::api::EmptyBody;
use crate::api::admins::{BackupText, RedeemReply, RefoundReply, RestoreReply, RightsReply};
use crate::api::cluster::JoinRequest;
use crate::http::request::{Reply, Shared};
use crate::http::state::Server;
use crate::service::members::{admins, backup, refound, tickets};
use crate::sys::task::{joined, spawn};

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/peers/{node}/admin", put(add).delete(remove))
        .route("/peers/{node}/rights", patch(set_rights))
        .route("/cluster/redeem", post(redeem))
        .route("/cluster/backup", get(show_backup).post(note_backup))
        .route("/cluster/restore", post(restore))
        .route("/cluster/refound", post(refound))
}

async fn add(server: Shared, Path(node): Path<String>) -> Reply<RightsReply> {
    Ok(Json(
        admins::add(&server.services.require_cluster()?, &node).await?,
    ))
}

async fn remove(server: Shared, Path(node): Path<String>) -> Reply<RightsReply> {
    Ok(Json(
        admins::remove(&server.services.require_cluster()?, &node).await?,
    ))
}

async fn set_rights(
    server: Shared,
    Path(node): Path<String>,
    request: Request,
) -> Reply<RightsReply> {
    let change = server.json(request).await?;
    let cluster = server.services.require_cluster()?;
    Ok(Json(admins::set_rights(&cluster, &node, change).await?))
}

async fn redeem(server: Shared, request: Request) -> Reply<RedeemReply> {
    let JoinRequest { ticket, .. } = server.json(request).await?;
    Ok(Json(tickets::redeem(&server.services, &ticket).await?))
}

async fn show_backup(server: Shared) -> Reply<BackupText> {
    Ok(Json(backup::backup(&*server.services.require_cluster()?)?))
}

async fn note_backup(server: Shared) -> Reply<EmptyBody> {
    backup::note_backup(&*server.services.require_cluster()?).await?;
    Ok(Json(EmptyBody {}))
}

async fn restore(server: Shared, request: Request) -> Reply<RestoreReply> {
    let BackupText { backup } = server.json(request).await?;
    // This and `refound` are spawned, so that they finish even if the client disconnects.
    let restoring = spawn(async move { backup::restore(&server.services, &backup).await });
    joined(restoring.await).map(Json)
}

async fn refound(server: Shared, request: Request) -> Reply<RefoundReply> {
    let request = server.json(request).await?;
    let moving = spawn(async move { refound::refound(&server.services, request).await });
    joined(moving.await).map(Json)
}
