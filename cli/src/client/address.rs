//! The validated address of a node's API, and the token that the client sends there.

use std::fmt::{self, Display, Formatter};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use attic_store::cache_name::CacheName;
use reqwest::Url;
use reqwest::header::HeaderValue;
use thiserror::Error;

use crate::nix_conf::is_same_cache;

/// A node's address: `http://host[:port][/path]`, without a trailing slash, or `unix:/path`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint(EndpointAddress);

#[derive(Clone, Debug, PartialEq, Eq)]
enum EndpointAddress {
    Http(Url),
    /// Absolute path of a Unix socket.
    Unix(PathBuf),
}

impl Endpoint {
    /// The substituter URL of `cache`; `None` for a Unix socket, which Nix cannot use.
    pub(crate) fn cache_url(&self, cache: &CacheName) -> Option<String> {
        self.host().map(|_| format!("{self}/{cache}"))
    }
    /// Whether `url` names `cache` on this node, however it is spelled.
    pub(crate) fn is_url_of(&self, cache: &CacheName, url: &str) -> bool {
        self.cache_url(cache)
            .is_some_and(|own| is_same_cache(&own, url))
    }

    /// The URL that request paths are appended to. It has no trailing slash.
    pub(super) fn base_url(&self) -> &str {
        match &self.0 {
            EndpointAddress::Http(url) => url.as_str().trim_end_matches('/'),
            EndpointAddress::Unix(_) => "http://localhost",
        }
    }

    /// Whether the node is published below a path of its host.
    pub(super) fn has_path(&self) -> bool {
        matches!(&self.0, EndpointAddress::Http(url) if url.path() != "/")
    }

    pub(super) fn unix_socket(&self) -> Option<&Path> {
        match &self.0 {
            EndpointAddress::Http(_) => None,
            EndpointAddress::Unix(path) => Some(path),
        }
    }

    /// The host name or IP address; `None` for a socket.
    pub(crate) fn host(&self) -> Option<&str> {
        match &self.0 {
            EndpointAddress::Http(url) => url.host_str().map(|host| host.trim_matches(['[', ']'])),
            EndpointAddress::Unix(_) => None,
        }
    }

    pub(super) fn is_https(&self) -> bool {
        matches!(&self.0, EndpointAddress::Http(url) if url.scheme() == "https")
    }

    /// The TCP port; `None` for a socket.
    pub(super) fn port(&self) -> Option<u16> {
        match &self.0 {
            EndpointAddress::Http(url) => url.port_or_known_default(),
            EndpointAddress::Unix(_) => None,
        }
    }

    /// The port, if the endpoint is on this machine and spoken to without TLS.
    pub(crate) fn local_port(&self) -> Option<u16> {
        if self.is_https() || !self.is_loopback() {
            return None;
        }
        self.port()
    }

    pub(crate) fn is_loopback(&self) -> bool {
        let Some(host) = self.host() else {
            return true;
        };
        let address = host.parse::<IpAddr>();
        host == "localhost" || address.is_ok_and(|address| address.is_loopback())
    }

    /// The node's name in messages: `local` on this machine, otherwise its host.
    pub(crate) fn display_name(&self) -> &str {
        match &self.0 {
            EndpointAddress::Http(url) if !self.is_loopback() => url.host_str().unwrap_or("node"),
            EndpointAddress::Http(_) | EndpointAddress::Unix(_) => "local",
        }
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        if let Some(path) = text.strip_prefix("unix:") {
            let address = Self(EndpointAddress::Unix(path.into()));
            let is_absolute = path.starts_with('/');
            return is_absolute.then_some(address).ok_or(EndpointError);
        }
        let url = Url::parse(text.trim_end_matches('/')).map_err(|_| EndpointError)?;
        let web = matches!(url.scheme(), "http" | "https") && url.has_host();
        let bare = url.username().is_empty() && url.password().is_none();
        let plain = url.query().is_none() && url.fragment().is_none();
        let location = (web && bare && plain).then_some(EndpointAddress::Http(url));
        location.map(Self).ok_or(EndpointError)
    }
}

attic_store::serde_as_text!(Endpoint, "a string");

impl Display for Endpoint {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match &self.0 {
            EndpointAddress::Http(_) => f.write_str(self.base_url()),
            EndpointAddress::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "not of the form http://host:port or unix:/path (https and a path work too; a user and password do not)"
)]
pub struct EndpointError;

/// A token as a sensitive header, which `Debug` does not show.
#[derive(Clone, Debug)]
pub struct BearerToken(pub(super) HeaderValue);

impl FromStr for BearerToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        if text.is_empty() {
            return Err(TokenError::Empty);
        }
        let mut header =
            HeaderValue::from_str(&format!("Bearer {text}")).map_err(|_| TokenError::NotText)?;
        header.set_sensitive(true);
        Ok(Self(header))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum TokenError {
    #[error("empty")]
    Empty,
    #[error("not one line of text")]
    NotText,
}
