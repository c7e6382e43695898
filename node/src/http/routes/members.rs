//! The admin routes that manage members' rights and the cluster key: adding and removing administrators, redeeming a
//! ticket to gain its rights, backup and restore of the key, and refounding the cluster with a new key. See
//! [`crate::api::admins`].

use axum::Json;
use axum::extract::{Path, Request};

use crate::api::EmptyBody;
use crate::api::admins::{
    BackupText, MemberRightsReply, ReplaceClusterReply, RestoreReply, TicketRedeemReply,
};
use crate::api::caveats::WithCaveats;
use crate::api::cluster::JoinRequest;
use crate::api::failure::Failure;
use crate::http::request::{ApiResult, AppState};
use crate::http::state::HttpServer;
use crate::service::members::{admins, backup, refound, tickets};
use crate::service::status::about::machine_shell;
use crate::sys::task::{joined, spawn};

type RightsResult = ApiResult<WithCaveats<MemberRightsReply>>;

pub(super) async fn add_admin(server: AppState, Path(node): Path<String>) -> RightsResult {
    let cluster = server.services.require_cluster()?;
    with_caveats(&server, &node, admins::add_admin(&cluster, &node).await?)
}

pub(super) async fn remove_admin(server: AppState, Path(node): Path<String>) -> RightsResult {
    let cluster = server.services.require_cluster()?;
    with_caveats(&server, &node, admins::remove(&cluster, &node).await?)
}

pub(super) async fn set_rights(
    server: AppState,
    Path(node): Path<String>,
    request: Request,
) -> RightsResult {
    let change = server.read_json(request).await?;
    let cluster = server.services.require_cluster()?;
    let reply = admins::set_rights(&cluster, &node, change).await?;
    with_caveats(&server, &node, reply)
}

fn with_caveats(server: &HttpServer, node: &str, reply: MemberRightsReply) -> RightsResult {
    let caveats = reply.caveats(node.parse().map_err(Failure::bad_request)?);
    let shell = machine_shell(&server.local);
    Ok(Json(WithCaveats { reply, caveats }.adapted(&shell)))
}

pub(super) async fn redeem(server: AppState, request: Request) -> ApiResult<TicketRedeemReply> {
    let JoinRequest { ticket, .. } = server.read_json(request).await?;
    Ok(Json(tickets::redeem(&server.services, &ticket).await?))
}

pub(super) async fn backup(server: AppState) -> ApiResult<BackupText> {
    Ok(Json(backup::backup(&*server.services.require_cluster()?)?))
}

/// Tells all members that a backup of the cluster key exists.
pub(super) async fn record_backup(server: AppState) -> ApiResult<EmptyBody> {
    backup::announce_backup(&*server.services.require_cluster()?).await?;
    Ok(Json(EmptyBody {}))
}

pub(super) async fn restore(server: AppState, request: Request) -> ApiResult<RestoreReply> {
    let BackupText { backup } = server.read_json(request).await?;
    // This and `refound` are spawned, so that they finish even if the client disconnects.
    let restoring = spawn(async move { backup::restore(&server.services, &backup).await });
    joined(restoring.await).map(Json)
}

pub(super) async fn refound(server: AppState, request: Request) -> ApiResult<ReplaceClusterReply> {
    let request = server.read_json(request).await?;
    let refounding = spawn(async move { refound::refound(&server.services, request).await });
    joined(refounding.await).map(Json)
}
