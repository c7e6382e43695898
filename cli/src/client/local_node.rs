//! Finds the node of a data directory, and checks that it is still the process that listens at the recorded address, so
//! that the admin token is never sent to another program.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use attic_node_core::config::data_dir::DataDir;
use attic_node_core::config::{Config, UnixSocketSetting};
use attic_node_core::prerequisites::is_absent_address;

use crate::client::address::Endpoint;
use crate::client::error::{ClientError, Result};

/// The node that runs on a data directory of this machine.
///
/// After a node is killed, another program may take its port, and the stale `address` file then
/// points to that program. A running node holds the directory lock and removes the file before it
/// stops listening, so the file is trusted only while the lock is held.
#[derive(Clone, Debug)]
pub(crate) struct LocalNodeCheck {
    data: DataDir,
    address: SocketAddr,
    /// The node's Unix socket, if it was named, or has to be used because `address` is not an address of this machine.
    socket: Option<PathBuf>,
}

impl LocalNodeCheck {
    /// The node that runs with `config`. If it is not serving, its address is assumed to be `http.listen`.
    pub(crate) fn from_config(config: &Config) -> Self {
        let data = DataDir::new(&config.data_dir);
        let address = serving_address(&data).unwrap_or(config.http.listen);
        let socket = if is_absent_address(address.ip()) {
            configured_socket(config)
        } else {
            None
        };
        Self {
            socket,
            data,
            address,
        }
    }

    /// The node that runs with `config`, if it is running and is itself the listener at `endpoint`.
    pub(crate) fn at_endpoint(config: &Config, endpoint: &Endpoint) -> Option<Self> {
        let mut node = Self::from_config(config);
        let is_listener = if let Some(named) = endpoint.unix_socket() {
            node.socket = configured_socket(config);
            node.socket()?.canonicalize().ok()? == named.canonicalize().ok()?
        } else if endpoint.is_https() {
            config.http.tls_certificate.is_some() && reaches(endpoint, config.http.tls_listen)
        } else {
            reaches(endpoint, node.address)
        };
        if !is_listener || !node.data.is_in_use().ok()? {
            return None;
        }
        Some(node)
    }

    pub(crate) fn address(&self) -> SocketAddr {
        connectable_address(self.address)
    }

    pub(crate) fn socket(&self) -> Option<&Path> {
        self.socket.as_deref()
    }

    /// Checks that the node is running at the expected address. Accesses two small files.
    pub(super) fn check(&self) -> Result<()> {
        if self.socket.is_some() && self.data.is_in_use()? {
            return Ok(());
        }
        let now = serving_address(&self.data)?;
        if now == self.address {
            return Ok(());
        }
        let before = self.address;
        Err(ClientError::Moved { before, now })
    }
}

fn configured_socket(config: &Config) -> Option<PathBuf> {
    match &config.http.unix_socket {
        UnixSocketSetting::Off => None,
        UnixSocketSetting::At(path) => Some(path.clone()),
        UnixSocketSetting::InDataDir => Some(DataDir::new(&config.data_dir).socket()),
    }
}

/// Whether a connection to `endpoint` ends at the socket that is bound to `listen` on this machine. No host name but
/// `localhost` counts, since others decide what it resolves to.
fn reaches(endpoint: &Endpoint, listen: SocketAddr) -> bool {
    if endpoint.port() != Some(listen.port()) {
        return false;
    }
    let host = endpoint.host().unwrap_or_default();
    if host == "localhost" {
        let ip = connectable_address(listen).ip();
        return ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST;
    }
    let Ok(ip) = host.parse::<IpAddr>() else {
        return false;
    };
    let target = connectable_address(SocketAddr::new(ip, listen.port()));
    // The wildcard of IPv6 covers IPv4 too.
    let is_covered = listen.ip().is_unspecified() && (listen.is_ipv6() || target.is_ipv4());
    (is_covered || target == listen) && is_on_this_machine(target)
}

/// Asks the routing table, and sends nothing. Binding would prove nothing on a machine with `ip_nonlocal_bind`.
fn is_on_this_machine(target: SocketAddr) -> bool {
    let wildcard: IpAddr = match target {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let source = UdpSocket::bind((wildcard, 0)).and_then(|socket| {
        socket.connect(target)?;
        socket.local_addr()
    });
    target.ip().is_loopback() || source.is_ok_and(|source| source.ip() == target.ip())
}

/// The address to connect to from this machine. A wildcard address maps to loopback.
pub(crate) fn connectable_address(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}

/// Reads the address that the node has recorded in `data`. Fails if no node runs there, or it is not serving yet.
pub(crate) fn serving_address(data: &DataDir) -> Result<SocketAddr> {
    if !data.is_in_use()? {
        return Err(ClientError::NotRunning(data.root().to_owned()));
    }
    let text = fs::read_to_string(data.address()).ok();
    text.and_then(|text| text.trim().parse().ok())
        .ok_or_else(|| ClientError::NotServing(data.root().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_reaches_a_listener_only_at_its_port_and_addresses() {
        for (endpoint, listen, expected) in [
            ("http://127.0.0.1:7745", "127.0.0.1:7745", true),
            ("http://localhost:7745", "127.0.0.1:7745", true),
            ("http://localhost", "[::]:80", true),
            ("http://127.0.0.2:7745", "0.0.0.0:7745", true),
            ("http://0.0.0.0:7745", "0.0.0.0:7745", true),
            ("http://127.0.0.1:7745", "[::]:7745", true),
            ("http://127.0.0.1:7746", "127.0.0.1:7745", false),
            ("http://127.0.0.2:7745", "127.0.0.1:7745", false),
            ("http://localhost:7745", "127.0.0.2:7745", false),
            ("http://[::1]:7745", "0.0.0.0:7745", false),
            ("http://cache.example.org:7745", "0.0.0.0:7745", false),
        ] {
            let found = reaches(&endpoint.parse().unwrap(), listen.parse().unwrap());
            assert_eq!(found, expected, "{endpoint} to {listen}");
        }
    }
}
