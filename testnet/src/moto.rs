//! Moto: a second S3 implementation, to avoid depending on one server's quirks. It ignores
//! credentials and stores everything in memory.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::http::Request;
use crate::netns::Netns;
use crate::program::Daemon;
use crate::s3::S3Access;
use crate::sys::temp_dir;
use crate::tools;

/// A moto with a bucket, killed when dropped.
#[derive(Debug)]
pub struct Moto {
    _process: Daemon,
    access: S3Access,
}

impl Moto {
    /// Starts moto on a free port and waits until it is ready.
    #[track_caller]
    pub fn start() -> Moto {
        Moto::start_on(&Netns::machine(), Ipv4Addr::LOCALHOST.into())
    }

    /// As [`start`](Moto::start), on a host and at an address of it.
    #[track_caller]
    pub fn start_on(place: &Netns, address: IpAddr) -> Moto {
        let mut command = place.command(tools::moto());
        command.args(["-H", &address.to_string(), "-p", "0"]);
        let dir = temp_dir();
        let _process = Daemon::start(&mut command, &dir.path().join("log"));
        let address: SocketAddr = _process.wait_for_logged("Running on http://", '\n');
        let made = place.enter(|| Request::put(&format!("/{BUCKET}"), "").send(address));
        assert_eq!(made.expect("moto answers").status, 200);
        let access = S3Access {
            endpoint: format!("http://{address}"),
            region: "us-east-1".to_owned(),
            bucket: BUCKET.to_owned(),
            key_id: "any".to_owned(),
            secret: "any".to_owned(),
            key_dir: dir.into(),
        };
        Moto { _process, access }
    }

    /// The bucket's endpoint and credentials.
    pub fn access(&self) -> &S3Access {
        &self.access
    }
}

const BUCKET: &str = "attic";
