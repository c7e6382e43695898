//! Checks for `doctor` that members can connect through a public URL.

use std::time::Duration;

use attic_p2p::network::web_url;
use tokio::time::timeout;
use url::Url;

use crate::api::inspect::Problem;
use crate::api::inspect::Severity::{Notice, Warning};
use crate::cluster::network::addresses::best_web_address;
use crate::cluster::network::web::{mesh_url, own_web_address};
use crate::config::Config;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::sys::log::chain;
use crate::sys::websocket::{WebSocketClient, WebSocketError};

/// Tries this node's own public URL, or else that of a member which is out of reach.
pub(crate) async fn check_public_url(services: &Services) -> Option<Problem> {
    let config = &services.local.config;
    let cluster = services.cluster.get()?;
    match &config.http.public_url {
        Some(url) => check_own_url(config, url).await,
        None => check_members_url(config, &cluster).await,
    }
}

async fn check_own_url(config: &Config, url: &Url) -> Option<Problem> {
    let title = format!("Members cannot connect through {url}");
    if own_web_address(config).is_none() {
        let hint = "Set a shorter `http.public-url`.";
        return Some(Warning.of(title, "it is too long for a ticket", hint));
    }
    Some(match open(config, url).await.err()? {
        UrlFailure::NoWebSocket(cause) => Warning.of(title, cause, PASS_WEBSOCKETS),
        // Many routers do not forward their own public address from inside, so members outside may still get through.
        UrlFailure::Unreachable(cause) => Notice.of(
            format!("This machine cannot open its own URL {url}, so it was not checked"),
            cause,
            format!("On a machine outside, `curl {url}healthz` must print \"ok\"."),
        ),
    })
}

async fn check_members_url(config: &Config, cluster: &Cluster) -> Option<Problem> {
    let context = &cluster.context;
    let (node, address) = best_web_address(context, &cluster.member.addresses)?;
    if context.is_connected(&node) || context.network.status().is_on_demand(&node) {
        return None;
    }
    let url = web_url(&address)?;
    let (cause, hint) = match open(config, &url).await.err()? {
        UrlFailure::NoWebSocket(cause) => (cause, "Run `sudo attic-node doctor` on that member."),
        UrlFailure::Unreachable(cause) => (cause, CHECK_THIS_MACHINE),
    };
    let name = cluster.member.name_of(node);
    Some(Notice.of(format!("{name} cannot be reached at {url}"), cause, hint))
}

enum UrlFailure {
    Unreachable(String),
    NoWebSocket(String),
}

async fn open(config: &Config, url: &Url) -> Result<(), UrlFailure> {
    let client = WebSocketClient::new(config.proxies());
    match timeout(TIMEOUT, client.open(&mesh_url(url.clone()))).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(WebSocketError::Http(error))) => Err(UrlFailure::Unreachable(chain(&error))),
        Ok(Err(error)) => Err(UrlFailure::NoWebSocket(chain(&error))),
        Err(_) => Err(UrlFailure::Unreachable("timed out".to_owned())),
    }
}

const CHECK_THIS_MACHINE: &str = "If that member is on, check that this system trusts its certificate, and that \
    `pull-through.proxy` names the network's web proxy. Then restart the node.";
const PASS_WEBSOCKETS: &str = "Have the proxy pass WebSockets to the node, with the headers Upgrade and \
    Connection. In nginx, add `proxy_http_version 1.1;`, `proxy_set_header Upgrade $http_upgrade;` and \
    `proxy_set_header Connection $http_connection;`.";
const TIMEOUT: Duration = Duration::from_secs(4);
