//! Identifies the client of a connection: its address, whether it is Nix, and whether it is behind a proxy.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hyper::header::{HOST, HeaderMap, HeaderName, USER_AGENT, VIA};
use hyper::http::request::Parts;
use hyper::{Request, Version};
use parking_lot::Mutex;

use crate::caches::Cache;
use crate::fetch::ahead::{PrefetchSession, Prefetcher, SessionKey};
use crate::fetch::resolve::ClientLocation;
use crate::http::host::{AllowedHosts, is_loopback, port_of};

/// The client of one connection. Its requests carry it as an extension.
pub(super) struct ConnectedClient {
    ip: Option<IpAddr>,
    /// Each session serves one Nix process, and ends with its last connection.
    sessions: Mutex<Vec<Arc<PrefetchSession>>>,
}

pub(crate) trait HasClientIp {
    /// `None` for a unix socket.
    fn tcp_address(&self) -> Option<SocketAddr>;
}

impl HasClientIp for SocketAddr {
    fn tcp_address(&self) -> Option<SocketAddr> {
        Some(*self)
    }
}

impl HasClientIp for tokio::net::unix::SocketAddr {
    fn tcp_address(&self) -> Option<SocketAddr> {
        None
    }
}

impl ConnectedClient {
    pub(super) fn new(address: &impl HasClientIp) -> Self {
        Self {
            ip: address.tcp_address().map(|tcp| tcp.ip().to_canonical()),
            sessions: Mutex::default(),
        }
    }

    /// Whether a proxy has passed `request` on to the listener at `own_port`, which is `None` for a unix socket.
    ///
    /// nginx adds no header of its own. It is recognised by HTTP/1.0, or by a `Host` that names another port.
    pub(super) fn is_proxy<B>(
        &self,
        request: &Request<B>,
        own_port: Option<u16>,
        names: &AllowedHosts,
    ) -> bool {
        if is_marked(request.headers()) {
            return true;
        }
        let Some(host) = request.headers().get(HOST) else {
            return false;
        };
        if request.version() < Version::HTTP_11 {
            return true;
        }
        let port = port_of(host.as_bytes());
        if own_port == Some(port.unwrap_or(80)) {
            return false;
        }
        // A container's mapped port is another port too. But a node behind a proxy has been told its public name.
        let has_names = !names.0.is_empty();
        if is_loopback(host.as_bytes()) {
            // Anybody can send `localhost` through nginx, which drops the port. An ssh tunnel keeps it.
            has_names && port.is_none() && own_port.is_some()
        } else {
            has_names || self.ip.is_some_and(|ip| ip.is_loopback())
        }
    }
}

/// Whether a request has a header that only a proxy adds. Unlike `Host`, a visitor cannot keep the proxy from that.
pub(super) fn is_marked(headers: &HeaderMap) -> bool {
    headers.keys().any(is_proxy_header)
}

fn is_proxy_header(name: &HeaderName) -> bool {
    let name = name.as_str();
    name.starts_with("x-forwarded-") || matches!(name, "x-real-ip" | "forwarded" | "via")
}

/// Whether a request may be from the internet: it came over https or through a proxy, or nobody can tell.
pub(super) fn is_exposed(headers: &HeaderMap) -> bool {
    headers.contains_key(EXPOSED)
}

/// A request whose `User-Agent` is Nix or Lix.
pub(super) struct NixRequest<'a> {
    client: &'a ConnectedClient,
    user_agent: &'a str,
    head: &'a Parts,
}

impl<'a> NixRequest<'a> {
    pub(super) fn from_head(head: &'a Parts) -> Option<NixRequest<'a>> {
        let is_nix = |agent: &&str| agent.contains("Nix/") || agent.contains("Lix/");
        Some(NixRequest {
            user_agent: user_agent(&head.headers).filter(is_nix)?,
            client: head.extensions.get::<Arc<ConnectedClient>>()?,
            head,
        })
    }

    pub(super) fn is_local(&self) -> bool {
        is_from_loopback(self.head)
    }

    /// `None` for a unix socket.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.client.ip
    }

    /// Returns the client's prefetch session for this cache, which begins with its first request. `None` at a limit.
    pub(super) fn session(&self, all: &Prefetcher, cache: &Cache) -> Option<Arc<PrefetchSession>> {
        self.keep_alive(all.find_or_begin(self.session_key(cache))?)
    }

    fn session_key(&self, cache: &Cache) -> SessionKey {
        SessionKey {
            cache: cache.serial,
            ip: self.client.ip,
            location: client_location(self.head),
            user_agent: self.user_agent.chars().take(USER_AGENT_LEN_MAX).collect(),
        }
    }

    fn keep_alive(&self, session: Arc<PrefetchSession>) -> Option<Arc<PrefetchSession>> {
        let mut sessions = self.client.sessions.lock();
        if !sessions.iter().any(|other| Arc::ptr_eq(other, &session)) {
            if sessions.len() == SESSIONS_MAX {
                return None;
            }
            sessions.push(Arc::clone(&session));
        }
        Some(session)
    }
}

/// Decides whether this client may be served paths from this machine's own Nix store.
///
/// The local Nix already has that store, and requests such a path only to repair it, so it needs another copy. Virtual
/// machines of Docker Desktop and QEMU also connect from the loopback address, but they send another `Host`.
pub(super) fn client_location(head: &Parts) -> ClientLocation {
    let host = head.headers.get(HOST);
    if is_from_loopback(head) && host.is_none_or(|host| is_loopback(host.as_bytes())) {
        ClientLocation::Local
    } else {
        ClientLocation::Remote
    }
}

/// Whether the client is local and not a proxy.
fn is_from_loopback(head: &Parts) -> bool {
    let client = head.extensions.get::<Arc<ConnectedClient>>();
    let ip = client.and_then(|client| client.ip);
    !head.headers.contains_key(VIA) && ip.is_none_or(|ip| ip.is_loopback())
}

/// Whether the client supports zstd, going by its `User-Agent`. Nix does since 2.4.
pub(super) fn supports_zstd(headers: &HeaderMap) -> bool {
    let version = || -> Option<(u32, u32)> {
        let (major, rest) = user_agent(headers)?.split("Nix/").nth(1)?.split_once('.')?;
        let minor = rest.split(|digit: char| !digit.is_ascii_digit()).next()?;
        Some((major.parse().ok()?, minor.parse().ok()?))
    };
    version().is_none_or(|version| version >= (2, 4))
}

fn user_agent(headers: &HeaderMap) -> Option<&str> {
    headers.get(USER_AGENT)?.to_str().ok()
}

/// The node sets this itself, for [`is_exposed`].
pub(super) const EXPOSED: HeaderName = HeaderName::from_static("x-attic-node-exposed");
pub(super) const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// The maximum sessions of one connection. Nix uses the same connection for all caches of a node.
const SESSIONS_MAX: usize = 16;
const USER_AGENT_LEN_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nix_on_loopback_without_a_proxy_is_local() {
        let is_local = |address: &str, agent: &str, header: &str| {
            let client = Arc::new(ConnectedClient::new(
                &address.parse::<SocketAddr>().unwrap(),
            ));
            let request = Request::get("/").extension(client);
            let request = request.header(USER_AGENT, agent).header(header, "x");
            let (head, ()) = request.body(()).unwrap().into_parts();
            NixRequest::from_head(&head).is_some_and(|nix| nix.is_local())
        };
        let nix = "curl/8.4.0 Nix/2.18.1";
        assert!(is_local("127.0.0.1:1", nix, "accept"));
        assert!(is_local(
            "[::ffff:127.0.0.1]:1",
            "curl/8 Lix/2.91.0",
            "accept"
        ));
        assert!(!is_local("10.0.0.1:1", nix, "accept"));
        assert!(!is_local("127.0.0.1:1", "curl/8.4.0", "accept"));
        assert!(!is_local("127.0.0.1:1", nix, "via"));
    }

    #[test]
    fn a_proxy_without_headers_is_recognised_by_the_host_that_it_passes_on() {
        let unnamed = AllowedHosts(Vec::new());
        let named = AllowedHosts(vec!["cache.example".to_owned()]);
        for (address, host, names, expected) in [
            ("127.0.0.1:1", "127.0.0.1:7745", &named, false),
            ("127.0.0.1:1", "localhost:8080", &named, false),
            ("127.0.0.1:1", "10.0.2.2:7745", &named, false),
            ("10.0.0.2:1", "cache.example:7745", &named, false),
            ("10.0.0.2:1", "10.0.0.1:8080", &unnamed, false),
            ("127.0.0.1:1", "cache.example", &named, true),
            ("127.0.0.1:1", "localhost", &named, true),
            ("127.0.0.1:1", "192.0.2.1", &unnamed, true),
            ("10.0.0.2:1", "cache.example", &named, true),
            ("10.0.0.2:1", "cache.example:8443", &named, true),
        ] {
            let client = ConnectedClient::new(&address.parse::<SocketAddr>().unwrap());
            let request = Request::get("/").header(HOST, host).body(()).unwrap();
            let is_proxy = client.is_proxy(&request, Some(7745), names);
            assert_eq!(is_proxy, expected, "{address} asks for {host}");
        }
    }

    #[test]
    fn the_nix_store_is_hidden_only_from_loopback_clients_with_a_loopback_host() {
        for (address, host, expected) in [
            ("127.0.0.1:1", "127.0.0.1:7745", ClientLocation::Local),
            ("127.0.0.1:1", "LocalHost", ClientLocation::Local),
            ("127.0.0.1:1", "0.0.0.0:7745", ClientLocation::Local),
            ("[::1]:1", "[::1]:7745", ClientLocation::Local),
            (
                "127.0.0.1:1",
                "host.docker.internal:7745",
                ClientLocation::Remote,
            ),
            ("127.0.0.1:1", "10.0.2.2:7745", ClientLocation::Remote),
            ("172.17.0.2:1", "172.17.0.1:7745", ClientLocation::Remote),
            ("172.17.0.2:1", "localhost:7745", ClientLocation::Remote),
        ] {
            let client = Arc::new(ConnectedClient::new(
                &address.parse::<SocketAddr>().unwrap(),
            ));
            let request = Request::get("/").extension(client).header(HOST, host);
            let (head, ()) = request.body(()).unwrap().into_parts();
            assert_eq!(
                client_location(&head),
                expected,
                "{address} asks for {host}"
            );
        }
    }

    #[test]
    fn nix_before_2_4_reads_no_zstd() {
        let rows = [
            ("curl/7.71.1 Nix/2.3.16", false),
            ("curl/7.52.1 Nix/1.11.16", false),
            ("curl/7.79.1 Nix/2.4pre20210601_5985b8b", true),
            ("curl/7.88.1 Nix/2.8.0", true),
            ("curl/8.4.0 Nix/2.18.1", true),
            ("curl/8.9.1 Lix/2.91.0", true),
            ("curl/8.0 Nix/", true),
            ("Mozilla/5.0", true),
            ("", true),
        ];
        for (agent, expected) in rows {
            let mut headers = HeaderMap::new();
            headers.insert(USER_AGENT, agent.parse().unwrap());
            assert_eq!(supports_zstd(&headers), expected, "{agent}");
        }
        assert!(supports_zstd(&HeaderMap::new()));
    }
}
