//! Checks for `doctor` that members can connect through this node's public URL.

use std::time::Duration;

use tokio::time::timeout;

use crate::api::inspect::Problem;
use crate::api::inspect::Severity::{Notice, Warning};
use crate::cluster::network::web::{mesh_url, own_web_address};
use crate::service::Services;
use crate::sys::log::chain;
use crate::sys::websocket::{WebSocketClient, WebSocketError};

/// Opens a WebSocket to this node's own public URL. Finds no problem without that URL, or outside a cluster.
pub(crate) async fn check_public_url(services: &Services) -> Option<Problem> {
    let config = &services.local.config;
    let url = config.http.public_url.as_ref()?;
    services.cluster.get()?;
    let title = format!("Members cannot connect through {url}");
    if own_web_address(config).is_none() {
        let hint = "Set a shorter `http.public-url`.";
        return Some(Warning.of(title, "it is too long for a ticket", hint));
    }
    let client = WebSocketClient::new(config.proxies());
    let route = mesh_url(url.clone());
    let cause = match timeout(TIMEOUT, client.open(&route)).await {
        Ok(Ok(_)) => return None,
        Ok(Err(WebSocketError::Http(error))) => chain(&error),
        Ok(Err(error)) => return Some(Warning.of(title, chain(&error), PASS_WEBSOCKETS)),
        Err(_) => "timed out".to_owned(),
    };
    // Many routers do not forward their own public address from inside, so members outside may still get through.
    Some(Notice.of(
        format!("This machine cannot open its own URL {url}, so it was not checked"),
        cause,
        format!("On a machine outside, `curl {url}healthz` must print \"ok\"."),
    ))
}

const PASS_WEBSOCKETS: &str = "Have the proxy pass WebSockets to the node, with the headers Upgrade and \
    Connection. In nginx, add `proxy_http_version 1.1;`, `proxy_set_header Upgrade $http_upgrade;` and \
    `proxy_set_header Connection $http_connection;`.";
const TIMEOUT: Duration = Duration::from_secs(4);
