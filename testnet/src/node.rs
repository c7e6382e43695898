//! Starts and controls a real `attic-node up` process for a test.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::thread;

use attic_node_core::api::{CacheView, ClusterView, NodeStatus, UsageReply};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::cli::CliUser;
use crate::http::{Connection, Request, Response};
use crate::netns::NetnsHandle;
use crate::program::{self, ProgramOutcome, ServerProcess, soon};
use crate::proxy::FaultProxy;
use crate::served::{self, NarReadResult};
use crate::sys::{disk_bytes_below, files_below, read_trimmed, temp_dir, write_private};
use crate::upload::SyntheticUpload;

/// A configuration that listens for peers on a free port and discovers no other test's nodes.
pub const ISOLATED: &str = "[mesh]\nlisten = \"127.0.0.1:0\"\nmdns = false\n";

/// A node with a data directory of its own, killed when dropped.
///
/// Its log is printed if the test fails.
#[derive(Debug)]
pub struct TestNode {
    dir: TempDir,
    data_dir: PathBuf,
    process: Option<ServerProcess>,
    address: SocketAddr,
    cli: CliUser,
    netns: NetnsHandle,
}

impl TestNode {
    /// A node with the default configuration, ready.
    #[track_caller]
    pub fn start() -> TestNode {
        TestNode::with_config("")
    }

    /// A node with this configuration file, ready.
    #[track_caller]
    pub fn with_config(config: &str) -> TestNode {
        TestNode::new(None, config, NetnsHandle::machine(), &[])
    }

    /// A ready node that has made a cluster of its own.
    #[track_caller]
    pub fn start_founder(config: &str) -> TestNode {
        let node = TestNode::with_config(config);
        node.run_ok(&["cluster", "init"]);
        node
    }

    /// A node on a host of its own, with more in its environment, ready. In a namespace it listens
    /// on the port that the program chooses by itself.
    #[track_caller]
    pub fn on_host(netns: NetnsHandle, config: &str, env: &[(&str, &str)]) -> TestNode {
        TestNode::new(None, config, netns, env)
    }

    /// A ready node using `data_dir`.
    #[track_caller]
    pub fn at(data_dir: &Path, config: &str) -> TestNode {
        TestNode::new(Some(data_dir), config, NetnsHandle::machine(), &[])
    }

    /// A ready node whose process and commands are those of another build.
    #[track_caller]
    pub fn of_program(program: &Path) -> TestNode {
        let mut node = TestNode::stopped(None, NetnsHandle::machine(), &[]);
        node.cli.use_program(program);
        node.configure("");
        node.start_again();
        node
    }

    #[track_caller]
    fn new(
        data_dir: Option<&Path>,
        config: &str,
        netns: NetnsHandle,
        env: &[(&str, &str)],
    ) -> TestNode {
        let mut node = TestNode::stopped(data_dir, netns, env);
        node.configure(config);
        node.start_again();
        node
    }

    fn stopped(data_dir: Option<&Path>, netns: NetnsHandle, env: &[(&str, &str)]) -> TestNode {
        let dir = temp_dir();
        let data_dir = data_dir.map_or_else(|| dir.path().join("data"), Path::to_owned);
        TestNode {
            cli: CliUser::new(&data_dir, &dir.path().join("config.toml"), &netns, env),
            dir,
            data_dir,
            process: None,
            address: SocketAddr::from(([127, 0, 0, 1], 0)),
            netns,
        }
    }

    /// Starts it after [`kill`](TestNode::kill) or [`stop`](TestNode::stop), on another port, and
    /// waits until it is ready.
    #[track_caller]
    pub fn start_again(&mut self) {
        assert!(self.process.is_none(), "the node is running");
        // Do not mistake a killed process's address file for the new address.
        let file = self.data_dir.join("address");
        overwrite_with_blanks(&file);
        let process = ServerProcess::start(&mut self.up_command(), &self.log_file());
        self.address = process.wait_for("the node to be ready", || {
            let address = fs::read_to_string(&file).ok()?.trim().parse().ok()?;
            let ready = self.netns.enter(|| Request::get("/readyz").send(address));
            (ready.ok()?.status == 200).then_some(address)
        });
        self.process = Some(process);
    }

    /// Kills the node and starts it again.
    #[track_caller]
    pub fn crash_and_restart(&mut self) {
        self.kill();
        self.start_again();
    }

    /// `attic-node up` as this node is started.
    pub fn up_command(&self) -> Command {
        let mut command = self.cli.command(&["up"]);
        if self.netns.namespace().is_none() {
            command.args(["--listen", "127.0.0.1:0"]);
        }
        command.arg("--data-dir").arg(&self.data_dir);
        command
    }

    /// Replaces the configuration file, effective from the next start.
    pub fn configure(&self, config: &str) {
        fs::write(self.dir.path().join("config.toml"), config).expect("write a configuration");
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Sends SIGTERM and returns the exit status.
    #[track_caller]
    pub fn stop(&mut self) -> ExitStatus {
        self.process.take().expect("the node is running").stop()
    }

    /// Sends SIGSTOP: connections stay open but get no response.
    #[track_caller]
    pub fn freeze(&self) {
        kill_process(self.pid(), Signal::STOP).expect("signal the node");
    }

    /// Resumes the node after [`freeze`](TestNode::freeze).
    #[track_caller]
    pub fn thaw(&self) {
        kill_process(self.pid(), Signal::CONT).expect("signal the node");
    }

    /// Its process id.
    #[track_caller]
    pub fn pid(&self) -> Pid {
        self.process.as_ref().expect("the node is running").pid()
    }

    /// The current listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The host it runs on.
    pub fn netns(&self) -> &NetnsHandle {
        &self.netns
    }

    /// URL of one of its caches.
    pub fn url(&self, cache: &str) -> String {
        format!("http://{}/{cache}", self.address)
    }

    /// The data directory.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Everything it logged so far.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    /// Its admin token.
    #[track_caller]
    pub fn token(&self) -> String {
        read_trimmed(&self.data_dir.join("admin-token"))
    }

    /// The secret key of the cluster that it made.
    #[track_caller]
    pub fn cluster_key(&self) -> String {
        fs::read_to_string(self.data_dir.join("cluster/cluster.key")).expect("the cluster's key")
    }

    /// Rebuilds a cluster on this node from the bucket alone.
    #[track_caller]
    pub fn rebuild_cluster(&self, cluster_key: &str) {
        let file = write_private(&self.dir.path().join("cluster.key"), cluster_key);
        self.run_ok(&["cluster", "rebuild", "--from-s3", "--cluster-key", &file]);
    }

    /// Its user on this machine.
    pub fn cli(&self) -> &CliUser {
        &self.cli
    }

    /// [`CliUser::run`] as its user.
    #[track_caller]
    pub fn run(&self, args: &[&str]) -> ProgramOutcome {
        self.cli.run(args)
    }

    /// [`CliUser::run_ok`] as its user.
    #[track_caller]
    pub fn run_ok(&self, args: &[&str]) -> ProgramOutcome {
        self.cli.run_ok(args)
    }

    /// A user who has the admin token, and reaches the node only through `proxy`.
    pub fn cli_through(&self, proxy: &FaultProxy) -> CliUser {
        self.user_with(&[
            ("ATTIC_NODE_ENDPOINT", &proxy.endpoint()),
            ("ATTIC_NODE_TOKEN", &self.token()),
        ])
    }

    /// A token for somebody, with these options of `token create`.
    #[track_caller]
    pub fn issue_token(&self, subject: &str, rights: &[&str]) -> String {
        let create = ["token", "create", "--sub", subject, "--validity", "1d"];
        let created = self.cli.run_ok(&[&create, rights].concat());
        created.stdout.trim().to_owned()
    }

    /// Another user on this machine, with an empty home and more in the environment.
    pub fn user_with(&self, env: &[(&str, &str)]) -> CliUser {
        let config = self.dir.path().join("config.toml");
        CliUser::new(&self.data_dir, &config, &self.netns, env)
    }

    /// Pushes paths to its cache `main`.
    #[track_caller]
    pub fn push<P: AsRef<str>>(&self, paths: &[P]) -> ProgramOutcome {
        self.cli.push(paths)
    }

    /// Pushes a path, and waits until the bucket has it.
    #[track_caller]
    pub fn push_durably(&self, cache: &str, path: &str) {
        self.run_ok(&["push", "--wait", "durable", cache, path]);
    }

    /// Uploads a path as `nix copy` would, and checks that it is accepted.
    #[track_caller]
    pub fn publish(&self, cache: &str, upload: &SyntheticUpload) {
        for request in upload.requests(cache) {
            self.send_as_admin(request).assert_accepted();
        }
    }

    /// `GET target` without a token.
    #[track_caller]
    pub fn get(&self, target: &str) -> Response {
        self.send(Request::get(target))
    }

    /// Requests the narinfo of a path without a token.
    #[track_caller]
    pub fn narinfo(&self, cache: &str, path: &str) -> Response {
        self.send(Request::narinfo(cache, path))
    }

    /// The target of a path's NAR in `main`, as its narinfo names it.
    pub fn nar_target(&self, path: &str) -> String {
        format!("/main/{}", self.narinfo("main", path).fields()["URL"])
    }

    /// The `FileSize` of a path in `main`.
    pub fn file_size(&self, path: &str) -> u64 {
        let fields = self.narinfo("main", path).fields();
        fields["FileSize"].parse().expect("a size")
    }

    /// A request to the admin API, `POST` when it has a body.
    #[track_caller]
    pub fn api(&self, target: &str, body: Option<&str>) -> Response {
        let target = format!("/_node/v1/{target}");
        self.send_as_admin(match body {
            None => Request::get(&target),
            Some(body) => Request::post(&target, body).header("Content-Type", "application/json"),
        })
    }

    /// Parses the response to an admin API `GET`. Panics unless the status is 200.
    #[track_caller]
    pub fn api_get<T: serde::de::DeserializeOwned>(&self, target: &str) -> T {
        let response = self.api(target, None);
        let text = response.text();
        assert_eq!(response.status, 200, "{text}");
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }

    /// Connects from the node's own host.
    #[track_caller]
    pub fn connect(&self) -> Connection {
        let open = || Connection::open(self.address);
        self.netns.enter(open).expect("connect to the node")
    }

    /// Sends a request over a connection of its own.
    #[track_caller]
    pub fn send(&self, request: Request) -> Response {
        self.connect().send(&request).expect("the node answers")
    }

    /// Sends a request with the admin token.
    #[track_caller]
    pub fn send_as_admin(&self, request: Request) -> Response {
        self.send(request.token(&self.token()))
    }

    /// Its view of its cluster, once it is in one.
    #[track_caller]
    pub fn view(&self) -> ClusterView {
        let view = || serde_json::from_slice(&self.api("cluster", None).body).ok();
        soon("the node to be in a cluster", view)
    }

    /// Its peer id. A current status would make the node query its peers, which keeps unneeded connections open.
    #[track_caller]
    pub fn id(&self) -> String {
        self.api_get::<NodeStatus>("status?recent=true").peer_id
    }

    /// The node's status.
    #[track_caller]
    pub fn status(&self) -> NodeStatus {
        self.api_get("status")
    }

    /// The node's storage usage.
    #[track_caller]
    pub fn usage(&self) -> UsageReply {
        self.api_get("usage")
    }

    /// Public key of one of its caches.
    #[track_caller]
    pub fn public_key(&self, cache: &str) -> String {
        self.api_get::<CacheView>(&format!("caches/{cache}"))
            .public_key
    }

    /// Reads a path (or its hash part) from its cache `main` as Nix would, and checks every byte.
    #[track_caller]
    pub fn read(&self, path: &str) -> NarReadResult {
        served::read(path, |request| self.send(request))
    }

    /// Like [`read`](TestNode::read), for a path that must be served whole. Returns its NAR.
    #[track_caller]
    pub fn read_complete(&self, path: &str) -> Vec<u8> {
        match self.read(path) {
            NarReadResult::Complete(nar) => nar,
            other => panic!("{other:?} for {path}"),
        }
    }

    /// One value of its `/metrics`, by name and labels as written there.
    #[track_caller]
    pub fn metric(&self, name: &str) -> Option<f64> {
        self.get("/metrics").metric(name)
    }

    /// The value of the gauge or counter `attic_node_mesh_<name>`, which must exist.
    #[track_caller]
    pub fn cluster_metric(&self, name: &str) -> f64 {
        let scrape = self.get("/metrics");
        let gauge = scrape.metric(&format!("attic_node_mesh_{name}"));
        let counter = scrape.metric(&format!("attic_node_mesh_{name}_total"));
        gauge.or(counter).expect(name)
    }

    /// Peak resident memory in bytes.
    #[track_caller]
    pub fn rss_peak(&self) -> u64 {
        program::rss_peak(self.pid()).expect("the node is running")
    }

    /// Its pack files, sorted.
    pub fn packs(&self) -> Vec<PathBuf> {
        let mut packs = files_below(&self.data_dir);
        packs.retain(|path| path.extension() == Some("pack".as_ref()));
        packs
    }

    /// Bytes of its pack files.
    pub fn pack_bytes(&self) -> u64 {
        let metas = self.packs().into_iter().flat_map(fs::metadata);
        metas.map(|meta| meta.len()).sum()
    }

    /// Bytes that its data directory takes on the disk, holes not counted.
    pub fn disk_bytes(&self) -> u64 {
        disk_bytes_below(&self.data_dir)
    }

    fn log_file(&self) -> PathBuf {
        self.dir.path().join("log")
    }
}

/// Overwrites a file, if it is there, with as many blanks: on a full disk it keeps its space.
fn overwrite_with_blanks(path: &Path) {
    if let Ok(text) = fs::read(path) {
        let file = File::options().write(true).open(path).expect("open");
        file.write_all_at(&vec![b' '; text.len()], 0)
            .expect("overwrite");
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            eprintln!("--- log of the node at {}\n{}---", self.address, self.log());
        }
    }
}

/// Lets clients read `main` without a token, also over https and through a proxy.
pub const PUBLIC_MAIN: &str = "[[cache]]\nname = \"main\"\npublic = true\n";
