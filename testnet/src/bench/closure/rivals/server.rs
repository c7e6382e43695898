//! Starts each of the compared cache servers, on the near or the far host of a link.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use attic_node_core::api::sharing::SharingStatus;
use rustix::process::Pid;
use tempfile::TempDir;

use crate::bench::closure::origin::SignedCorpus;
use crate::bench::{cpu, mib, progress};
use crate::http::Request;
use crate::jwt::{AtticTokenClaims, TokenSigningKey};
use crate::link::TwoHostLink;
use crate::netns::NetnsHandle;
use crate::nginx::NginxServer;
use crate::nix::NixClient;
use crate::node::TestNode;
use crate::program::{self, ServerProcess, rss_peak, until};
use crate::seed::TestRng;
use crate::sys::{read_trimmed, temp_dir};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ComparedServer {
    Node,
    Attic,
    NodeWithAtticClient,
    Harmonia,
    /// Serves the files that `nix copy` writes: plain on the loopback, and with zstd across a link.
    Nginx,
    /// Nix asks its node, which asks a member. CPU and bytes are those of both.
    SharedStore,
}

impl ComparedServer {
    /// The sides whose programs the environment names.
    pub(super) fn available() -> Vec<ComparedServer> {
        let mut sides = vec![
            ComparedServer::Node,
            ComparedServer::Nginx,
            ComparedServer::SharedStore,
        ];
        for (side, variables) in [
            (ComparedServer::Attic, vec![ATTICD, ATTIC]),
            (ComparedServer::NodeWithAtticClient, vec![ATTIC]),
            (ComparedServer::Harmonia, vec![HARMONIA]),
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
            ComparedServer::Node => "attic-node",
            ComparedServer::Attic => "attic",
            ComparedServer::NodeWithAtticClient => "with attic's client",
            ComparedServer::Harmonia => "harmonia",
            ComparedServer::Nginx => "nginx",
            ComparedServer::SharedStore => "from a member's Nix store",
        }
    }

    pub(super) fn start(self, link: &TwoHostLink, origin: &SignedCorpus) -> RunningCacheServer {
        match self {
            ComparedServer::Node => node(link, origin),
            ComparedServer::Attic => attic(link, origin),
            ComparedServer::NodeWithAtticClient => node_with_attic_client(link, origin),
            ComparedServer::Harmonia => harmonia(&link.near(), RIVAL, origin),
            ComparedServer::Nginx => {
                let root = origin.static_cache("none");
                // Otherwise each miss would cost a line in the error log.
                let start = || NginxServer::start(RIVAL.ip(), &root, None, "log_not_found off;");
                RunningCacheServer::of_nginx(link.near().enter(start), origin)
            }
            ComparedServer::SharedStore => shared_store(link, origin),
        }
    }

    /// Starts a server that has the corpus on the far host. With nodes, Nix asks a second one on the near host.
    /// Returns `None` for the sides that are only compared on one host.
    pub(super) fn start_across(
        self,
        link: &TwoHostLink,
        origin: &SignedCorpus,
    ) -> Option<RunningCacheServer> {
        match self {
            ComparedServer::Node => {
                let member = link.member("");
                member.push(&[&origin.root]).succeeds();
                let receiver = link.receiver_of_cache(&member, origin.path_count, "");
                Some(RunningCacheServer::of_nodes(vec![receiver, member], None))
            }
            ComparedServer::SharedStore => {
                let key = origin.key.public.clone();
                let config = format!("[nix-store]\npublic-keys = [{key:?}]\n");
                let nodes = link.share_store(&origin.store, &origin.key, &config);
                Some(RunningCacheServer {
                    key,
                    ..RunningCacheServer::of_nodes(nodes.into(), None)
                })
            }
            ComparedServer::Harmonia => {
                let address = SocketAddr::new(link.far_address(), RIVAL.port());
                Some(harmonia(&link.far(), address, origin))
            }
            ComparedServer::Nginx => {
                let nginx = link.serve_http(&origin.static_cache("zstd"));
                Some(RunningCacheServer::of_nginx(nginx, origin))
            }
            ComparedServer::Attic | ComparedServer::NodeWithAtticClient => None,
        }
    }
}

/// A binary cache, stopped when dropped.
pub(super) struct RunningCacheServer {
    pub(super) address: SocketAddr,
    /// The path of the cache's URL.
    pub(super) prefix: &'static str,
    pub(super) key: String,
    /// `None` if it serves a Nix store or static files.
    pub(super) push: Option<PreparedPush>,
    processes: ServerProcesses,
}

enum ServerProcesses {
    Nodes(Vec<TestNode>),
    Rival {
        daemon: ServerProcess,
        _dir: TempDir,
    },
    Nginx {
        _server: NginxServer,
    },
}

impl RunningCacheServer {
    fn of_nodes(nodes: Vec<TestNode>, push: Option<PreparedPush>) -> RunningCacheServer {
        RunningCacheServer {
            address: nodes[0].address(),
            prefix: "/main",
            key: nodes[0].public_key("main"),
            push,
            processes: ServerProcesses::Nodes(nodes),
        }
    }

    fn of_nginx(nginx: NginxServer, origin: &SignedCorpus) -> RunningCacheServer {
        RunningCacheServer {
            address: nginx.address(),
            prefix: "",
            key: origin.key.public.clone(),
            push: None,
            processes: ServerProcesses::Nginx { _server: nginx },
        }
    }

    pub(super) fn cpu_seconds(&self) -> f64 {
        self.pids().into_iter().map(cpu::of_process).sum()
    }

    /// Of its largest process.
    pub(super) fn peak_mib(&self) -> f64 {
        let peak = self.pids().into_iter().filter_map(rss_peak).max();
        mib(peak.expect("the server is running"))
    }

    fn pids(&self) -> Vec<Pid> {
        match &self.processes {
            ServerProcesses::Nodes(nodes) => nodes.iter().map(TestNode::pid).collect(),
            ServerProcesses::Rival { daemon, .. } => vec![daemon.pid()],
            ServerProcesses::Nginx { .. } => unreachable!("only nginx's speed is measured"),
        }
    }
}

/// A push of the corpus, ready to run.
pub(super) struct PreparedPush {
    command: Command,
    /// The server's.
    pub(super) data_dir: PathBuf,
    /// Holds the login of attic's client.
    _user: Option<NixClient>,
}

impl PreparedPush {
    fn by_attic(user: NixClient, origin: &SignedCorpus, data_dir: &Path) -> PreparedPush {
        PreparedPush {
            command: user.command(&program_from_env(ATTIC), &["push", "main", &origin.root]),
            data_dir: data_dir.to_owned(),
            _user: Some(user),
        }
    }

    pub(super) fn run(&mut self) {
        program::run(&mut self.command).succeeds();
    }
}

fn node(link: &TwoHostLink, origin: &SignedCorpus) -> RunningCacheServer {
    let node = link.receiver("");
    let push = PreparedPush {
        command: node.cli().push_command(&[&origin.root]),
        data_dir: node.data_dir().to_owned(),
        _user: None,
    };
    RunningCacheServer::of_nodes(vec![node], Some(push))
}

fn node_with_attic_client(link: &TwoHostLink, origin: &SignedCorpus) -> RunningCacheServer {
    let node = link.receiver("");
    let token = node.issue_token("bench", &["--pull", "main", "--push", "main"]);
    let user = attic_login(link, node.address(), &token);
    let push = PreparedPush::by_attic(user, origin, node.data_dir());
    RunningCacheServer::of_nodes(vec![node], Some(push))
}

fn shared_store(link: &TwoHostLink, origin: &SignedCorpus) -> RunningCacheServer {
    let key = origin.key.public.clone();
    let root = origin.store.physical_path("/");
    // Two nodes on one host need free ports. The first line continues `[mesh]`.
    let listen = "listen = '127.0.0.1:0'";
    let config = format!("{listen}\n[http]\n{listen}\n[nix-store]\npublic-keys = [{key:?}]\n");
    let member = link.receiver(&format!("{config}share = true\nroot = {root:?}\n"));
    let receiver = link.joined_receiver(&member, &config);
    until("the receiver to have the member's filter", || {
        receiver.api_get::<SharingStatus>("nix-store").sources == 1
    });
    RunningCacheServer {
        key,
        ..RunningCacheServer::of_nodes(vec![receiver, member], None)
    }
}

fn attic(link: &TwoHostLink, origin: &SignedCorpus) -> RunningCacheServer {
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
    let token_key = TokenSigningKey::hs256(&mut TestRng::new(1));
    let secret = read_trimmed(Path::new(&token_key.file()));
    let mut command = link.near().command(program_from_env(ATTICD));
    command
        .args(["--config", CONFIG])
        .env("ATTIC_SERVER_TOKEN_HS256_SECRET_BASE64", secret);
    let daemon = start_rival(&link.near(), RIVAL, &mut command, dir.path(), &config);

    let user = attic_login(
        link,
        RIVAL,
        &token_key.sign(&AtticTokenClaims::all("bench")),
    );
    user.run_ok(
        &program_from_env(ATTIC),
        &["cache", "create", "main", "--public"],
    );
    let info = user.run_ok(&program_from_env(ATTIC), &["cache", "info", "main"]);
    let key = info
        .stderr
        .split_whitespace()
        .find(|word| word.starts_with("main:"));
    RunningCacheServer {
        address: RIVAL,
        prefix: "/main",
        key: key.expect("attic prints the public key").to_owned(),
        push: Some(PreparedPush::by_attic(user, origin, dir.path())),
        processes: ServerProcesses::Rival { daemon, _dir: dir },
    }
}

fn harmonia(host: &NetnsHandle, address: SocketAddr, origin: &SignedCorpus) -> RunningCacheServer {
    let dir = temp_dir();
    let store = origin.store.physical_path("/nix/store");
    let secret = origin.key.secret_file();
    let config =
        format!("bind = '{address}'\nreal_nix_store = {store:?}\nsign_key_paths = [{secret:?}]");
    let mut command = host.command(program_from_env(HARMONIA));
    command.env("CONFIG_FILE", CONFIG).env("RUST_LOG", "warn");
    let daemon = start_rival(host, address, &mut command, dir.path(), &config);
    RunningCacheServer {
        address,
        prefix: "",
        key: origin.key.public.clone(),
        push: None,
        processes: ServerProcesses::Rival { daemon, _dir: dir },
    }
}

fn start_rival(
    host: &NetnsHandle,
    address: SocketAddr,
    command: &mut Command,
    dir: &Path,
    config: &str,
) -> ServerProcess {
    fs::write(dir.join(CONFIG), config).expect("write a configuration");
    let daemon = ServerProcess::start(command.current_dir(dir), &dir.join("log"));
    daemon.wait_for("the server to answer", || {
        host.enter(|| Request::get("/").send(address).ok())
    });
    daemon
}

fn attic_login(link: &TwoHostLink, server: SocketAddr, token: &str) -> NixClient {
    let user = NixClient::host().in_netns(link.near());
    let url = format!("http://{server}");
    user.run_ok(&program_from_env(ATTIC), &["login", "bench", &url, token]);
    user
}

fn program_from_env(variable: &str) -> String {
    env::var(variable).expect("only sides with their programs are started")
}

const ATTICD: &str = "ATTIC_NODE_BENCH_ATTICD";
const ATTIC: &str = "ATTIC_NODE_BENCH_ATTIC";
const HARMONIA: &str = "ATTIC_NODE_BENCH_HARMONIA";
const CONFIG: &str = "server.toml";
/// Free, since each turn has a new network namespace.
const RIVAL: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);
