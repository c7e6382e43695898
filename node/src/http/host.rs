//! The allowlist for the `Host` header, which prevents DNS rebinding.
//!
//! A web page can resolve its own name to this machine's loopback address, and then reach the node as its own origin.
//! Those requests carry the page's name. An IP address or `localhost` cannot be rebound.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Lower-case names that are allowed besides IP addresses and `localhost`.
pub(crate) struct AllowedHosts(pub(crate) Vec<String>);

impl AllowedHosts {
    /// Checks the value of a `Host` header, or the authority of an absolute target.
    pub(crate) fn allow(&self, authority: &[u8]) -> bool {
        let Ok(authority) = str::from_utf8(authority.trim_ascii()) else {
            return false;
        };
        let host = without_port(authority);
        if parse_ip(host).is_some() || host.eq_ignore_ascii_case("localhost") {
            return true;
        }
        let host = host.trim_suffix('.');
        self.0.iter().any(|name| name.eq_ignore_ascii_case(host))
    }
}

/// Whether the value of a `Host` header means the client's own machine.
pub(super) fn is_loopback(authority: &[u8]) -> bool {
    let host = without_port(str::from_utf8(authority.trim_ascii()).unwrap_or_default());
    match parse_ip(host) {
        Some(ip) => ip.to_canonical().is_loopback() || ip.is_unspecified(),
        None => host.eq_ignore_ascii_case("localhost"),
    }
}

/// The port in the value of a `Host` header, if it has one.
pub(super) fn port_of(authority: &[u8]) -> Option<u16> {
    let authority = str::from_utf8(authority.trim_ascii()).ok()?;
    authority.rsplit_once(':')?.1.parse().ok()
}

/// Strips a numeric port. Any other suffix stays, so that the host matches no allowed name.
fn without_port(authority: &str) -> &str {
    let before_digits = authority.trim_end_matches(|last: char| last.is_ascii_digit());
    before_digits.strip_suffix(':').unwrap_or(authority)
}

fn parse_ip(host: &str) -> Option<IpAddr> {
    let bracketed = host.strip_prefix('[');
    match bracketed.and_then(|rest| rest.strip_suffix(']')) {
        Some(host) => host.parse::<Ipv6Addr>().ok().map(IpAddr::V6),
        None => host.parse::<Ipv4Addr>().ok().map(IpAddr::V4),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_listed_names_are_allowed() {
        let hosts = AllowedHosts(vec!["cache.lan".to_owned()]);
        let allowed = [
            "127.0.0.1",
            "127.0.0.1:7745",
            "10.1.2.3:80",
            "[::1]",
            "[::1]:7745",
            "localhost",
            "LocalHost:7745",
            "cache.lan",
            "Cache.LAN.:1",
        ];
        for host in allowed {
            assert!(hosts.allow(host.as_bytes()), "{host}");
        }
        let refused = [
            "",
            ":80",
            "evil.example",
            "localhost.evil.example",
            "evil.example:7745",
            "127.0.0.1.evil.example",
            "127.1",
            "0x7f.0.0.1",
            "::1",
            "[127.0.0.1]",
            "[::1",
            "cache.lan:x",
            "cache.lan:x1",
            "cache.lan:1:2",
            "cache.lan1",
            "[::1]80",
            "user@cache.lan",
            "cache.lan/",
            "a:cache.lan",
        ];
        for host in refused {
            assert!(!hosts.allow(host.as_bytes()), "{host}");
        }
        assert!(!hosts.allow(b"\xff"));
    }
}
