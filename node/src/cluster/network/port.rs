//! Chooses the port for members. A node that is run by hand may be the second on its machine, so it
//! leaves the default port to whoever has it.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use crate::cluster::files::{ClusterFileError, ClusterFiles};
use crate::local::Local;

/// The address at which a node that enters a cluster listens for members. Blocks on the disk.
pub(crate) fn choose(local: &Local) -> Result<Option<SocketAddr>, ClusterFileError> {
    let Some(mut address) = replaceable(local) else {
        return Ok(local.config.cluster.listen);
    };
    address.set_port(kept(local).unwrap_or(address.port()));
    // Without a free port, the error of the taken one says more.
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

/// Like [`choose`], for a later start. A member does not leave the default port, which firewalls
/// and other members may name.
pub(crate) fn resume(local: &Local) -> Result<Option<SocketAddr>, ClusterFileError> {
    match kept(local) {
        Some(_) => choose(local),
        None => Ok(local.config.cluster.listen),
    }
}

/// The default port, if the node has chosen another. Blocks on the disk.
pub(crate) fn replaced(local: &Local) -> Option<u16> {
    kept(local)?;
    Some(replaceable(local)?.port())
}

/// The default address, unless the owner or a service manager counts on its port.
fn replaceable(local: &Local) -> Option<SocketAddr> {
    let config = &local.config.cluster;
    if config.is_listen_set || !config.announce.is_empty() || local.config.is_of_service() {
        return None;
    }
    config.listen
}

fn kept(local: &Local) -> Option<u16> {
    ClusterFiles::new(&local.data).port()
}

fn is_taken(address: SocketAddr) -> bool {
    // The machine may lack IPv6, or keep its ports apart from those of IPv4.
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
