//! Tests members that cannot reach each other, and so communicate only through the bucket.

use std::time::Duration;

use testnet::cluster::{ProcessCluster, SwitchedNetwork};
use testnet::http::Request;
use testnet::nix::random_path;
use testnet::node::TestNode;
use testnet::program::{eventually, until};
use testnet::sys::hash_part;

use super::{S3Server, connected_peers};
use crate::support::narinfo_status;

const SERVER: usize = 0;
const LAPTOP: usize = 1;
const READER: usize = 2;

/// The bucket is on host 0, and node `n` on host `n + 1`.
fn team(size: usize) -> (S3Server, ProcessCluster) {
    let mut network = SwitchedNetwork::new();
    let host = network.add_host();
    let bucket = S3Server::start_on(&network.netns(host), network.address(host));
    let isolated = bucket.access().config();
    let (_, s3) = isolated.split_once("[s3]").expect("a section");
    let config = format!("[mesh]\nreplicas = 1\n[s3]{s3}");
    (bucket, ProcessCluster::on_network(network, size, &config))
}

#[track_caller]
fn within_two_minutes(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(what, Duration::from_mins(2), || condition().then_some(()));
}

fn has_problem(node: &TestNode, title: &str) -> bool {
    let problems = node.status().problems;
    problems.iter().any(|problem| problem.title.contains(title))
}

#[test]
fn pushes_removals_keys_and_revocations_cross_through_the_bucket() {
    let (_bucket, mut cluster) = team(3);
    cluster.admit(LAPTOP, &["--role", "keeper", "--write", "*"]);
    cluster.admit(READER, &["--write", "main"]);
    cluster.wait_connected(&[SERVER, LAPTOP, READER]);
    for node in [LAPTOP, READER] {
        cluster.wait_writable(node, "main");
    }
    let [
        removed,
        from_server,
        from_laptop,
        from_reader,
        secret,
        later,
    ] = ["removed", "server", "laptop", "reader", "secret", "later"]
        .map(|name| random_path(&format!("only-link-{name}"), 50_000));
    cluster[SERVER].push_durably("main", &removed);
    cluster.wait_listed(1);

    cluster[LAPTOP].stop();
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        cluster.network().separate(one, other);
    }
    cluster[SERVER].run_ok(&["rm", "main", &removed]);
    cluster[SERVER].run_ok(&["cache", "create", "vault", "--private"]);
    cluster[SERVER].push_durably("vault", &secret);
    cluster[SERVER].push_durably("main", &from_server);
    cluster[READER].push(&[&from_reader]).succeeds();

    cluster[LAPTOP].start_again();
    cluster[LAPTOP].push_durably("main", &from_laptop);
    within_two_minutes("all to have the news", || {
        [LAPTOP, READER].iter().all(|node| {
            narinfo_status(&cluster[*node], &from_server) == 200
                && narinfo_status(&cluster[*node], &removed) == 404
        }) && narinfo_status(&cluster[SERVER], &from_laptop) == 200
    });
    assert_eq!(
        cluster[LAPTOP].read_complete(&from_server),
        cluster[SERVER].read_complete(&from_server)
    );
    assert_eq!(
        cluster[SERVER].read_complete(&from_laptop),
        cluster[LAPTOP].read_complete(&from_laptop)
    );
    let target = format!("/vault/{}.narinfo", hash_part(&secret));
    within_two_minutes("the laptop to read the private cache", || {
        let request = Request::get(&target);
        cluster[LAPTOP].send_as_admin(request).status == 200
    });
    assert_eq!(cluster[LAPTOP].get(&target).status, 404);
    assert!(has_problem(
        &cluster[READER],
        "wait until this node meets a member"
    ));
    assert_eq!(narinfo_status(&cluster[SERVER], &from_reader), 404);

    cluster[SERVER].run_ok(&["revoke", &cluster[LAPTOP].id(), "--no-confirm"]);
    cluster[LAPTOP].push(&[&later]);
    within_two_minutes("the laptop to learn of its revocation", || {
        has_problem(&cluster[LAPTOP], "removed from its cluster")
    });
    cluster[SERVER].crash_and_restart();
    assert_eq!(narinfo_status(&cluster[SERVER], &later), 404);
    for node in [SERVER, LAPTOP, READER] {
        assert_eq!(connected_peers(&cluster[node]), 0);
    }
}

#[test]
fn the_first_request_after_a_change_of_network_reaches_the_bucket() {
    let (_bucket, mut cluster) = team(2);
    cluster.admit(LAPTOP, &[]);
    let paths = ["before", "after"].map(|name| random_path(&format!("moved-{name}"), 50_000));
    for path in &paths {
        cluster[SERVER].push_durably("main", path);
    }
    cluster.wait_listed(2);
    cluster[SERVER].stop();
    until("the laptop to read the bucket", || {
        paths
            .iter()
            .all(|path| narinfo_status(&cluster[LAPTOP], path) == 200)
    });
    assert!(!cluster[LAPTOP].read_complete(&paths[0]).is_empty());
    cluster.network().move_host(LAPTOP + 1);
    assert!(!cluster[LAPTOP].read_complete(&paths[1]).is_empty());
}
