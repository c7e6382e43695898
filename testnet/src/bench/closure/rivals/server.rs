//! Starts each of the compared cache servers on the near host of a link.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use attic_node_core::api::sharing::SharingStatus;
use rustix::process::Pid;
use tempfile::TempDir;

use crate::bench::closure::origin::Origin;
use crate::bench::{cpu, mib, progress};
use crate::http::Request;
use crate::jwt::{Claims, TokenKey};
use crate::link::Link;
use crate::nix::NixClient;
use crate::node::TestNode;
use crate::program::{self, Daemon, rss_peak, until};
use crate::seed::TestRng;
use crate::sys::{read_trimmed, temp_dir};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    Node,
    Attic,
    NodeWithAtticClient,
    Harmonia,
    /// Nix asks its node, which asks a member. CPU and bytes are those of both.
    SharedStore,
}

impl Side {
    /// The sides whose programs the environment names.
    pub(super) fn available() -> Vec<Side> {
        let mut sides = vec![Side::Node, Side::SharedStore];
        for (side, variables) in [
            (Side::Attic, vec![ATTICD, ATTIC]),
            (Side::NodeWithAtticClient, vec![ATTIC]),
            (Side::Harmonia, vec![HARMONIA]),
        ] {
            match variables.iter().find(|name| env::var_os(name).is_none()) {
                Some(name) => progress(&format!("{name} is not set, left out: {}", side.name())),
                None => sides.push(side),
            }
        }
        sides
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Side::Node => "attic-node",
            Side::Attic => "attic",
            Side::NodeWithAtticClient => "with attic's client",
            Side::Harmonia => "harmonia",
            Side::SharedStore => "from a member's Nix store",
        }
    }

    pub(super) fn start(self, link: &Link, origin: &Origin) -> Server {
        match self {
            Side::Node => node(link, origin),
            Side::Attic => attic(link, origin),
            Side::NodeWithAtticClient => node_with_attic_client(link, origin),
            Side::Harmonia => harmonia(link, origin),
            Side::SharedStore => shared_store(link, origin),
        }
    }
}

/// A binary cache, stopped when dropped.
pub(super) struct Server {
    pub(super) address: SocketAddr,
    /// The path of the cache's URL.
    pub(super) prefix: &'static str,
    pub(super) key: String,
    /// `None` if it serves a Nix store.
    pub(super) push: Option<Push>,
    processes: Processes,
}

enum Processes {
    Nodes(Vec<TestNode>),
    Rival { daemon: Daemon, _dir: TempDir },
}

impl Server {
    fn of_nodes(nodes: Vec<TestNode>, push: Option<Push>) -> Server {
        Server {
            address: nodes[0].address(),
            prefix: "/main",
            key: nodes[0].public_key("main"),
            push,
            processes: Processes::Nodes(nodes),
        }
    }

    pub(super) fn cpu_seconds(&self) -> f64 {
        self.pids().into_iter().map(cpu::of).sum()
    }

    /// Of its largest process.
    pub(super) fn peak_mib(&self) -> f64 {
        let peak = self.pids().into_iter().filter_map(rss_peak).max();
        mib(peak.expect("the server is running"))
    }

    fn pids(&self) -> Vec<Pid> {
        match &self.processes {
            Processes::Nodes(nodes) => nodes.iter().map(TestNode::pid).collect(),
            Processes::Rival { daemon, .. } => vec![daemon.pid()],
        }
    }
}

/// A push of the corpus, ready to run.
pub(super) struct Push {
    command: Command,
    /// The server's.
    pub(super) data_dir: PathBuf,
    /// Holds the login of attic's client.
    _user: Option<NixClient>,
}

impl Push {
    fn by_attic(user: NixClient, origin: &Origin, data_dir: &Path) -> Push {
        Push {
            command: user.command(&named(ATTIC), &["push", "main", &origin.root]),
            data_dir: data_dir.to_owned(),
            _user: Some(user),
        }
    }

    pub(super) fn run(&mut self) {
        program::run(&mut self.command).succeeds();
    }
}

fn node(link: &Link, origin: &Origin) -> Server {
    let node = link.receiver("");
    let push = Push {
        command: node.cli().push_command(&[&origin.root]),
        data_dir: node.data_dir().to_owned(),
        _user: None,
    };
    Server::of_nodes(vec![node], Some(push))
}

fn node_with_attic_client(link: &Link, origin: &Origin) -> Server {
    let node = link.receiver("");
    let token = node.issue_token("bench", &["--pull", "main", "--push", "main"]);
    let user = attic_login(link, node.address(), &token);
    let push = Push::by_attic(user, origin, node.data_dir());
    Server::of_nodes(vec![node], Some(push))
}

fn shared_store(link: &Link, origin: &Origin) -> Server {
    let key = origin.key.public.clone();
    let root = origin.store.physical("/");
    // Two nodes on one host need free ports. The first line continues `[mesh]`.
    let listen = "listen = '127.0.0.1:0'";
    let config = format!("{listen}\n[http]\n{listen}\n[nix-store]\npublic-keys = [{key:?}]\n");
    let member = link.receiver(&format!("{config}share = true\nroot = {root:?}\n"));
    let receiver = link.joined_receiver(&member, &config);
    until("the receiver to have the member's filter", || {
        receiver.api_get::<SharingStatus>("nix-store").sources == 1
    });
    Server {
        key,
        ..Server::of_nodes(vec![receiver, member], None)
    }
}

fn attic(link: &Link, origin: &Origin) -> Server {
    let dir = temp_dir();
    let data = dir.path().display();
    // The values of the configuration that atticd writes at its first start.
    let config = format!(
        "listen = '{RIVAL}'
        database.url = 'sqlite://{data}/server.db?mode=rwc'
        storage = {{ type = 'local', path = '{data}/storage' }}
        compression.type = 'zstd'
        chunking = {{ nar-size-threshold = 65536, min-size = 16384, avg-size = 65536, max-size = 262144 }}"
    );
    let token_key = TokenKey::hs256(&mut TestRng::new(1));
    let secret = read_trimmed(Path::new(&token_key.file()));
    let mut command = link.near().command(named(ATTICD));
    command
        .args(["--config", CONFIG])
        .env("ATTIC_SERVER_TOKEN_HS256_SECRET_BASE64", secret);
    let daemon = start_rival(link, &mut command, dir.path(), &config);

    let user = attic_login(link, RIVAL, &token_key.sign(&Claims::all("bench")));
    user.run_ok(&named(ATTIC), &["cache", "create", "main", "--public"]);
    let info = user.run_ok(&named(ATTIC), &["cache", "info", "main"]);
    let key = info
        .stderr
        .split_whitespace()
        .find(|word| word.starts_with("main:"));
    Server {
        address: RIVAL,
        prefix: "/main",
        key: key.expect("attic prints the public key").to_owned(),
        push: Some(Push::by_attic(user, origin, dir.path())),
        processes: Processes::Rival { daemon, _dir: dir },
    }
}

fn harmonia(link: &Link, origin: &Origin) -> Server {
    let dir = temp_dir();
    let store = origin.store.physical("/nix/store");
    let secret = origin.key.secret_file();
    let config =
        format!("bind = '{RIVAL}'\nreal_nix_store = {store:?}\nsign_key_paths = [{secret:?}]");
    let mut command = link.near().command(named(HARMONIA));
    command.env("CONFIG_FILE", CONFIG).env("RUST_LOG", "warn");
    let daemon = start_rival(link, &mut command, dir.path(), &config);
    Server {
        address: RIVAL,
        prefix: "",
        key: origin.key.public.clone(),
        push: None,
        processes: Processes::Rival { daemon, _dir: dir },
    }
}

fn start_rival(link: &Link, command: &mut Command, dir: &Path, config: &str) -> Daemon {
    fs::write(dir.join(CONFIG), config).expect("write a configuration");
    let daemon = Daemon::start(command.current_dir(dir), &dir.join("log"));
    daemon.wait_for("the server to answer", || {
        link.near().enter(|| Request::get("/").send(RIVAL).ok())
    });
    daemon
}

fn attic_login(link: &Link, server: SocketAddr, token: &str) -> NixClient {
    let user = NixClient::host().at(link.near());
    let url = format!("http://{server}");
    user.run_ok(&named(ATTIC), &["login", "bench", &url, token]);
    user
}

fn named(variable: &str) -> String {
    env::var(variable).expect("only sides with their programs are started")
}

const ATTICD: &str = "ATTIC_NODE_BENCH_ATTICD";
const ATTIC: &str = "ATTIC_NODE_BENCH_ATTIC";
const HARMONIA: &str = "ATTIC_NODE_BENCH_HARMONIA";
const CONFIG: &str = "server.toml";
/// Free, since each turn has a new network namespace.
const RIVAL: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);
