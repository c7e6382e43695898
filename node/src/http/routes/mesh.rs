//! The route on which members connect over WebSocket. It needs no token, because the network's handshake follows.

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use hyper::{StatusCode, upgrade};

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::http::request::AppState;
use crate::sys::task::spawn;
use crate::sys::websocket::{WebSocket, accept_headers};

pub(super) async fn mesh(server: AppState, request: Request) -> Response {
    let is_open = server.local.config.http.public_url.is_some();
    let network = match server.services.cluster.get() {
        Some(cluster) if is_open => cluster.context.network.clone(),
        _ => return Failure::new(ErrorKind::NotFound, "no such route").into_response(),
    };
    let Some(headers) = accept_headers(&request) else {
        let message = "this route takes only WebSockets\n";
        return (StatusCode::UPGRADE_REQUIRED, message).into_response();
    };
    let upgrade = upgrade::on(request);
    // The upgrade happens after the response. This task ends then, or with the HTTP connection.
    spawn(async move {
        if let Ok(connection) = upgrade.await {
            let socket = WebSocket::accept(connection).await;
            network.accept_web(Box::new(socket)).await;
        }
    });
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}
