//! Joining and leaving over slow lines.

use std::time::Duration;

use testnet::cluster::ProcessCluster;
use testnet::link::{LineConditions, TwoHostLink};
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;

/// Node 1 has lost its line while joining, and has restarted. Also returns the ticket.
fn interrupted_join() -> (ProcessCluster, String) {
    let mut cluster = ProcessCluster::with_config(2, "[mesh]\nreplicas = 1\nmdns = false\n");
    for upload in SyntheticUpload::many(&mut TestRng::for_test("slow join"), "slow-join", 1_500, 20)
    {
        cluster[0].publish("main", &upload);
    }
    let ticket = cluster.invite(0, &[]);
    until("all paths to be announced", || {
        cluster[0].view().paths == 1_500
    });
    cluster.network().limit(1, Some(32_000));
    let join = cluster[1].cli().start(&["join", &ticket]);
    join.wait_for_stderr("Fetching the cluster's logs: ");
    cluster.network().cut(1);
    join.kill();
    cluster[1].crash_and_restart();
    cluster[1].run(&["status"]).prints("still joining");
    (cluster, ticket)
}

#[test]
fn a_node_can_leave_in_the_middle_of_a_join() {
    let (cluster, _) = interrupted_join();
    cluster[1].run_ok(&["leave", "--no-confirm"]);
    assert!(cluster[1].status().cluster.is_none());
}

#[test]
fn a_join_that_is_interrupted_ends_with_the_clusters_main() {
    let (mut cluster, ticket) = interrupted_join();
    let own = SyntheticUpload::random(&mut TestRng::for_test("own main"), "own", 20);
    cluster[1].publish("main", &own);
    cluster.network().heal(1);
    let renamed = "your cache \"main\" is \"main-local\" now";
    cluster.join(1, &ticket).succeeds().prints(renamed);
    assert!(!cluster.join(1, &ticket).succeeds().stderr.contains(renamed));
    assert_eq!(cluster[1].public_key("main"), cluster[0].public_key("main"));
    assert_eq!(cluster[1].view().paths, 1_500);
}

#[test]
fn leave_hands_everything_over_while_its_uploads_fill_the_line() {
    let mut cluster = ProcessCluster::joined_with_config(2, "");
    cluster.network().limit(1, Some(32_000));
    for upload in SyntheticUpload::many(
        &mut TestRng::for_test("slow leave"),
        "slow-leave",
        2,
        500_000,
    ) {
        cluster[1].publish("main", &upload);
    }
    cluster[1]
        .run_ok(&["leave", "--no-confirm"])
        .prints("2 NARs handed over");
}

/// A member serves nothing to a node whose certificate is not in its directory.
#[test]
fn the_member_knows_the_newcomer_when_join_returns() {
    let link = TwoHostLink::behind(LineConditions {
        mbit: 1.0,
        round_trip: Duration::from_millis(100),
        loss_percent: 0,
    });
    let member = link.member("");
    let _newcomer = link.joined_receiver(&member, "");
    assert_eq!(member.view().members, 2);
}
