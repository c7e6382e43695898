//! Connects the network to the node's WebSockets, which carry members' connections through `http.public-url`.

use std::io;
use std::sync::Arc;

use attic_p2p::Multiaddr;
use attic_p2p::network::web_address;
use attic_p2p::transport::web::{WebConnector, WebStream};
use futures::future::BoxFuture;
use url::Url;

use crate::api::routes;
use crate::config::Config;
use crate::sys::log::chain;
use crate::sys::websocket::{WebSocket, WebSocketClient};

/// The address at which this node takes members over WebSocket, if it has a public URL.
pub(crate) fn own_web_address(config: &Config) -> Option<Multiaddr> {
    web_address(config.http.public_url.as_ref()?)
}

pub(crate) fn web_connector(config: &Config) -> Arc<dyn WebConnector> {
    Arc::new(WebSocketClient::new(config.proxies()))
}

/// The URL for members' WebSockets on the node with this public URL.
pub(crate) fn mesh_url(mut url: Url) -> Url {
    let base = url.path().trim_end_matches('/');
    let path = format!("{base}{}", routes::mesh.absolute_path());
    url.set_path(&path);
    url
}

impl WebStream for WebSocket {}

impl WebConnector for WebSocketClient {
    fn connect(&self, url: Url) -> BoxFuture<'_, io::Result<Box<dyn WebStream>>> {
        Box::pin(async move {
            let url = mesh_url(url);
            match self.open(&url).await {
                Ok(socket) => Ok(Box::new(socket) as Box<dyn WebStream>),
                // The network reports only the innermost cause, so all of them become one.
                Err(error) => Err(io::Error::other(chain(&error))),
            }
        })
    }
}
