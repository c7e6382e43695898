//! The routes behind the public URL that need no token: members' WebSockets, on which the network's handshake follows,
//! and the node's probes of itself.

use std::sync::Arc;

use axum::extract::{Path, Request};
use axum::response::{IntoResponse, Response};
use hyper::{StatusCode, upgrade};

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::http::request::{AppState, has_proxy_marker};
use crate::service::public_url::probe::TRIAL_QUERY;
use crate::sys::task::spawn;
use crate::sys::websocket::{WebSocket, accept_headers};

pub(super) async fn mesh(server: AppState, request: Request) -> Response {
    let services = &server.services;
    let (Some(public_url), Some(cluster)) = (&services.public_url, services.cluster.get()) else {
        return Failure::new(ErrorKind::NotFound, "no such route").into_response();
    };
    let Some(headers) = accept_headers(&request) else {
        let message = "this route takes only WebSockets\n";
        return (StatusCode::UPGRADE_REQUIRED, message).into_response();
    };
    if request.uri().query() != Some(TRIAL_QUERY) {
        let network = cluster.context.network.clone();
        let public_url = Arc::clone(public_url);
        let is_marked = has_proxy_marker(&request);
        let upgrade = upgrade::on(request);
        // The upgrade happens after the response. This task ends with the handshake, or with the HTTP connection.
        spawn(async move {
            if let Ok(connection) = upgrade.await
                && network
                    .accept_web(Box::new(WebSocket::accept(connection).await))
                    .await
            {
                public_url.record_member(is_marked).await;
            }
        });
    }
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

pub(super) async fn arrival(server: AppState, nonce: Path<String>, request: Request) -> StatusCode {
    if let Some(public_url) = &server.services.public_url {
        public_url.record_arrival(&nonce, has_proxy_marker(&request));
    }
    StatusCode::NO_CONTENT
}
