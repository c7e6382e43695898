//! Sets up the node's logging to stderr, and the export of tracing spans to an OpenTelemetry collector.

use std::fmt;

use attic_node_core::config::Config;
use attic_node_core::sys::log::REQUEST_SPAN_TARGET;
use attic_node_core::sys::tls::crypto_provider;
use opentelemetry::trace::TracerProvider;
use opentelemetry_otlp::{
    OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, Protocol, SpanExporter, WithExportConfig, WithHttpConfig,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;
use reqwest::blocking::Client;
use tokio::task::{block_in_place, spawn_blocking};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{EnvFilter, LevelFilter, ParseError, filter_fn};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use crate::client::ClientError;
use crate::client::redirect;
use crate::exit::{CliError, Result};
use crate::ui::{Ui, inline};

pub(super) struct LoggingGuard {
    spans: Option<SdkTracerProvider>,
}

impl LoggingGuard {
    pub(super) fn start(ui: &Ui, config: &Config) -> Result<Self> {
        let level = &config.log.level;
        let otlp_endpoint = &config.log.otlp_endpoint;
        let filter = log_filter(level)
            .map_err(|error| CliError::Usage(format!("log.level is {level:?}: {error}")))?;
        let log = tracing_subscriber::fmt::layer()
            .fmt_fields(EscapedFields)
            .with_writer(std::io::stderr)
            .with_ansi(ui.is_coloured())
            .with_filter(filter);
        let spans = otlp_endpoint.as_deref().map(span_exporter).transpose()?;
        let traced =
            filter_fn(|metadata| metadata.is_span() && metadata.target() == REQUEST_SPAN_TARGET);
        let layer = spans.as_ref().map(|spans| {
            tracing_opentelemetry::layer()
                .with_tracer(spans.tracer("attic-node"))
                .with_location(false)
                .with_target(false)
                .with_threads(false)
                .with_filter(traced.with_max_level_hint(LevelFilter::DEBUG))
        });
        tracing_subscriber::registry().with(log).with(layer).init();
        Ok(Self { spans })
    }

    /// Sends the spans that are still buffered, which takes a few seconds at most.
    pub(super) async fn stop(self) {
        if let Some(spans) = self.spans {
            // Spans that cannot be sent are dropped.
            let _ = spawn_blocking(move || spans.shutdown()).await;
        }
    }
}

/// Formats fields as usual, but escapes control characters, so that untrusted text cannot forge a line of the log.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut to: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        to.write_str(&inline(text))
    }
}

/// Sends spans to a collector at this URL, from a thread of its own.
fn span_exporter(endpoint: &str) -> Result<SdkTracerProvider> {
    // This must precede any client of reqwest without TLS settings of its own, even one for plain HTTP.
    let _ = crypto_provider().install_default();
    // A blocking client cannot be built on a thread of the runtime.
    let client = block_in_place(|| {
        Client::builder()
            .tls_certs_only([])
            .redirect(redirect::within_origin())
            .timeout(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT)
            .build()
    });
    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(client.map_err(ClientError::Setup)?)
        .with_protocol(Protocol::HttpJson)
        .with_endpoint(format!("{endpoint}/v1/traces"))
        .build()
        .map_err(|error| CliError::Usage(format!("log.otlp-endpoint is {endpoint:?}: {error}")))?;
    let resource = Resource::builder().with_service_name("attic-node").build();
    Ok(SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_resource(resource)
        .build())
}

/// The log filter. Targets in [`QUIET_TARGETS`] stay quiet unless `level` names them.
fn log_filter(level: &str) -> Result<EnvFilter, ParseError> {
    // libp2p reports routine work at the level `info`, so a general `info` shows only its warnings.
    let routine = if level.split(',').any(|part| part.trim() == "info") {
        "libp2p=warn,"
    } else {
        ""
    };
    // The last directive for a target wins.
    EnvFilter::try_new(format!("{routine}{QUIET_TARGETS},{level}"))
}

/// Gossipsub logs a warning with the full message for every message a slow peer does not accept.
/// The span exporter logs every start and stop. AWS's SDK logs an access key's ID, and whole responses.
const QUIET_TARGETS: &str =
    "libp2p_gossipsub=error,opentelemetry=warn,opentelemetry_sdk=warn,aws_=warn";

#[cfg(test)]
mod tests {
    use super::log_filter;

    #[test]
    fn gossip_is_logged_only_on_request() {
        for (level, expected) in [
            ("info", "libp2p_gossipsub=error"),
            ("trace", "libp2p_gossipsub=error"),
            ("libp2p_gossipsub=debug,info", "libp2p_gossipsub=debug"),
        ] {
            let filter = log_filter(level).unwrap().to_string();
            assert!(filter.split(',').any(|line| line == expected), "{filter}");
        }
        assert!(log_filter("info=loud").is_err());
    }
}
