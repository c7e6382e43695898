//! A request to a node, with the rules for repeating it and for giving up.

use std::fmt::Display;
use std::time::Duration;

use attic_node_core::api::route::{ApiRoute, Patience};
use attic_node_core::api::{EmptyBody, PREFIX};
use attic_store::CacheName;
use bytes::Bytes;
use reqwest::Method;
use serde::Serialize;

use super::activity::BytesWritten;

pub(super) struct ApiRequest {
    pub(super) method: Method,
    /// [`PREFIX`] for a route of the API, or `/` for a file that a cache serves to Nix.
    pub(super) prefix: &'static str,
    pub(super) path: String,
    /// The content type, and the body in segments.
    pub(super) body: Option<(&'static str, Vec<Bytes>)>,
    /// Counts how much of the body is sent, for the caller's progress bar.
    pub(super) written: BytesWritten,
    pub(super) content_encoding: Option<&'static str>,
    pub(super) repeatable: bool,
    pub(super) fails_fast: bool,
    /// Whether the node may hold the request while a source of the file is out of reach.
    pub(super) may_be_held: bool,
    pub(super) idle_timeout: Option<Duration>,
    /// The rest of the response is dropped once this many bytes have arrived.
    pub(super) read_limit: Option<usize>,
    /// A small request sent before each retry. The large one is not resent while this fails.
    pub(super) probe: Option<Box<ApiRequest>>,
}

impl ApiRequest {
    fn new(method: Method, path: &str) -> Self {
        Self {
            method,
            prefix: PREFIX,
            path: path.to_owned(),
            body: None,
            written: BytesWritten::default(),
            content_encoding: None,
            repeatable: true,
            fails_fast: false,
            may_be_held: true,
            idle_timeout: Some(IDLE_TIMEOUT),
            read_limit: None,
            probe: None,
        }
    }

    /// A request for a file of a cache, as Nix makes it.
    pub(super) fn file(method: Method, cache: &CacheName, name: &str) -> Self {
        Self {
            prefix: "/",
            ..Self::new(method, &format!("{cache}/{name}"))
        }
    }

    /// A request to a route of the API, whose arguments are still to be given.
    pub(super) fn route(route: &ApiRoute) -> Self {
        let method = route.method.parse().expect("routes have valid methods");
        let request = Self {
            repeatable: route.is_repeatable,
            fails_fast: route.patience == Patience::Short,
            idle_timeout: match route.patience {
                Patience::Short => Some(SHORT_IDLE_TIMEOUT),
                Patience::Usual => Some(IDLE_TIMEOUT),
                Patience::Unlimited => None,
            },
            ..Self::new(method, route.path)
        };
        // Some proxies refuse a POST without a length.
        if request.method == Method::POST {
            return request.json(&EmptyBody {});
        }
        request
    }

    pub(super) fn parameter(mut self, name: &str, value: impl Display) -> Self {
        let text = segment(&value.to_string());
        self.path = self.path.replace(&format!("{{{name}}}"), &text);
        self
    }

    /// Appends a query that is already escaped, unless it is empty.
    pub(super) fn query(mut self, query: &str) -> Self {
        if !query.is_empty() {
            self.path = format!("{}?{query}", self.path);
        }
        self
    }

    pub(super) fn json(mut self, body: &impl Serialize) -> Self {
        let text = serde_json::to_vec(body).expect("requests are plain data");
        self.body = Some(("application/json", vec![text.into()]));
        self
    }

    pub(super) fn binary(mut self, segments: Vec<Bytes>) -> Self {
        self.body = Some(("application/octet-stream", segments));
        self
    }

    pub(super) fn describe(&self) -> String {
        format!("{} {}", self.method, self.path)
    }
}

/// Percent-encodes `text` as one segment of a URL's path.
pub(super) fn segment(text: &str) -> String {
    let mut segment = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~' | b'+') {
            segment.push(char::from(byte));
        } else {
            segment.push_str(&format!("%{byte:02X}"));
        }
    }
    segment
}

const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const SHORT_IDLE_TIMEOUT: Duration = Duration::from_secs(15);
