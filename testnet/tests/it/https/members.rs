//! Members that reach a server only through its public URL.

use std::fs;
use std::net::Ipv4Addr;

use attic_node_core::api::cluster::PeerRoute;
use attic_node_core::api::{PeerState, PeerView};
use testnet::nix::random_path;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::{self, soon, until};
use testnet::tinyproxy::TinyproxyServer;

use crate::docs::example;
use crate::https::HttpsFixture;
use crate::support::narinfo_status;

impl HttpsFixture {
    fn with_own_tls(mesh: &str) -> HttpsFixture {
        let https = example("guides/configuration.md", "In the node");
        HttpsFixture::new("https://localhost:7747", &format!("{https}\n{mesh}"))
    }

    fn with_nginx_below_a_path(version: &str, headers: &str) -> HttpsFixture {
        HttpsFixture::with_nginx_upstream("server 127.0.0.1:7745;", version, headers)
    }

    /// `mesh_upstream` says where nginx sends the members' requests.
    fn with_nginx_upstream(mesh_upstream: &str, version: &str, headers: &str) -> HttpsFixture {
        let url = "https://localhost/nix";
        let config = format!("[http]\npublic-url = '{url}'\n{NO_TCP}");
        let server = format!(
            "upstream mesh {{ {mesh_upstream} }}
            server {{
                listen 443 ssl;
                ssl_certificate /etc/ssl/cache.example.org/cert.pem;
                ssl_certificate_key /etc/ssl/cache.example.org/key.pem;
                proxy_http_version {version};
                proxy_next_upstream off;
                proxy_set_header Host $host;
                {headers}
                location /nix/ {{ proxy_pass http://127.0.0.1:7745/; }}
                location /nix/_node/v1/mesh {{ proxy_pass http://mesh/_node/v1/mesh; }}
            }}"
        );
        let mut site = HttpsFixture::new(url, "").start_nginx(&server);
        // `doctor` has the server open its own URL.
        site.node.stop();
        site.node = site.start_trusting(&config);
        until("nginx to answer", || {
            site.cli(url, "ca.pem", &["du"]).status.success()
        });
        site
    }

    /// Starts a node that no other node can dial.
    fn start_laptop(&self, more_config: &str) -> TestNode {
        self.start_trusting(&format!(
            "{ISOLATED}[http]\nlisten = '127.0.0.1:0'\n{more_config}"
        ))
    }

    /// Starts another node on the server's host, which trusts the server's certificate.
    pub(super) fn start_trusting(&self, config: &str) -> TestNode {
        let authority = self.dir.path().join("ca.pem");
        let env = [("SSL_CERT_FILE", authority.to_str().unwrap())];
        TestNode::on_host(self.node.netns().clone(), config, &env)
    }

    fn invite(&self, options: &[&str]) -> String {
        let args = [&["invite", "--write", "main"], options].concat();
        self.node.run_ok(&args).stdout.trim().to_owned()
    }

    pub(super) fn join_laptop(&self, options: &[&str]) -> TestNode {
        let laptop = self.start_laptop("");
        laptop.run_ok(&["join", &self.invite(options)]);
        laptop
    }
}

#[track_caller]
fn wait_for_peer(node: &TestNode, other: &TestNode) -> PeerView {
    let id = other.id();
    soon("two members to connect", || {
        let peers: Vec<PeerView> = node.api_get("peers");
        let mut peers = peers.into_iter();
        peers.find(|peer| peer.node.to_string() == id && peer.state == PeerState::Connected)
    })
}

#[track_caller]
fn assert_path_travels(from: &TestNode, to: &TestNode, name: &str) {
    until("the key of main", || {
        from.view().caches.iter().any(|cache| cache.writable)
    });
    let path = random_path(name, 2 << 20);
    from.push(&[&path]).succeeds();
    until("the path to be known", || narinfo_status(to, &path) == 200);
    to.read_complete(&path);
}

#[test]
fn a_member_joins_and_exchanges_paths_over_the_servers_own_tls() {
    let site = HttpsFixture::with_own_tls(NO_TCP);
    let laptop = site.join_laptop(&[]);
    assert_path_travels(&site.node, &laptop, "own-tls-down");
    assert_path_travels(&laptop, &site.node, "own-tls-up");
    for (node, other) in [(&laptop, &site.node), (&site.node, &laptop)] {
        let url = wait_for_peer(node, other).url;
        assert_eq!(url.as_deref(), Some("https://localhost:7747/"));
        node.run_ok(&["peers"]).prints("over https");
    }
}

#[test]
fn members_behind_nginx_below_a_path_reach_each_other_through_the_server() {
    let site = HttpsFixture::with_nginx_below_a_path("1.1", WEBSOCKET_HEADERS);
    let first = site.join_laptop(&[]);
    let second = site.join_laptop(&["--open"]);
    let route = wait_for_peer(&first, &second).route;
    assert_eq!(route, Some(PeerRoute::Relayed));
    assert_path_travels(&first, &second, "nginx-relayed");
    let report = site.node.run(&["doctor"]);
    assert!(
        !report.stdout.contains("Members cannot connect"),
        "{report}"
    );
}

#[test]
fn a_join_outlasts_a_bad_gateway() {
    // nginx takes these in turns, so it answers the first request with status 502.
    let upstream = "server 127.0.0.1:1 max_fails=0; server 127.0.0.1:7745;";
    let site = HttpsFixture::with_nginx_upstream(upstream, "1.1", WEBSOCKET_HEADERS);
    let laptop = site.join_laptop(&[]);
    assert!(wait_for_peer(&laptop, &site.node).url.is_some());
}

#[test]
fn a_join_outlasts_a_hub_that_is_too_busy_for_its_first_dial() {
    let site = HttpsFixture::with_nginx_below_a_path("1.1", WEBSOCKET_HEADERS);
    let ticket = site.invite(&[]);
    let laptop = site.start_laptop("");
    site.node.freeze();
    let joining = program::start(&mut laptop.cli().command(&["join", &ticket]));
    // The frozen node accepts nothing, so each dial adds a connection to its queue.
    until("a second dial", || {
        let listed = program::run(&mut site.shell("ss -Hltn sport = :7745")).stdout;
        let queued = listed.split_whitespace().nth(1).unwrap();
        queued.parse::<u32>().unwrap() >= 2
    });
    site.node.thaw();
    joining.wait().succeeds();
}

#[test]
fn invite_names_the_url() {
    let site = HttpsFixture::with_own_tls(NO_TCP);
    for args in [&["invite"][..], &["invite", "--open"]] {
        let invited = site.node.run_ok(args);
        invited.prints("from home and hosted CI, at https://localhost:7747/");
    }
}

#[test]
fn a_member_remembers_the_url_across_restarts() {
    let mut site = HttpsFixture::with_own_tls(NO_TCP);
    let mut laptop = site.join_laptop(&[]);
    laptop.stop();
    site.node.crash_and_restart();
    laptop.start_again();
    assert!(wait_for_peer(&laptop, &site.node).url.is_some());
}

#[test]
fn a_backup_is_restored_through_the_url() {
    let site = HttpsFixture::with_own_tls(NO_TCP);
    site.invite(&[]);
    let backup = site.dir.path().join("backup");
    let backup = backup.to_str().unwrap();
    site.node.run_ok(&["cluster", "backup", backup]);
    let laptop = site.start_laptop("");
    laptop.run_ok(&["cluster", "restore", backup]);
}

#[test]
fn a_member_joins_through_a_web_proxy_and_outlasts_it() {
    let site = HttpsFixture::with_own_tls(NO_TCP);
    let host = site.node.netns();
    let proxy = host.enter(|| TinyproxyServer::start(Ipv4Addr::LOCALHOST.into()));
    let laptop = site.start_laptop(&format!("[pull-through]\nproxy = '{}'\n", proxy.url()));
    laptop.run_ok(&["join", &site.invite(&[])]);
    assert_path_travels(&site.node, &laptop, "through-web-proxy");
    let log = proxy.log();
    assert!(log.contains("CONNECT localhost:7747"), "{log}");
    assert!(log.contains("Established connection"), "{log}");

    drop(proxy);
    assert_path_travels(&site.node, &laptop, "after-web-proxy");
}

#[test]
fn a_web_proxy_that_is_out_of_reach_is_bypassed() {
    let site = HttpsFixture::with_own_tls(NO_TCP);
    let laptop = site.start_laptop("[pull-through]\nproxy = 'http://127.0.0.1:1'\n");
    laptop.run_ok(&["join", &site.invite(&[])]);
}

#[test]
fn a_failed_join_and_doctor_name_the_headers_that_nginx_drops() {
    let site = HttpsFixture::with_nginx_below_a_path("1.1", "");
    let laptop = site.start_laptop("");
    laptop
        .run(&["join", &site.invite(&[])])
        .exits_with(1)
        .prints("https://localhost/nix/ (")
        .prints("Upgrade and Connection");
    site.node
        .run(&["doctor"])
        .prints("proxy_set_header Upgrade");
}

#[test]
fn doctor_names_the_http_version_that_nginx_needs() {
    let site = HttpsFixture::with_nginx_below_a_path("1.0", WEBSOCKET_HEADERS);
    site.invite(&[]);
    site.node.run(&["doctor"]).prints("proxy_http_version 1.1");
}

#[test]
fn doctor_names_the_url_of_a_member_that_is_out_of_reach() {
    let mut site = HttpsFixture::with_own_tls(NO_TCP);
    let laptop = site.join_laptop(&[]);
    wait_for_peer(&laptop, &site.node);
    site.node.stop();
    until("doctor to name the URL", || {
        let report = laptop.run(&["doctor"]).stdout;
        report.contains("cannot be reached at https://localhost:7747/")
    });
}

#[test]
fn an_old_ticket_admits_nobody_through_the_url() {
    let mut site = HttpsFixture::with_own_tls(NO_TCP);
    let ticket = site.invite(&[]);
    // Without this file, the data directory is as an older version has left it.
    site.node.stop();
    fs::remove_file(site.node.data_dir().join("cluster/web-invites")).unwrap();
    site.node.start_again();
    let new_ticket = site.invite(&[]);

    let laptop = site.start_laptop("");
    let refused = laptop.run(&["join", &ticket]).exits_with(1);
    refused.prints("admits nobody through a public URL");
    site.node.crash_and_restart();
    laptop.run_ok(&["join", &new_ticket]);
}

#[test]
fn only_a_member_with_a_public_url_has_the_route() {
    let status = |config: &str| TestNode::start_founder(config).get("/_node/v1/mesh").status;
    assert_eq!(status(ISOLATED), 404);
    let config = format!("{ISOLATED}[http]\npublic-url = 'http://localhost'");
    assert_eq!(status(&config), 426);
}

mod long {
    use testnet::program::{self, until};

    use super::wait_for_peer;
    use crate::https::HttpsFixture;

    #[test]
    fn tcp_replaces_the_url_once_its_port_opens() {
        let site = HttpsFixture::with_own_tls("[mesh]\nmdns = false\n");
        let block = "nft add table inet wall
            nft add chain inet wall input '{ type filter hook input priority 0; }'
            nft add rule inet wall input tcp dport 7746 drop";
        program::run(&mut site.shell(block)).succeeds();
        let laptop = site.join_laptop(&[]);
        assert!(wait_for_peer(&laptop, &site.node).url.is_some());

        program::run(&mut site.shell("nft delete table inet wall")).succeeds();
        until("a connection over TCP", || {
            wait_for_peer(&laptop, &site.node).url.is_none()
        });
    }
}

const NO_TCP: &str = "[mesh]\nlisten = 'off'\nmdns = false\n";
const WEBSOCKET_HEADERS: &str =
    "proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_connection;";
