//! Finds the node of a data directory, and checks that it is still the process that listens at the recorded address, so
//! that the admin token is never sent to another program.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use attic_node_core::config::data_dir::DataDir;
use attic_node_core::config::{Config, UnixSocketSetting};
use attic_node_core::prerequisites::is_absent_address;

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
    /// The node's Unix socket, if it has to be used because `address` is not an address of this machine.
    socket: Option<PathBuf>,
}

impl LocalNodeCheck {
    /// The node that runs with `config`. If it is not serving, its address is assumed to be `http.listen`.
    pub(crate) fn from_config(config: &Config) -> Self {
        let data = DataDir::new(&config.data_dir);
        let address = serving_address(&data).unwrap_or(config.http.listen);
        let socket = match &config.http.unix_socket {
            _ if !is_absent_address(address.ip()) => None,
            UnixSocketSetting::Off => None,
            UnixSocketSetting::At(path) => Some(path.clone()),
            UnixSocketSetting::InDataDir => Some(data.socket()),
        };
        Self {
            socket,
            data,
            address,
        }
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
