//! The SDK's HTTP client, with the TLS settings of the program's other clients.

use std::error::Error;
use std::io;
use std::iter::successors;
use std::time::Duration;

use aws_smithy_runtime_api::client::http::{
    HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn,
};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_types::body::SdkBody;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector as TcpConnector;
use hyper_util::client::legacy::{Client, Error as HyperError};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::ClientConfig;
use tokio::time::timeout;

/// A client that reuses its connections.
pub(super) fn pooled(tls: ClientConfig, connect_timeout: Duration) -> SharedHttpClient {
    let connector = SharedHttpConnector::new(Connector::new(tls, Some(connect_timeout), None));
    http_client_fn(move |_, _| connector.clone())
}

/// A client for the rare requests of credential providers, each of which has its own timeouts.
pub(super) fn unpooled(tls: ClientConfig) -> SharedHttpClient {
    http_client_fn(move |settings, _| {
        let (connect, read) = (settings.connect_timeout(), settings.read_timeout());
        SharedHttpConnector::new(Connector::new(tls.clone(), connect, read))
    })
}

#[derive(Debug)]
struct Connector {
    client: Client<HttpsConnector<TcpConnector>, SdkBody>,
    /// Time for the head of a response.
    read_timeout: Duration,
}

impl Connector {
    fn new(tls: ClientConfig, connect: Option<Duration>, read: Option<Duration>) -> Connector {
        let mut tcp = TcpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(connect);
        let https = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http()
            .enable_http1()
            .wrap_connector(tcp);
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIME_MAX)
            .build(https);
        Connector {
            client,
            read_timeout: read.unwrap_or(Duration::MAX),
        }
    }
}

impl HttpConnector for Connector {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let (client, read_timeout) = (self.client.clone(), self.read_timeout);
        HttpConnectorFuture::new(async move {
            let request = request.try_into_http1x();
            let request = request.map_err(|error| ConnectorError::user(error.into()))?;
            let response = timeout(read_timeout, client.request(request)).await;
            let response = response.map_err(|late| ConnectorError::timeout(late.into()))?;
            let response = response.map_err(classify)?.map(SdkBody::from_body_1_x);
            HttpResponse::try_from(response)
                .map_err(|error| ConnectorError::other(error.into(), None))
        })
    }
}

/// Only a connect timeout is reported as a timeout, which means that nothing was sent.
fn classify(error: HyperError) -> ConnectorError {
    let is_timeout = successors(error.source(), |&cause| cause.source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::TimedOut);
    if error.is_connect() && is_timeout {
        return ConnectorError::timeout(error.into());
    }
    ConnectorError::io(error.into())
}

/// Shorter than server keep-alive timeouts, so requests rarely hit a just-closed connection.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);
