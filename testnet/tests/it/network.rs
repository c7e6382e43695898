//! Tests of the test network itself, using ordinary programs.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use testnet::cluster::{ProcessCluster, SwitchedNetwork};
use testnet::netns::{NetworkNamespace, remove_leftovers, start_time};
use testnet::nix::built_path;
use testnet::program::{self, RunningProgram, soon, until};
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::sys::{in_parallel, temp_dir};

/// Web servers that each serve their host's number.
struct WebServers {
    servers: Vec<RunningProgram>,
    network: SwitchedNetwork,
    dir: tempfile::TempDir,
}

impl WebServers {
    fn new(hosts: usize) -> WebServers {
        let mut network = SwitchedNetwork::new();
        let dir = temp_dir();
        let mut servers = Vec::new();
        for host in 0..hosts {
            network.add_host();
            let root = dir.path().join(host.to_string());
            fs::create_dir(&root).expect("make a directory");
            fs::write(root.join("number"), host.to_string()).expect("write a file");
            let mut server = network.netns(host).command("python3");
            let args = ["-m", "http.server", "80", "--bind", "::", "--directory"];
            servers.push(program::start(server.args(args).arg(&root)));
        }
        for host in 0..hosts {
            let address = network.address(host);
            soon("a server", || get(&network, host, address, "number", LONG));
        }
        WebServers {
            servers,
            network,
            dir,
        }
    }
}

impl Drop for WebServers {
    fn drop(&mut self) {
        for server in self.servers.drain(..) {
            server.kill();
        }
    }
}

/// Whether `from` can read what `to` serves; `None` when that depends on the address.
fn can_reach(network: &SwitchedNetwork, from: usize, to: usize) -> Option<bool> {
    let number = to.to_string().into_bytes();
    let reads = |address| get(network, from, address, "number", SHORT).as_ref() == Some(&number);
    let read: Vec<bool> = network.addresses(to).into_iter().map(reads).collect();
    let same = read.iter().all(|one| *one == read[0]);
    same.then_some(read[0])
}

fn get(
    network: &SwitchedNetwork,
    from: usize,
    address: IpAddr,
    file: &str,
    max: Duration,
) -> Option<Vec<u8>> {
    let host = SocketAddr::new(address, 80);
    let output = network
        .netns(from)
        .command("curl")
        .args(["--silent", "--fail", "--globoff", "--max-time"])
        .arg(max.as_secs_f64().to_string())
        .arg(format!("http://{host}/{file}"))
        .output()
        .expect("run curl");
    output.status.success().then_some(output.stdout)
}

/// The pairs of different hosts that reach each other; `None` when that depends on the direction
/// or the address.
fn reachable(network: &SwitchedNetwork) -> Option<Vec<(usize, usize)>> {
    let hosts = network.size();
    let pairs: Vec<_> = (0..hosts)
        .flat_map(|a| (a + 1..hosts).map(move |b| (a, b)))
        .collect();
    let probe = |(a, b)| {
        let there = can_reach(network, a, b)?;
        (can_reach(network, b, a)? == there).then_some(there.then_some((a, b)))
    };
    // Failed probes wait for a timeout, so run them in parallel.
    let probed = in_parallel(0..pairs.len(), |number| probe(pairs[number]));
    let probed: Option<Vec<_>> = probed.into_iter().collect();
    Some(probed?.into_iter().flatten().collect())
}

/// Polls, because the kernel takes up to a second to propagate a link change.
#[track_caller]
fn becomes_reachable(network: &SwitchedNetwork, pairs: &[(usize, usize)]) {
    soon(&format!("only {pairs:?} to be reachable"), || {
        (reachable(network)? == pairs).then_some(())
    });
}

#[test]
fn hosts_can_be_unplugged_partitioned_and_healed() {
    let mut web = WebServers::new(4);
    let all = [(0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (2, 3)];
    becomes_reachable(&web.network, &all);

    web.network.cut(1);
    let itself = || can_reach(&web.network, 1, 1)?.then_some(());
    soon("a host that is cut off to reach itself", itself);
    becomes_reachable(&web.network, &[(0, 2), (0, 3), (2, 3)]);
    web.network.heal(1);
    becomes_reachable(&web.network, &all);

    web.network.partition(&[&[0, 3]]);
    becomes_reachable(&web.network, &[(0, 3), (1, 2)]);
    web.network.partition(&[&[0], &[1, 3]]);
    becomes_reachable(&web.network, &[(1, 3)]);
    web.network.heal(0);
    becomes_reachable(&web.network, &[(0, 2), (1, 3)]);
    web.network.cut(1);
    web.network.heal_all();
    becomes_reachable(&web.network, &all);
}

#[test]
fn a_host_sends_no_faster_than_it_may() {
    let web = WebServers::new(3);
    let len = 2 << 20;
    for host in 0..2 {
        let file = web.dir.path().join(host.to_string()).join("large");
        fs::write(file, TestRng::new(0).bytes(len)).expect("write a file");
    }
    let seconds = |from: usize, to: usize| {
        let started = Instant::now();
        let address = web.network.address(to);
        let read = get(&web.network, from, address, "large", LONG).expect("an answer");
        assert_eq!(read.len(), len);
        started.elapsed().as_secs_f64()
    };
    web.network.limit(0, Some(1 << 20));
    let slow = [seconds(1, 0), seconds(0, 1)];
    for slow in slow {
        assert!((FAST..60.0).contains(&slow), "2 MiB at 1 MiB/s in {slow} s");
    }
    // A busy machine can slow any single transfer down.
    until("other hosts to be fast", || seconds(2, 1) < FAST);
    web.network.limit(0, None);
    until("the limit to be lifted", || seconds(1, 0) < FAST);
}

/// Two networks share addresses but are isolated, with no route out. Test threads can enter a
/// network.
#[test]
fn a_network_is_isolated() {
    let web = WebServers::new(1);
    let other = WebServers::new(1);
    fs::write(other.dir.path().join("0/number"), "other").expect("write a file");
    let address = web.network.address(0);
    let number = |web: &WebServers| get(&web.network, 0, address, "number", LONG);
    assert_eq!(number(&web), Some("0".into()));
    assert_eq!(number(&other), Some("other".into()));

    let connect = || TcpStream::connect_timeout(&(address, 80).into(), LONG);
    web.network.netns(0).enter(connect).expect("connect");
    let mut routes = web.network.netns(0).command("ip");
    let routes = program::run(routes.args(["-4", "route"])).succeeds();
    assert!(!routes.stdout.contains("default"), "{routes}");
}

/// The next test removes the namespaces that a killed test left behind.
#[test]
fn namespaces_of_dead_processes_are_removed() {
    let kept = NetworkNamespace::new("kept");
    // The owner lives during the set-up, or a concurrent test would remove the namespace too early.
    let creator = program::start(Command::new("sleep").arg("300"));
    let pid = creator.pid().to_string();
    let dead = format!("attic-{pid}-{}-0-dead", start_time(&pid).expect("it runs"));
    let netns = |args: &[&str]| program::start(Command::new("ip").arg("netns").args(args));
    netns(&["add", &dead]).wait().succeeds();
    let sleeper = netns(&["exec", &dead, "sleep", "300"]);
    until("the program to enter the namespace", || {
        let pids = netns(&["pids", &dead]).wait().succeeds();
        pids.stdout.contains(&sleeper.pid().to_string())
    });
    creator.kill();
    // A dead process whose id was reused: our pid with a different start time.
    let reused = format!("attic-{}-1-0-dead", std::process::id());
    netns(&["add", &reused]).wait();
    remove_leftovers();
    let ended = sleeper.wait();
    assert!(!ended.status.success(), "{ended}");
    let left = netns(&["list"]).wait().succeeds();
    assert!(!left.stdout.contains(&reused), "{left}");
    assert!(!left.stdout.contains(&dead), "{left}");
    assert!(left.stdout.contains(kept.name()), "{left}");
}

/// A node stays reachable from its own host, even when the host is cut off.
#[test]
fn a_node_serves_clients_on_its_host() {
    let mut cluster = ProcessCluster::new(2);
    assert_ne!(cluster[0].id(), cluster[1].id());
    assert_eq!(cluster[0].address(), cluster[1].address());
    let path = built_path("beside", "echo x > $out");
    cluster.network().cut(0);
    cluster[0].push(&[&path]).succeeds();
    let nix = cluster.nix(0, "main");
    nix.realise(&[&path]).succeeds();
    assert!(nix.has(&path));
    cluster.network().heal(0);
    let nix = cluster.nix(1, "main");
    nix.realise(&[&path]).fails();

    let responds = |max: &str| {
        let url = format!("http://{}/readyz", cluster[0].address());
        let mut curl = cluster[0].netns().command("curl");
        curl.args(["--silent", "--fail", "--max-time", max, &url]);
        program::run(&mut curl).status.success()
    };
    cluster[0].freeze();
    assert!(!responds("1"));
    cluster[0].thaw();
    assert!(responds("60"));
    cluster[0].crash_and_restart();
    assert!(cluster[0].read(&path) != NarReadResult::Absent);
}

/// Timeout after which a link counts as down. Probes are retried in case the machine is busy.
const SHORT: Duration = Duration::from_secs(1);
const LONG: Duration = Duration::from_secs(60);
/// Lower bound on a rate-limited transfer's duration, in seconds.
const FAST: f64 = 1.7;
