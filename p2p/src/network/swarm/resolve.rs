//! Resolves the host names in multiaddrs with the system's resolver.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::multiaddr::is_named;

const DEADLINE: Duration = Duration::from_secs(3);

/// The most IP addresses that are tried for one name.
const RESOLVED_MAX: usize = 4;

/// Replaces host names with their IP addresses, dropping names that do not resolve.
pub(super) async fn resolve(addresses: &[Multiaddr]) -> Vec<Multiaddr> {
    let (named, mut resolved): (Vec<_>, Vec<_>) = addresses.iter().cloned().partition(is_named);
    let lookups = named
        .iter()
        .map(|address| timeout(DEADLINE, look_up(address)));
    for found in join_all(lookups).await {
        match found {
            Ok(found) => resolved.extend(found.unwrap_or_default()),
            Err(_) => tracing::debug!(?addresses, "a name was not resolved in time"),
        }
    }
    resolved
}

async fn look_up(address: &Multiaddr) -> Option<Vec<Multiaddr>> {
    let (host, has_right_family): (_, fn(&SocketAddr) -> bool) = match address.iter().next()? {
        Protocol::Dns(host) => (host, |_| true),
        Protocol::Dns4(host) => (host, SocketAddr::is_ipv4),
        Protocol::Dns6(host) => (host, SocketAddr::is_ipv6),
        _ => return None,
    };
    let found = lookup_host((&*host, 0))
        .await
        .inspect_err(|error| tracing::debug!(host = &*host, %error, "resolve"))
        .ok()?
        .filter(has_right_family)
        .take(RESOLVED_MAX);
    let with_ip = |found: SocketAddr| address.replace(0, |_| Some(found.ip().into()));
    found.map(with_ip).collect()
}
