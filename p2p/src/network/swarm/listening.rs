//! Opens the listen addresses. One that this machine does not have yet, such as a VPN's, is opened when it appears.

use std::io;
use std::net::TcpListener;

use libp2p::core::transport::TransportError;
use libp2p::swarm::Swarm;

use crate::multiaddr::socket_address;
use crate::network::behaviour::Behaviour;
use crate::network::error::NetworkStartError;
use crate::network::swarm::SwarmTask;
use crate::network::swarm::state::PersistentNetworkState;

impl SwarmTask<'_> {
    /// Runs every second. A failure that lasts is logged only once.
    pub(super) fn listen_on_new_addresses(&mut self) {
        let outcome = listen(&mut self.swarm, self.state);
        if let Err(error) = &outcome
            && !self.has_listen_error
        {
            let error = error as &dyn std::error::Error;
            tracing::warn!(error, "members cannot connect yet");
        }
        self.has_listen_error = outcome.is_err();
    }
}

/// Listens on each configured address that exists and has no listener yet.
pub(crate) fn listen(
    swarm: &mut Swarm<Behaviour>,
    state: &mut PersistentNetworkState,
) -> Result<(), NetworkStartError> {
    let mut free = Vec::new();
    // All are checked before any is opened, because an IPv6 socket may also claim the IPv4 port.
    for (index, address) in state.options.listen.iter().enumerate() {
        if state.listeners.values().any(|open| *open == index) {
            continue;
        }
        // libp2p enables port reuse, so two programs of one user would split the connections between
        // them. Binding without reuse shows whether the port is free.
        let socket = socket_address(address).ok_or(io::ErrorKind::Unsupported.into());
        match socket.and_then(TcpListener::bind) {
            Ok(_) => free.push((index, address)),
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
            Err(source) => {
                let address = address.clone();
                return Err(NetworkStartError::Listen { address, source });
            }
        }
    }
    for (index, address) in free {
        let listener = swarm.listen_on(address.clone()).map_err(|error| {
            let source = match error {
                TransportError::Other(source) => source,
                TransportError::MultiaddrNotSupported(_) => io::ErrorKind::Unsupported.into(),
            };
            let address = address.clone();
            NetworkStartError::Listen { address, source }
        })?;
        state.listeners.insert(listener, index);
    }
    Ok(())
}
