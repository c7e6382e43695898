//! Lets the AWS SDK send its requests through this crate's [`HttpClient`].

use std::time::Duration;

use aws_smithy_runtime_api::client::http::{
    HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn,
};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_types::body::SdkBody;
use rustls::ClientConfig;

use crate::http_client::{HttpClient, HttpClientOptions, HttpError};

/// A client that reuses its connections. It watches this machine's addresses, to drop those whose address is gone.
pub(super) fn pooled_client(tls: ClientConfig, connect_timeout: Duration) -> SharedHttpClient {
    let options = HttpClientOptions {
        connect_timeout: Some(connect_timeout),
        watches_addresses: true,
        ..HttpClientOptions::default()
    };
    let connector = SharedHttpConnector::new(SdkHttpConnector(HttpClient::new(tls, options)));
    http_client_fn(move |_, _| connector.clone())
}

/// A client for the rare requests of credential providers. The search for a key has no overall time limit, so a
/// provider without timeouts of its own gets [`KEY_SERVER_TIMEOUT`].
pub(super) fn unpooled_client(tls: ClientConfig) -> SharedHttpClient {
    http_client_fn(move |settings, _| {
        let options = HttpClientOptions {
            connect_timeout: settings.connect_timeout().or(Some(KEY_SERVER_TIMEOUT)),
            response_timeout: settings.read_timeout().or(Some(KEY_SERVER_TIMEOUT)),
            ..HttpClientOptions::default()
        };
        SharedHttpConnector::new(SdkHttpConnector(HttpClient::new(tls.clone(), options)))
    })
}

#[derive(Debug)]
struct SdkHttpConnector(HttpClient<SdkBody>);

impl HttpConnector for SdkHttpConnector {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let client = self.0.clone();
        HttpConnectorFuture::new(async move {
            let request = request
                .try_into_http1x()
                .map_err(|error| ConnectorError::user(error.into()))?;
            let response = client.send(request).await.map_err(classify)?;
            HttpResponse::try_from(response.map(SdkBody::from_body_1_x))
                .map_err(|error| ConnectorError::other(error.into(), None))
        })
    }
}

fn classify(error: HttpError) -> ConnectorError {
    match error {
        HttpError::ResponseTimeout(_) | HttpError::ConnectTimeout(_) => {
            ConnectorError::timeout(error.into())
        }
        HttpError::Connect(_) | HttpError::Request(_) => ConnectorError::io(error.into()),
    }
}

const KEY_SERVER_TIMEOUT: Duration = Duration::from_secs(10);
