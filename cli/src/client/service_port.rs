//! Checks, before a token is sent, that no other account has taken the port of the node that runs as a system service.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use rustix::process::geteuid;

use crate::client::error::{ClientError, Result};

/// The port of the service, for a user who cannot look into its data directory.
#[derive(Clone, Debug)]
pub(crate) struct PortOwnerCheck {
    pub(crate) port: u16,
    pub(crate) data_dir: PathBuf,
    /// The Unix socket on which the node serves local users who have no token.
    pub(crate) guest_socket: PathBuf,
}

impl PortOwnerCheck {
    /// Checks that the port is open, and that only the service's user, root or this user listens on it.
    pub(super) fn check(&self) -> Result<()> {
        let not_running = || ClientError::NotRunning(self.data_dir.clone());
        let Ok(listeners) = listening_users(self.port) else {
            // macOS does not say who listens. There, a node that serves on its socket is taken to have its port too.
            let connected = UnixStream::connect(&self.guest_socket);
            return connected.map(drop).map_err(|_| not_running());
        };
        if listeners.is_empty() {
            return Err(not_running());
        }
        // The service's user is the owner of its data directory.
        let service = self.data_dir.metadata().map_or(0, |dir| dir.uid());
        let trusted = [0, service, geteuid().as_raw()];
        let port = self.port;
        match listeners.into_iter().find(|user| !trusted.contains(user)) {
            Some(user) => Err(ClientError::PortTaken { port, user }),
            None => Ok(()),
        }
    }
}

/// The users that listen on a TCP port, at any address.
fn listening_users(port: u16) -> io::Result<Vec<u32>> {
    let mut users = listeners_in(BufReader::new(File::open("/proc/net/tcp")?), port)?;
    // Missing if IPv6 is turned off.
    if let Ok(table) = File::open("/proc/net/tcp6") {
        users.extend(listeners_in(BufReader::new(table), port)?);
    }
    Ok(users)
}

/// **Source**: `proc_net_tcp` in the documentation of Linux. Listening sockets come first.
fn listeners_in(table: impl BufRead, port: u16) -> io::Result<Vec<u32>> {
    let suffix = format!(":{port:04X}");
    let mut users = Vec::new();
    for line in table.lines().skip(1) {
        let line = line?;
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, address, _, LISTENING, _, _, _, user, ..] = fields[..] else {
            break;
        };
        if address.ends_with(&suffix) {
            users.push(user.parse().map_err(io::Error::other)?);
        }
    }
    Ok(users)
}

const LISTENING: &str = "0A";

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn the_listener_of_a_port_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert!(listening_users(port).unwrap().contains(&geteuid().as_raw()));
    }

    #[test]
    fn only_listeners_of_that_port_count() {
        let table = "sl local_address rem_address st\n\
            0: 0100007F:1E41 00000000:0000 0A 0:0 0:0 0 998 0 1\n\
            1: 0100007F:1E42 00000000:0000 0A 0:0 0:0 0 999 0 2\n\
            2: 00000000:1E41 00000000:0000 0A 0:0 0:0 0 1000 0 3\n\
            3: 0100007F:1E41 0100007F:9000 01 0:0 0:0 0 1001 0 4\n";
        assert_eq!(listeners_in(table.as_bytes(), 7745).unwrap(), [998, 1000]);
    }
}
