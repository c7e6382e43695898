//! Tests that a push sends no data twice, in oversized requests, or uncompressed.

use attic_node_cli::push::{BATCH_IN_FLIGHT_LEN_MAX, IN_FLIGHT_LEN_MAX};
use testnet::corpus::CorpusClosure;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, until};
use testnet::proxy::{FaultProxy, LoggedExchange, ProxyFault, RequestHead};
use testnet::seed::TestRng;
use testnet::served::NarReadResult;

use crate::push::directory;

/// Largest request body that hosting services let pass.
const PROXY_LIMIT: u64 = 32 << 20;

#[test]
fn pushing_a_closure_again_is_one_plan_request() {
    let node = TestNode::start();
    let closure = CorpusClosure::load("S");
    let proxy = FaultProxy::clean(node.address());
    let cli = node.cli_through(&proxy);
    cli.push(&[&closure.root]).succeeds();

    proxy.clear_log();
    let again = cli.push(&[&closure.root]).succeeds();
    let log = proxy.log();
    assert_eq!(log.len(), 1, "{:?}", proxy.summary());
    assert_eq!(
        (log[0].head.method.as_str(), log[0].head.target.as_str()),
        ("POST", "/_node/v1/push")
    );
    assert!(
        log[0].request_bytes < 200 * closure.all().count() as u64,
        "{log:#?}"
    );
    let count = closure.all().count();
    again.prints(&format!("{count} already cached"));
}

#[test]
fn one_changed_file_sends_two_percent_at_most() {
    // A file of 1 MiB in 128 MiB is 0.8 %; in 1 GiB, a tenth of that.
    let files = if program::is_large_run() { 1024 } else { 128 };
    let node = TestNode::start();
    let proxy = FaultProxy::clean(node.address());
    let cli = node.cli_through(&proxy);
    let first = directory("dedup-first", files, 1 << 20, false);
    let second = directory("dedup-second", files, 1 << 20, true);
    cli.push(&[&first]).succeeds();
    let sent_first = proxy.request_bytes();
    assert!(
        sent_first > files << 20,
        "random bytes do not shrink: {sent_first}"
    );

    proxy.clear_log();
    cli.push(&[&second]).succeeds();
    let share = proxy.request_bytes() as f64 / (files << 20) as f64;
    assert!(
        share <= 0.02,
        "{share} of the bytes were sent: {:?}",
        proxy.summary()
    );
    node.read_complete(&second);
}

#[test]
fn no_request_is_longer_than_what_proxies_let_pass() {
    let path = directory("resuming-limit", 48, 1 << 20, false);
    for (config, limit) in [
        ("", PROXY_LIMIT),
        ("[push]\nbody-max = \"4 MiB\"\n", 4 << 20),
    ] {
        let node = TestNode::with_config(config);
        let proxy = FaultProxy::limiting(node.address(), limit);
        node.cli_through(&proxy).push(&[&path]).succeeds();
        let longest = proxy
            .log()
            .iter()
            .map(|exchange| exchange.request_bytes)
            .max();
        assert!(
            longest.is_some_and(|longest| longest <= limit),
            "{longest:?}"
        );
        node.read_complete(&path);
    }
}

#[derive(Clone, Copy, Debug)]
enum KilledSide {
    /// The client is killed, and run again.
    Client,
    /// The server is killed, and started again.
    Server,
}

/// Pushes `paths` with a kill at a random moment in each round. Acknowledged data is not resent:
/// the overhead over a clean push is at most `unanswered` bytes.
fn push_with_kills(config: &str, victim: KilledSide, paths: &[String], unanswered: usize) {
    let test = &format!("death of the {victim:?}");
    let mut seed = TestRng::for_test(test);
    let undisturbed = TestNode::with_config(config);
    let proxy = FaultProxy::clean(undisturbed.address());
    undisturbed.cli_through(&proxy).push(paths).succeeds();
    let once = chunk_bytes(&proxy.log());
    // Allow for record headers and the slight growth of incompressible data.
    let limit = once + unanswered as u64 * 101 / 100;
    drop(undisturbed);

    for round in 0..4 {
        let mut node = TestNode::with_config(config);
        let proxy = FaultProxy::clean(node.address());
        let cli = node.cli_through(&proxy);
        let running = program::start(&mut cli.push_command(paths));
        let moment = seed.below(once);
        until("the moment of death", || proxy.request_bytes() >= moment);
        match victim {
            KilledSide::Client => drop(running.kill()),
            KilledSide::Server => {
                node.crash_and_restart();
                proxy.set_upstream(node.address());
                // The client may survive the restart; otherwise the next push finishes the job.
                drop(running.wait());
            }
        }
        cli.push(paths).succeeds();
        let sent = chunk_bytes(&proxy.log());
        println!("{test} round {round}: died after {moment} of {once} bytes, {sent} were sent");
        assert!(
            sent <= limit,
            "{sent} bytes were sent, at most {limit} should: {:#?}",
            proxy.log()
        );
        for path in paths {
            node.read_complete(path);
        }
    }
}

/// Bytes of chunk requests that passed, including those that were not finished.
fn chunk_bytes(log: &[LoggedExchange]) -> u64 {
    let chunks = log.iter().filter(|exchange| is_chunks(exchange));
    chunks.map(|exchange| exchange.request_bytes).sum()
}

fn is_chunks(exchange: &LoggedExchange) -> bool {
    exchange.head.method == "PUT" && exchange.head.target.contains("/push/")
}

fn large_paths(name: &str, count: u64) -> Vec<String> {
    let host = NixClient::host();
    let path = |n| host.add_file(&format!("{name}-{n}"), &TestRng::new(n).bytes(8 << 20));
    (0..count).map(path).collect()
}

/// One path: one batch.
#[test]
fn a_killed_client_sends_a_batch_of_requests_twice_at_most() {
    let path = directory("resuming-client", 48, 1 << 20, false);
    push_with_kills("", KilledSide::Client, &[path], BATCH_IN_FLIGHT_LEN_MAX);
}

#[test]
fn a_killed_server_costs_a_batch_of_requests_at_most() {
    let path = directory("resuming-server", 48, 1 << 20, false);
    push_with_kills("", KilledSide::Server, &[path], BATCH_IN_FLIGHT_LEN_MAX);
}

/// Many paths: as many batches at once as there are jobs, in the memory that all of them share.
#[test]
fn a_killed_client_with_many_paths_sends_little_twice() {
    let paths = large_paths("resuming-client-many", 8);
    push_with_kills("", KilledSide::Client, &paths, IN_FLIGHT_LEN_MAX);
}

#[test]
fn a_killed_server_with_many_paths_costs_little() {
    let paths = large_paths("resuming-server-many", 8);
    push_with_kills("", KilledSide::Server, &paths, IN_FLIGHT_LEN_MAX);
}

/// At most one request is resent, however small the body limit.
#[test]
fn a_death_costs_one_request_at_most() {
    const BODY_MAX: usize = 2 << 20;
    let config = format!("[push]\nbody-max = \"{} MiB\"\n", BODY_MAX >> 20);
    let paths = large_paths("resuming-one-request", 8);
    for victim in [KilledSide::Client, KilledSide::Server] {
        push_with_kills(&config, victim, &paths, BODY_MAX);
    }
}

/// With one job, each path is committed before the next begins.
#[test]
fn jobs_sets_the_number_of_paths_in_flight() {
    let paths = large_paths("jobs", 4);
    let is_commit = |head: &RequestHead| head.target.ends_with("/commit");
    let push = |node: &TestNode, proxy: &FaultProxy, jobs: &str| {
        let mut push = node.cli_through(proxy).push_command(&paths);
        program::start(push.args(["--jobs", jobs]))
    };

    let node = TestNode::start();
    let proxy = FaultProxy::clean(node.address());
    push(&node, &proxy, "1").wait().succeeds();
    let log = proxy.log();
    let windows: Vec<usize> = log
        .split(|exchange| is_commit(&exchange.head))
        .map(|exchanges| exchanges.iter().filter(|e| is_chunks(e)).count())
        .collect();
    assert_eq!(windows.len(), 5, "four commits: {log:#?}");
    // 8 MiB and a little are three windows of 4 MiB.
    assert!(
        windows[..4].iter().all(|&n| (2..=3).contains(&n)),
        "{windows:?}"
    );

    let node = TestNode::start();
    let proxy = FaultProxy::new(node.address(), move |head| {
        ProxyFault::Hold.when(is_commit(head))
    });
    let running = push(&node, &proxy, "4");
    until("four commits at once", || {
        proxy.count(ProxyFault::Hold) == 4
    });
    proxy.release();
    running.wait().succeeds();
}

#[test]
fn compressible_data_is_sent_compressed() {
    let text: Vec<u8> = (0..2_000_000)
        .flat_map(|n: u32| format!("line {n}\n").into_bytes())
        .collect();
    let path = NixClient::host().add_file("packing-text", &text);
    for options in [&[][..], &["--compress-threads", "1"]] {
        let node = TestNode::start();
        let proxy = FaultProxy::clean(node.address());
        let cli = node.cli_through(&proxy);
        program::run(cli.push_command(&[&path]).args(options)).succeeds();
        let sent = proxy.request_bytes();
        assert!(
            sent < text.len() as u64 / 2,
            "{sent} of {} bytes were sent",
            text.len()
        );
        assert!(matches!(node.read(&path), NarReadResult::Complete(nar) if nar.len() > text.len()));
    }
}
