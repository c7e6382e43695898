//! Moto: a second S3 implementation, to avoid depending on one server's quirks. It ignores
//! credentials and stores everything in memory.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::http::Request;
use crate::netns::NetnsHandle;
use crate::program::ServerProcess;
use crate::s3::S3Access;
use crate::sys::temp_dir;
use crate::tools;

/// A moto with a bucket, killed when dropped.
#[derive(Debug)]
pub struct MotoServer {
    _process: ServerProcess,
    access: S3Access,
}

impl MotoServer {
    /// Starts moto on a free port and waits until it is ready.
    #[track_caller]
    pub fn start() -> MotoServer {
        MotoServer::start_on(&NetnsHandle::machine(), Ipv4Addr::LOCALHOST.into())
    }

    /// As [`start`](MotoServer::start), on a host and at an address of it.
    #[track_caller]
    pub fn start_on(netns: &NetnsHandle, address: IpAddr) -> MotoServer {
        let mut command = netns.command(tools::moto());
        command.args(["-H", &address.to_string(), "-p", "0"]);
        let dir = temp_dir();
        let _process = ServerProcess::start(&mut command, &dir.path().join("log"));
        let address: SocketAddr = _process.wait_for_logged("Running on http://", '\n');
        let made = netns.enter(|| Request::put(&format!("/{BUCKET}"), "").send(address));
        assert_eq!(made.expect("moto answers").status, 200);
        let access = S3Access {
            endpoint: format!("http://{address}"),
            region: "us-east-1".to_owned(),
            bucket: BUCKET.to_owned(),
            key_id: "any".to_owned(),
            secret: "any".to_owned(),
            key_dir: dir.into(),
        };
        MotoServer { _process, access }
    }

    /// The bucket's endpoint and credentials.
    pub fn access(&self) -> &S3Access {
        &self.access
    }
}

const BUCKET: &str = "attic";
