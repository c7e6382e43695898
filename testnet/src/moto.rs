//! Moto: a second S3 implementation, to avoid depending on one server's quirks. It ignores
//! credentials and stores everything in memory.

use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::{Child, Stdio};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use crate::http::Request;
use crate::netns::Place;
use crate::s3::{S3Access, program_in_cache};

/// A moto with a bucket, killed when dropped.
#[derive(Debug)]
pub struct Moto {
    process: Child,
    access: S3Access,
}

impl Moto {
    /// Starts moto on a free port and waits until it is ready. If moto is not installed, reports
    /// `what` as skipped and returns `None`, or panics, depending on [`WANTED`](crate::s3::WANTED).
    #[track_caller]
    pub fn start(what: &str) -> Option<Moto> {
        Moto::start_on(&Place::machine(), Ipv4Addr::LOCALHOST.into(), what)
    }

    /// As [`start`](Moto::start), on a host and at an address of it.
    #[track_caller]
    pub fn start_on(place: &Place, address: IpAddr, what: &str) -> Option<Moto> {
        let program = program_in_cache("attic-node-moto", "bin/moto_server", what)?;
        let mut command = place.command(program);
        command
            .args(["-H", &address.to_string(), "-p", "0"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut process = command.spawn().expect("start moto");
        let (said, address) = channel();
        let stderr = BufReader::new(process.stderr.take().expect("it is piped"));
        // Reads to the end, or moto would wait for room in the pipe.
        thread::spawn(move || {
            let mut said = Some(said);
            for line in stderr.lines().map_while(Result::ok) {
                let found = line
                    .split_once("Running on http://")
                    .map(|(_, rest)| rest.trim());
                let found = found.and_then(|address| address.parse::<SocketAddr>().ok());
                if let Some((said, address)) = said.as_ref().zip(found) {
                    said.send(address).ok();
                }
                if found.is_some() {
                    said = None;
                }
            }
        });
        let address = address
            .recv_timeout(PATIENCE)
            .expect("moto says where it listens");
        let made = place.enter(|| Request::put(&format!("/{BUCKET}"), "").send(address));
        assert_eq!(made.expect("moto answers").status, 200);
        let access = S3Access {
            endpoint: format!("http://{address}"),
            region: "us-east-1".to_owned(),
            bucket: BUCKET.to_owned(),
            key_id: "any".to_owned(),
            secret: "any".to_owned(),
        };
        Some(Moto { process, access })
    }

    /// The bucket's endpoint and credentials.
    pub fn access(&self) -> &S3Access {
        &self.access
    }
}

impl Drop for Moto {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

const BUCKET: &str = "attic";
/// Startup timeout, allowing for a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);
