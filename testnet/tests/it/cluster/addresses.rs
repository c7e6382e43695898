//! Machines with several network interfaces, most of which lead nowhere from outside.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::time::{Duration, Instant};
use std::{fs, thread};

use attic_p2p::membership::ticket::Ticket;
use testnet::cluster::{ProcessCluster, SwitchedNetwork};
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome, until};

/// Runs `ip` on the host of a node.
#[track_caller]
fn ip(cluster: &ProcessCluster, node: usize, words: &str) -> ProgramOutcome {
    let mut command = cluster[node].netns().command("ip");
    program::run(command.args(words.split(' '))).succeeds()
}

/// Adds an interface that is up and has no other machine behind it.
#[track_caller]
fn add_interface(cluster: &ProcessCluster, node: usize, name: &str, address: &str) {
    ip(
        cluster,
        node,
        &format!("link add {name} type veth peer name {name}-end"),
    );
    ip(cluster, node, &format!("addr add {address} dev {name}"));
    ip(cluster, node, &format!("link set {name}-end up"));
    ip(cluster, node, &format!("link set {name} up"));
}

#[test]
fn a_ticket_names_the_reachable_address_among_many_bridges() {
    let mut cluster = ProcessCluster::with_config(3, "[mesh]\nmdns = false");
    for (number, name) in ["docker0", "virbr0", "br-1", "one", "two", "three"]
        .iter()
        .enumerate()
    {
        add_interface(&cluster, 0, name, &format!("172.{}.0.1/16", 17 + number));
    }
    // Addresses are listed by interface, so the real one must be on the newest.
    ip(&cluster, 0, "link add lan link eth0 type macvlan");
    ip(&cluster, 0, "addr flush dev eth0");
    ip(&cluster, 0, "addr add 10.77.0.50/24 dev lan");
    ip(&cluster, 0, "link set lan up");
    for (node, options) in [(1, &["--open"][..]), (2, &[])] {
        cluster.join(node, &cluster.invite(0, options)).succeeds();
        cluster[node].kill();
    }
}

#[test]
fn an_open_ticket_names_the_public_member_among_many() {
    let mut cluster = ProcessCluster::joined(5);
    let invite = ["invite", "--open"];
    cluster[0].run_ok(&invite).prints("in the office only");
    // Peers are listed by id, and a ticket has room for three.
    let hub = (1..5)
        .max_by_key(|node| cluster[*node].view().node)
        .unwrap();
    let address = "/ip4/203.0.113.7/tcp/7746";
    add_interface(&cluster, hub, "wan", "203.0.113.7/24");
    cluster[hub].crash_and_restart();
    until("a ticket to name the hub", || {
        cluster[0].run_ok(&invite).stderr.contains(address)
    });
}

#[test]
fn a_public_machine_dials_a_private_address_only_if_that_is_configured() {
    const NO_MDNS: &str = "[mesh]\nmdns = false";
    let mut cluster = ProcessCluster::joined_with_config(2, NO_MDNS);
    let listed = ip(&cluster, 1, "-4 -brief addr show eth0").stdout;
    let private = listed
        .split([' ', '/'])
        .find(|word| word.starts_with("10."))
        .unwrap();
    cluster[1].stop();
    cluster[0].stop();
    ip(&cluster, 0, "addr add 203.0.113.7/32 dev eth0");
    ip(
        &cluster,
        0,
        &format!("route add {private} dev eth0 src 203.0.113.7"),
    );
    ip(&cluster, 1, "route add 203.0.113.7 dev eth0");
    let listener = cluster[1]
        .netns()
        .enter(|| TcpListener::bind("0.0.0.0:7746").unwrap());
    listener.set_nonblocking(true).unwrap();

    cluster[0].configure(&format!("{NO_MDNS}\n[log]\nlevel = \"debug\""));
    cluster[0].start_again();
    // It may know an IPv6 address too, at which nobody listens.
    until("an attempt to end", || {
        cluster[0].log().contains("dialing: dial target=")
    });
    assert!(listener.accept().is_err());

    cluster[0].configure(&format!(
        "{NO_MDNS}\nbootstrap = [\"/ip4/{private}/tcp/7746\"]"
    ));
    cluster[0].crash_and_restart();
    until("a dial", || listener.accept().is_ok());
}

/// As on a VPN. The members that have stayed know no address at which the third one is.
#[test]
fn without_multicast_members_meet_again_after_all_restart_and_one_moves() {
    let mut cluster =
        ProcessCluster::joined_with_config(3, "[mesh]\nmdns = false\nrelay-client = false");
    for moved in [0, 2] {
        for node in 0..3 {
            cluster[node].stop();
        }
        cluster.network().move_host(moved);
        for node in 0..3 {
            cluster[node].start_again();
        }
        cluster.wait_connected(&[0, 1, 2]);
    }
}

#[test]
fn a_member_that_was_off_finds_a_moved_one_by_its_name() {
    let mut network = SwitchedNetwork::new();
    let host = network.add_host();
    let config =
        |mesh: &str| format!("[http]\nlisten = '127.0.0.1:0'\n[mesh]\nmdns = false\n{mesh}");
    let server_at = |ip: &str| {
        config(&format!(
            "listen = '{ip}:7746'\nannounce = ['/dns4/localhost/tcp/7746']"
        ))
    };
    let first_address = network.address(host).to_string();
    let mut server = TestNode::on_host(network.netns(host), &server_at(&first_address), &[]);
    let mut laptop =
        TestNode::on_host(network.netns(host), &config("listen = '0.0.0.0:7750'"), &[]);
    let ticket = server.run_ok(&["invite"]).stdout;
    laptop.run_ok(&["join", ticket.trim()]);
    laptop.stop();

    // Now only the name leads to the server, and the server knows no address of the laptop.
    server.configure(&server_at("127.0.0.1"));
    server.crash_and_restart();
    laptop.configure(&config("listen = '0.0.0.0:7751'"));
    laptop.start_again();
    until("the laptop to find the server", || {
        laptop.view().connected == 1
    });
}

#[test]
fn a_connection_moves_to_a_cable_that_is_plugged_in_later() {
    let mut cluster = ProcessCluster::with_config(2, "[mesh]\nmdns = false");
    cluster.network().delay(1, Duration::from_millis(60), 0);
    let cluster = cluster.join_all();
    let other_host = cluster[1].netns().namespace().unwrap().name();
    ip(
        &cluster,
        0,
        &format!("link add dock type veth peer name dock netns {other_host}"),
    );
    for node in 0..2 {
        ip(
            &cluster,
            node,
            &format!("addr add 192.168.7.{}/24 dev dock", node + 1),
        );
        ip(&cluster, node, "link set dock up");
    }
    let connected_to = || {
        let mut sockets = cluster[1].netns().command("ss");
        program::run(sockets.args(["-Htn", "state", "established"])).stdout
    };
    until("only the cable to carry a connection", || {
        let sockets = connected_to();
        sockets.contains("192.168.7.1")
            && !sockets.contains("10.77.0.1")
            && !sockets.contains("fd77:")
    });
    cluster.wait_connected(&[0, 1]);
}

#[test]
fn a_failed_join_names_each_address_with_its_error() {
    let mut cluster = ProcessCluster::new(2);
    add_interface(&cluster, 0, "docker0", "172.17.0.1/16");
    add_interface(&cluster, 0, "eth1", "172.20.0.5/16");
    let ticket = cluster.invite(0, &[]);
    cluster[0].kill();
    let failed = cluster
        .join(1, &ticket)
        .exits_with(1)
        .prints("/ip4/10.77.0.1/tcp/7746 (Connection refused")
        .prints("/ip4/172.20.0.5/tcp/7746 (Network is unreachable");
    assert!(!failed.stderr.contains("172.17.0.1"), "{failed}");
}

#[test]
fn a_failed_join_names_a_web_server_and_the_way_by_endpoint() {
    let config = "[mesh]\nannounce = [\"/dns4/localhost/tcp/443\"]";
    let mut cluster = ProcessCluster::with_config(2, config);
    let ticket = cluster.invite(0, &["--open"]);
    cluster[0].kill();
    let listener = cluster[1]
        .netns()
        .enter(|| TcpListener::bind("127.0.0.1:443"))
        .unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 256]);
            let _ = write!(stream, "HTTP/1.1 400 Bad Request\r\n\r\n{:200}", "");
        }
    });
    // A node that announces an address would wait for a member to dial it.
    cluster[1].configure("");
    cluster[1].crash_and_restart();
    let failed = cluster
        .join(1, &ticket)
        .exits_with(1)
        .prints("a web server or proxy answers there")
        .prints("ATTIC_NODE_ENDPOINT");
    assert!(!failed.stderr.contains("use a ticket"), "{failed}");
}

#[test]
fn an_open_ticket_names_both_versions_of_a_public_member() {
    let mut cluster = ProcessCluster::joined(3);
    add_interface(&cluster, 1, "wan", "203.0.113.7/24");
    ip(&cluster, 1, "addr add 2001:db8::7/64 dev wan nodad");
    cluster[1].crash_and_restart();
    until("a ticket to name both addresses of the hub", || {
        let ticket: Ticket = cluster.invite(0, &["--open"]).parse().unwrap();
        let names = |ip| {
            ticket
                .addresses()
                .iter()
                .any(|address| address.multiaddr().contains(ip))
        };
        names("203.0.113.7") && names("2001:db8::7")
    });
}

/// mDNS sends its first query at once, while IPv6 still checks that the link's address is unique.
#[test]
fn a_link_that_comes_up_logs_no_error() {
    let cluster = ProcessCluster::new(1);
    ip(&cluster, 0, "-6 addr flush dev eth0");
    let check_addresses = || fs::write("/proc/sys/net/ipv6/conf/default/accept_dad", "1");
    cluster[0].netns().enter(check_addresses).expect("IPv6");
    add_interface(&cluster, 0, "wifi", "192.168.7.2/24");
    cluster[0].run_ok(&["cluster", "init"]);
    until("the check to end", || {
        ip(&cluster, 0, "addr show tentative").stdout.is_empty()
    });
    let log = cluster[0].log();
    assert!(!log.contains("ERROR"), "{log}");
}

/// Each link used to answer the queries of all others, and to send into the real network.
#[test]
fn links_to_containers_add_no_mdns_packets() {
    let start = Instant::now();
    let cluster = ProcessCluster::new(2);
    for number in 1..=10 {
        add_interface(
            &cluster,
            0,
            &format!("veth{number}"),
            &format!("fd00:{number}::1/64 nodad"),
        );
    }
    let cluster = cluster.join_all();
    let read = || fs::read_to_string("/proc/thread-self/net/dev_snmp6/eth0").unwrap();
    let counters = cluster[0].netns().enter(read);
    let sent = counters
        .lines()
        .find_map(|line| line.strip_prefix("Ip6OutMcastPkts"));
    let sent: u64 = sent.unwrap().trim().parse().unwrap();
    // The kernel's own, the first queries, and at most one answer a second.
    assert!(sent < 40 + start.elapsed().as_secs(), "{sent} packets");
}
