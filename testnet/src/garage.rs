//! Garage: the S3 server of the end-to-end tests.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::http::Request;
use crate::netns::NetnsHandle;
use crate::program::{self, ServerProcess};
use crate::s3::S3Access;
use crate::seed::TestRng;
use crate::sys::{free_loopback, temp_dir};
use crate::tools;

/// A Garage of one node with a bucket and a key, killed when dropped.
#[derive(Debug)]
pub struct GarageServer {
    process: Option<ServerProcess>,
    program: PathBuf,
    dir: TempDir,
    netns: NetnsHandle,
    access: S3Access,
}

impl GarageServer {
    /// Starts Garage on a free loopback address and waits until it is ready.
    #[track_caller]
    pub fn start() -> GarageServer {
        let [a, b, c] = free_loopback(200, &[S3_PORT, RPC_PORT, ADMIN_PORT]);
        GarageServer::start_on(NetnsHandle::machine(), [a, b, c, 200].into())
    }

    /// As [`start`](GarageServer::start), on a host and at an address of it that has no Garage yet.
    #[track_caller]
    pub fn start_on(netns: NetnsHandle, address: IpAddr) -> GarageServer {
        let program = tools::garage();
        let dir = temp_dir();
        let mut random = TestRng::for_test("garage");
        let access = S3Access {
            endpoint: format!("http://{}", SocketAddr::new(address, S3_PORT)),
            region: REGION.to_owned(),
            bucket: BUCKET.to_owned(),
            key_id: format!("GK{}", hex(&random.bytes(12))),
            secret: hex(&random.bytes(32)),
            key_dir: temp_dir().into(),
        };
        let config = configuration(dir.path(), address, &hex(&random.bytes(32)));
        fs::write(dir.path().join("garage.toml"), config).expect("write garage.toml");
        let mut garage = GarageServer {
            process: None,
            program,
            dir,
            netns,
            access,
        };
        garage.spawn();
        garage.set_up();
        garage.wait_until_ready();
        garage
    }

    /// The bucket's endpoint and credentials.
    pub fn access(&self) -> &S3Access {
        &self.access
    }

    /// Runs a command of Garage, split at spaces.
    #[track_caller]
    pub fn run(&self, words: &str) {
        program::run(&mut self.command(words)).succeeds();
    }

    /// Gives the bucket a new access key, and deletes the old one.
    #[track_caller]
    pub fn replace_key(&mut self) {
        self.run(&format!("key delete --yes {}", self.access.key_id));
        let mut random = TestRng::for_test("garage's second key");
        // With a fixed seed, these bytes made the first key.
        random.bytes(12);
        self.access.key_id = format!("GK{}", hex(&random.bytes(12)));
        self.access.secret = hex(&random.bytes(32));
        self.allow_key();
    }

    /// Sends SIGSTOP: connections stay open but get no response.
    #[track_caller]
    pub fn freeze(&self) {
        self.daemon().signal(Signal::STOP);
    }

    /// Resumes the server after [`freeze`](GarageServer::freeze).
    #[track_caller]
    pub fn thaw(&self) {
        self.daemon().signal(Signal::CONT);
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Restarts after [`kill`](GarageServer::kill) with the same data and address, and waits until ready.
    #[track_caller]
    pub fn start_again(&mut self) {
        assert!(self.process.is_none(), "garage is running");
        self.spawn();
        self.wait_until_ready();
    }

    fn spawn(&mut self) {
        let mut command = self.command("server");
        let log = self.dir.path().join("log");
        self.process = Some(ServerProcess::start(
            command.env("RUST_LOG", "garage=warn"),
            &log,
        ));
    }

    /// Creates the layout, the bucket and the key.
    #[track_caller]
    fn set_up(&mut self) {
        let mut id = self.command("node id --quiet");
        let mut status = self.command("status");
        let node = self.daemon().wait_for("garage to have an id", || {
            let id = program::run(&mut id).stdout;
            let name = id.trim().split_once('@')?.0.to_owned();
            program::run(&mut status).status.success().then_some(name)
        });
        self.run(&format!("layout assign -z z -c 10G {node}"));
        self.run("layout apply --version 1");
        self.run(&format!("bucket create {BUCKET}"));
        self.allow_key();
    }

    #[track_caller]
    fn allow_key(&self) {
        let S3Access { key_id, secret, .. } = &self.access;
        self.run(&format!("key import --yes -n test {key_id} {secret}"));
        self.run(&format!(
            "bucket allow --read --write --owner {BUCKET} --key {key_id}"
        ));
    }

    #[track_caller]
    fn wait_until_ready(&self) {
        self.daemon().wait_for("garage to answer", || {
            let request = || Request::get("/").send(self.access.address());
            (self.netns.enter(request).ok()?.status < 500).then_some(())
        });
    }

    #[track_caller]
    fn daemon(&self) -> &ServerProcess {
        self.process.as_ref().expect("garage is running")
    }

    fn command(&self, words: &str) -> Command {
        let mut command = self.netns.command(&self.program);
        command.arg("-c").arg(self.dir.path().join("garage.toml"));
        command.args(words.split(' '));
        command
    }
}

fn configuration(dir: &Path, address: IpAddr, rpc_secret: &str) -> String {
    let dir = dir.display();
    let at = |port| SocketAddr::new(address, port);
    let s3 = at(S3_PORT);
    let rpc = at(RPC_PORT);
    let admin = at(ADMIN_PORT);
    format!(
        "metadata_dir = \"{dir}/meta\"
        data_dir = \"{dir}/data\"
        db_engine = \"lmdb\"
        replication_factor = 1
        compression_level = \"none\"
        rpc_bind_addr = \"{rpc}\"
        rpc_public_addr = \"{rpc}\"
        rpc_secret = \"{rpc_secret}\"
        [s3_api]
        s3_region = \"{REGION}\"
        api_bind_addr = \"{s3}\"
        root_domain = \".s3.garage.localhost\"
        [admin]
        api_bind_addr = \"{admin}\"\n"
    )
}

fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

const REGION: &str = "garage";
const BUCKET: &str = "attic";
const S3_PORT: u16 = 3900;
const RPC_PORT: u16 = 3901;
const ADMIN_PORT: u16 = 3903;
