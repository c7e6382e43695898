//! Identifies the client of a connection: its address, whether it is Nix, and whether it runs on this machine.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hyper::Version;
use hyper::header::{FORWARDED, HOST, HeaderMap, USER_AGENT, VIA};
use hyper::http::request::Parts;
use parking_lot::Mutex;

use crate::caches::Cache;
use crate::fetch::ahead::{PrefetchSession, Prefetcher, SessionKey};
use crate::fetch::resolve::ClientLocation;
use crate::http::host::is_loopback;

/// The client of one connection. Its requests carry it as an extension.
pub(super) struct ConnectedClient {
    ip: Option<IpAddr>,
    /// Each session serves one Nix process, and ends with its last connection.
    sessions: Mutex<Vec<Arc<PrefetchSession>>>,
}

pub(crate) trait HasClientIp {
    /// `None` for a unix socket.
    fn ip(&self) -> Option<IpAddr>;
}

impl HasClientIp for SocketAddr {
    fn ip(&self) -> Option<IpAddr> {
        Some(SocketAddr::ip(self).to_canonical())
    }
}

impl HasClientIp for tokio::net::unix::SocketAddr {
    fn ip(&self) -> Option<IpAddr> {
        None
    }
}

impl ConnectedClient {
    pub(super) fn new(address: &impl HasClientIp) -> Self {
        Self {
            ip: address.ip(),
            sessions: Mutex::default(),
        }
    }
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

/// Whether the client is local and not a proxy. A proxy is recognised by its headers, or by HTTP/1.0 as nginx uses.
fn is_from_loopback(head: &Parts) -> bool {
    let proxy_headers = [
        "x-forwarded-for",
        "x-real-ip",
        FORWARDED.as_str(),
        VIA.as_str(),
    ];
    let is_sent = |name: &&str| head.headers.contains_key(*name);
    let is_proxied = proxy_headers.iter().any(is_sent) || head.version < Version::HTTP_11;
    let client = head.extensions.get::<Arc<ConnectedClient>>();
    let ip = client.and_then(|client| client.ip);
    !is_proxied && ip.is_none_or(|ip| ip.is_loopback())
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

/// The maximum sessions of one connection. Nix uses the same connection for all caches of a node.
const SESSIONS_MAX: usize = 16;
const USER_AGENT_LEN_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use hyper::Request;

    use super::*;

    #[test]
    fn only_nix_on_loopback_without_a_proxy_is_local() {
        let is_local = |address: &str, agent: &str, header: &str, version| {
            let client = Arc::new(ConnectedClient::new(
                &address.parse::<SocketAddr>().unwrap(),
            ));
            let request = Request::get("/").version(version).extension(client);
            let request = request.header(USER_AGENT, agent).header(header, "x");
            let (head, ()) = request.body(()).unwrap().into_parts();
            NixRequest::from_head(&head).is_some_and(|nix| nix.is_local())
        };
        let nix = "curl/8.4.0 Nix/2.18.1";
        let http = Version::HTTP_11;
        assert!(is_local("127.0.0.1:1", nix, "accept", http));
        assert!(is_local(
            "[::ffff:127.0.0.1]:1",
            "curl/8 Lix/2.91.0",
            "accept",
            http
        ));
        assert!(!is_local("10.0.0.1:1", nix, "accept", http));
        assert!(!is_local("127.0.0.1:1", "curl/8.4.0", "accept", http));
        assert!(!is_local("127.0.0.1:1", nix, "x-forwarded-for", http));
        assert!(!is_local("127.0.0.1:1", nix, "accept", Version::HTTP_10));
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
