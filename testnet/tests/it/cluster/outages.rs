//! A short outage of a path's only holder makes Nix wait, and nothing else.

use std::thread;

use attic_node_core::api::diagnosis::{MissReason, PathDiagnosis};
use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::http::{Connection, Request};
use testnet::nix::random_path;
use testnet::node::TestNode;
use testnet::program::{soon, until};
use testnet::sys::hash_part;

#[test]
fn nix_is_held_until_the_holder_has_restarted_but_doctor_is_not() {
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let path = push_to_the_holder(&cluster, "outage-restart", 100_000);
    let nar = cluster[1].nar_target(&path);
    cluster[0].stop();
    until("the holder to be gone", || cluster[1].view().connected == 0);
    let held = begin_requests(&cluster[1], &path, &nar);

    let hash = hash_part(&path);
    let held_heads = [format!("/main/{hash}.narinfo"), nar].map(|target| {
        let mut connection = cluster[1].connect();
        connection.begin(&Request::head(&target)).unwrap();
        connection
    });
    let impatient = Request::narinfo("main", &path).header("Prefer", "wait=0");
    assert_eq!(cluster[1].send(impatient).status, 404);
    let diagnosis: PathDiagnosis = cluster[1].api_get(&format!("caches/main/diagnosis/{hash}"));
    assert_eq!(diagnosis.miss, Some(MissReason::HoldersUnreachable));
    let unknown = random_path("outage-unknown", 100);
    assert_eq!(cluster[1].narinfo("main", &unknown).status, 404);

    cluster[0].start_again();
    for mut connection in held {
        assert_eq!(connection.read_response(false).unwrap().status, 200);
    }
    for mut connection in held_heads {
        assert_eq!(connection.read_response(true).unwrap().status, 200);
    }
    let misses = cluster[1].metric("attic_node_misses_total{reason=\"holders-unreachable\"}");
    assert_eq!(misses, Some(1.0));
}

#[test]
fn a_node_that_stops_has_nix_repeat_the_requests_that_it_holds() {
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let path = push_to_the_holder(&cluster, "outage-stop", 100_000);
    let nar = cluster[1].nar_target(&path);
    cluster[0].stop();
    until("the holder to be gone", || cluster[1].view().connected == 0);
    let [mut narinfo, mut nar] = begin_requests(&cluster[1], &path, &nar);
    assert!(cluster[1].stop().success());
    assert_eq!(narinfo.read_response(false).unwrap().status, 503);
    assert_eq!(nar.read_response(false).unwrap().status, 503);
}

#[test]
fn held_requests_are_explained_once_and_end_with_their_clients() {
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let path = push_to_the_holder(&cluster, "outage-explained", 100_000);
    let nar = cluster[1].nar_target(&path);
    cluster[0].stop();
    until("the holder to be gone", || cluster[1].view().connected == 0);
    let held = begin_requests(&cluster[1], &path, &nar);
    let find_notice = || {
        let mut problems = cluster[1].status().problems.into_iter();
        problems.find(|problem| problem.title.starts_with("Nix is waiting"))
    };
    let notice = soon("the wait to be shown", find_notice);
    let hash = hash_part(&path);
    let diagnosis: PathDiagnosis = cluster[1].api_get(&format!("caches/main/diagnosis/{hash}"));
    assert!(
        notice.detail.starts_with(&diagnosis.absent_holders[0]),
        "{notice:?}"
    );

    for connection in &held {
        connection.finish_sending();
    }
    for mut connection in held {
        assert!(connection.read_response(false).is_err());
    }
    until("the notice to go", || find_notice().is_none());
    assert_eq!(cluster[1].log().matches("Nix is waiting").count(), 1);
}

#[test]
fn a_download_that_stalls_midway_is_explained() {
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let path = push_to_the_holder(&cluster, "outage-midway", 20 << 20);
    cluster.network().limit(1, Some(500_000));
    let mut client = cluster[1].connect();
    let len = client.begin_download(&cluster[1].nar_target(&path));
    cluster[0].freeze();
    thread::scope(|scope| {
        scope.spawn(|| client.skip_body(len).unwrap());
        until("the wait to be shown", || {
            let mut problems = cluster[1].status().problems.into_iter();
            problems.any(|problem| problem.title.starts_with("Nix is waiting"))
        });
        cluster.network().limit(1, None);
        cluster[0].thaw();
    });
}

#[test]
fn doctor_says_that_a_holder_which_has_just_fallen_asleep_does_not_answer() {
    let cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let path = push_to_the_holder(&cluster, "outage-doctor", 100_000);
    cluster[0].freeze();
    let outcome = cluster[1].run(&["doctor", &path]);
    cluster[0].thaw();
    outcome.fails().prints("do not answer, and may be away");
}

#[test]
fn doctor_names_a_member_that_is_known_to_be_silent_until_it_wakes() {
    let cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let absent = format!("/nix/store/{:032}-absent", 0);
    let doctor = || cluster[1].run(&["doctor", &absent]);
    cluster[0].freeze();
    let outcomes = [doctor(), doctor()];
    cluster[0].thaw();
    for outcome in outcomes {
        outcome.fails().prints("could not be asked");
    }
    until("the member to be asked again", || {
        let diagnosis: PathDiagnosis =
            cluster[1].api_get(&format!("caches/main/diagnosis/{:032}", 0));
        diagnosis.unasked.is_empty()
    });
}

/// Pushes the cluster's only path to node 0. A node that knows it only from a query would not wait for its holder.
fn push_to_the_holder(cluster: &ProcessCluster, name: &str, len: usize) -> String {
    let path = random_path(name, len);
    cluster[0].push(&[&path]).succeeds();
    cluster.wait_listed(1);
    path
}

/// Requests a path's narinfo and NAR, each on a connection that the node has accepted.
fn begin_requests(node: &TestNode, path: &str, nar: &str) -> [Connection; 2] {
    let connections = [Request::narinfo("main", path), Request::get(nar)].map(|request| {
        let mut connection = node.connect();
        connection.send(&Request::get("/readyz")).unwrap();
        connection.begin(&request).unwrap();
        connection
    });
    assert_eq!(node.get("/readyz").status, 200);
    connections
}
