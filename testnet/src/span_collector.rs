//! An OpenTelemetry span collector (JSON over HTTP).

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use serde_json::Value;

use crate::http::serve_http;

/// Stores received spans. The server runs until the process exits.
#[derive(Debug)]
pub struct SpanCollector {
    address: SocketAddr,
    received: Arc<Mutex<Vec<Value>>>,
}

impl SpanCollector {
    /// Starts an empty collector.
    #[track_caller]
    pub fn serve() -> SpanCollector {
        let received = Arc::new(Mutex::new(Vec::new()));
        let store = Arc::clone(&received);
        let address = serve_http(move |head, body| {
            if head.starts_with("POST /v1/traces ") {
                let body = serde_json::from_slice(body).expect("JSON");
                store.lock().expect("no panic under this lock").push(body);
            }
            (
                "200 OK\r\nContent-Type: application/json".into(),
                "{}".into(),
            )
        });
        SpanCollector { address, received }
    }

    /// The URL to configure on nodes.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// All spans so far.
    pub fn spans(&self) -> Vec<Value> {
        let received = self.received.lock().expect("no panic under this lock");
        let each = |value: &Value, key: &str| value[key].as_array().cloned().unwrap_or_default();
        received
            .iter()
            .flat_map(|body| each(body, "resourceSpans"))
            .flat_map(|resource| each(&resource, "scopeSpans"))
            .flat_map(|scope| each(&scope, "spans"))
            .collect()
    }
}
