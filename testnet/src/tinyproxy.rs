//! Runs Tinyproxy, an HTTP proxy that requires a password, for tests.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;

use tempfile::TempDir;

use crate::program::ServerProcess;
use crate::sys::temp_dir;

/// A running proxy, killed when dropped.
#[derive(Debug)]
pub struct TinyproxyServer {
    _process: ServerProcess,
    address: SocketAddr,
    dir: TempDir,
}

impl TinyproxyServer {
    /// The password in its URL.
    pub const PASSWORD: &str = "proxysecret";

    /// Starts one on an address of this thread's network.
    #[track_caller]
    pub fn start(ip: IpAddr) -> TinyproxyServer {
        let dir = temp_dir();
        // It takes no port 0, so take one that was free a moment ago.
        let free = TcpListener::bind((ip, 0)).and_then(|listener| listener.local_addr());
        let address = free.expect("bind a free port");
        let config = dir.path().join("config");
        let text = format!(
            "Listen {ip}\nPort {}\nLogLevel Connect\nBasicAuth user {}\n",
            address.port(),
            Self::PASSWORD
        );
        fs::write(&config, text).expect("write");
        let process = ServerProcess::start(
            Command::new("tinyproxy").args(["-d", "-c"]).arg(config),
            &dir.path().join("log"),
        );
        process.wait_for("tinyproxy to listen", || TcpStream::connect(address).ok());
        TinyproxyServer {
            _process: process,
            address,
            dir,
        }
    }

    /// Its URL, with user and password.
    pub fn url(&self) -> String {
        format!("http://user:{}@{}", Self::PASSWORD, self.address)
    }

    /// Has a line for each request.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).expect("read the log")
    }
}
