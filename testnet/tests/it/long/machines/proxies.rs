//! A laptop and a CI job behind routers, which reach a server only through the manual's reverse proxies.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};

use testnet::cluster::{HostSite, NatNetwork, NatPortMapping, ProcessCluster};
use testnet::machine::DebianContainer;
use testnet::nix::random_path;
use testnet::program::{self, until};
use testnet::tinyproxy::TinyproxyServer;

use super::{BY_SUDO, MachineLab, build, fetch, printed};
use crate::https::{HttpsFixture, public_url_config};
use crate::support::narinfo_status;

#[test]
fn a_laptop_and_a_job_join_fetch_and_push_through_nginx() {
    assert_outsiders_take_part(HttpsFixture::start_manuals_nginx);
}

#[test]
fn a_laptop_and_a_job_join_fetch_and_push_through_caddy() {
    assert_outsiders_take_part(HttpsFixture::start_manuals_caddy);
}

fn assert_outsiders_take_part(start_proxy: fn(HttpsFixture) -> HttpsFixture) {
    let lab = MachineLab::new();
    let mut cluster = ProcessCluster::in_sites("");
    let network = cluster.sites();
    let server = start_proxy(HttpsFixture::on_host(
        network.add_host(HostSite::Public),
        "https://cache.example.org",
        &public_url_config(),
    ));
    program::run(&mut server.shell(FIREWALL)).succeeds();
    until("the proxy to listen", || {
        let connect = || TcpStream::connect(("127.0.0.1", 443)).is_ok();
        server.node.netns().enter(connect)
    });
    let of_server = random_path("of-server", 2 << 20);
    server.node.push(&[&of_server]).succeeds();

    let laptop = machine_behind_router(&lab, network, &server);
    let ticket = printed(server.node.run(&["invite", "--write", "main"]));
    laptop.root_ok(&format!("attic-node install {ticket}"));
    laptop.root_ok("attic-node peers").prints("over https");
    fetch(&laptop, &of_server);
    let of_laptop = build(&laptop, "of-laptop");
    laptop.root_ok(&format!("attic-node push main {of_laptop}"));
    until("the laptop's path to spread", || {
        narinfo_status(&server.node, &of_laptop) == 200
    });
    server.node.read_complete(&of_laptop);

    let runner = machine_behind_router(&lab, network, &server);
    runner.root_ok("echo substituters = >> /etc/nix/nix.conf; systemctl restart nix-daemon");
    let ticket = printed(server.node.run(&["invite", "--write", "main", "--open"]));
    let variables = format!("export {BY_SUDO} ATTIC_NODE_TICKET={ticket}");
    // As with sudo, only a parent names the web proxy. That refuses the password, so the node then does without it.
    let host = runner.netns();
    let web_proxy = host.enter(|| TinyproxyServer::start(Ipv4Addr::LOCALHOST.into()));
    let url = web_proxy.url().replace(TinyproxyServer::PASSWORD, "wrong");
    runner.root_ok(&format!(
        "{variables}; https_proxy={url} sh -c 'env -u https_proxy attic-node ci start main; exit $?'"
    ));
    let log = web_proxy.log();
    assert!(log.contains("CONNECT cache.example.org:443"), "{log}");
    runner
        .user(&format!("nix-store --realise {of_server} {of_laptop}"))
        .succeeds();
    let of_job = build(&runner, "of-job");
    runner.root_ok(&format!("{variables}; attic-node ci finish"));
    drop(runner);
    fetch(&laptop, &of_job);
}

/// Boots a machine at a new site. It knows the server's name, and trusts its certificate.
fn machine_behind_router(
    lab: &MachineLab,
    network: &mut NatNetwork,
    server: &HttpsFixture,
) -> DebianContainer {
    let site = network.add_site(NatPortMapping::RandomPorts);
    let machine = DebianContainer::boot_on(network.add_host(site), lab.files.path());
    let address = network.address(SERVER);
    let authority = fs::read_to_string(server.dir.path().join("ca.pem")).unwrap();
    machine.root_ok(&format!(
        "dpkg -i /mnt/attic-node.deb
        echo {address} cache.example.org >> /etc/hosts
        mkdir -p /etc/ssl/certs; echo '{authority}' > /etc/ssl/certs/ca-certificates.crt"
    ));
    machine
}

const SERVER: usize = 0;
const FIREWALL: &str = "nft add table inet wall
    nft add chain inet wall input '{ type filter hook input priority 0; }'
    nft add rule inet wall input tcp dport 7746 drop";
