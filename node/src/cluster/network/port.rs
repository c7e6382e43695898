//! Chooses the TCP port on which this node listens for members. A node that is run by hand may be the second on its
//! machine, so it picks a free port if the default one is taken, and saves it for later starts.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use crate::cluster::files::{ClusterFileError, ClusterFiles};
use crate::local_node::LocalNode;

/// Chooses the listen address of a node that is entering a cluster. Blocks on the disk.
pub(crate) fn choose_listen_address(
    local: &LocalNode,
) -> Result<Option<SocketAddr>, ClusterFileError> {
    let Some(mut address) = replaceable_address(local) else {
        return Ok(local.config.cluster.listen);
    };
    address.set_port(saved_port(local).unwrap_or(address.port()));
    // If no port is free, the taken one stays, because its bind error tells the user more.
    if is_taken(address)
        && let Some(port) = free_port(address)
    {
        ClusterFiles::new(&local.data).write_port(port)?;
        let taken = address.port();
        tracing::debug!("TCP port {taken} is taken: members connect to port {port} from now on");
        address.set_port(port);
    }
    Ok(Some(address))
}

/// Chooses the listen address at a later start. A member that has used the default port keeps it, because firewalls and
/// other members may name it.
pub(crate) fn resume_listen_address(
    local: &LocalNode,
) -> Result<Option<SocketAddr>, ClusterFileError> {
    match saved_port(local) {
        Some(_) => choose_listen_address(local),
        None => Ok(local.config.cluster.listen),
    }
}

/// Returns the default port if the node has chosen another one. Blocks on the disk.
pub(crate) fn replaced_default_port(local: &LocalNode) -> Option<u16> {
    saved_port(local)?;
    Some(replaceable_address(local)?.port())
}

/// Returns the listen address if its port may be replaced: it is the default, no address is configured to be announced
/// to members, and the node is not a system service.
fn replaceable_address(local: &LocalNode) -> Option<SocketAddr> {
    let config = &local.config.cluster;
    if config.is_listen_set || !config.announce.is_empty() || local.config.is_system_service() {
        return None;
    }
    config.listen
}

fn saved_port(local: &LocalNode) -> Option<u16> {
    ClusterFiles::new(&local.data).port()
}

fn is_taken(address: SocketAddr) -> bool {
    // IPv4 is tried too, because the machine may have no IPv6, or may keep the ports of the two apart.
    [address.ip(), Ipv4Addr::UNSPECIFIED.into()]
        .into_iter()
        .filter_map(|ip| TcpListener::bind((ip, address.port())).err())
        .any(|error| error.kind() == ErrorKind::AddrInUse)
}

fn free_port(address: SocketAddr) -> Option<u16> {
    let listener = TcpListener::bind((address.ip(), 0))
        .or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)));
    Some(listener.ok()?.local_addr().ok()?.port())
}
