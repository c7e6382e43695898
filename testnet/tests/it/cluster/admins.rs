//! Several administrators, and rights that change in place.

use testnet::cluster::ProcessCluster;
use testnet::nix::random_path;
use testnet::node::TestNode;
use testnet::program::until;

use super::{push_and_spread, realise, wait_all_return};

pub(super) fn has_cluster_key(node: &TestNode) -> bool {
    node.data_dir().join("cluster/cluster.key").exists()
}

pub(super) fn key_names(node: &TestNode) -> Vec<String> {
    let keys = node.run_ok(&["key", "show", "main"]).into_lines();
    keys.iter()
        .map(|key| key.split(':').next().unwrap().to_owned())
        .collect()
}

/// The founder, a second administrator, and a reader.
fn with_two_admins(config: &str) -> ProcessCluster {
    let cluster = ProcessCluster::with_config(3, config);
    cluster.admit(1, &[]);
    cluster.admit(2, &[]);
    cluster.wait_connected(&[0, 1, 2]);
    until("all members", || cluster[0].view().members == 3);
    cluster[0]
        .run_ok(&["admin", "add", &cluster[1].id(), "--no-confirm"])
        .prints("✅");
    cluster.wait_writable(1, "main");
    cluster
}

#[test]
fn a_second_administrator_does_everything_without_the_founder() {
    let mut cluster = with_two_admins("");
    cluster[0].run_ok(&["cache", "create", "team", "--private"]);
    cluster.wait_writable(1, "team");
    let founder = cluster[0].id();
    cluster[0].kill();
    let refused = cluster[2].run(&["invite"]).fails();
    refused.prints("only an administrator").prints("run it on");
    let admin = 1;
    let newcomer = cluster.add();
    cluster
        .join(newcomer, &cluster.invite(admin, &["--write", "*"]))
        .succeeds();
    cluster[admin].run_ok(&["cache", "configure", "team", "--priority", "7"]);
    cluster[admin].run_ok(&["key", "rotate", "main", "--no-confirm"]);
    let key = cluster[admin].public_key("main");
    until("the new key and priority", || {
        let team = cluster[newcomer].run(&["cache", "info", "team", "--json"]);
        cluster[2].public_key("main") == key
            && team.status.success()
            && team.json()["priority"] == 7
    });
    cluster.wait_writable(newcomer, "main");
    realise(
        &cluster,
        2,
        &[&push_and_spread(
            &cluster,
            newcomer,
            &[2],
            "after-the-founder",
            1000,
        )],
    );
    let revoked = cluster[admin].run_ok(&["revoke", &founder, "--no-confirm"]);
    revoked.prints("key rotate team").prints("cluster refound");
    cluster[admin]
        .run(&["admin", "remove", &cluster[admin].id()])
        .fails()
        .prints("last administrator");
}

#[test]
fn concurrent_rotations_are_merged_and_every_writer_signs_with_the_winner() {
    let mut cluster = with_two_admins("");
    cluster[2].stop();
    cluster[1].stop();
    cluster[0].run_ok(&["key", "rotate", "main", "--keep-old", "9d", "--no-confirm"]);
    cluster[0].stop();
    cluster[1].start_again();
    cluster[1].run_ok(&["key", "rotate", "main", "--keep-old", "2d", "--no-confirm"]);
    let ends = |node: &TestNode| node.cli().json(&["key", "show", "main"])["retiring_keys"].clone();
    let earlier_end = ends(&cluster[1]);
    cluster[0].start_again();
    cluster[2].start_again();
    until("three keys everywhere", || {
        let names = key_names(&cluster[0]);
        names.len() == 3
            && [1, 2]
                .iter()
                .all(|node| key_names(&cluster[*node]) == names)
    });
    assert!((0..3).all(|node| ends(&cluster[node]) == earlier_end));
    let winner = key_names(&cluster[0]).remove(0);
    for node in [0, 1] {
        let file = cluster[node].data_dir().join("keys/main.key");
        until("the winning key", || {
            std::fs::read_to_string(&file).unwrap().starts_with(&winner)
        });
    }
}

#[test]
fn a_removed_or_leaving_administrator_deletes_the_cluster_key() {
    let cluster = with_two_admins("");
    cluster[1].run_ok(&["admin", "remove", &cluster[0].id()]);
    until("the key to be deleted", || !has_cluster_key(&cluster[0]));
    cluster[0].run(&["invite"]).fails();
    cluster[1]
        .run(&["leave", "--no-confirm"])
        .fails()
        .prints("admin add");
    cluster[1]
        .run_ok(&["admin", "add", &cluster[2].id(), "--no-confirm"])
        .prints("✅");
    cluster[1].run_ok(&["leave", "--no-confirm"]);
    cluster[2].run_ok(&["invite"]);
    cluster[2]
        .run(&["status"])
        .prints("one administrator and no backup");
}

#[test]
fn the_advice_for_a_missing_right_keeps_the_present_ones() {
    let cluster = ProcessCluster::new(2);
    cluster[0].run_ok(&["cache", "create", "builder", "--public"]);
    cluster.admit(1, &["--write", "main", "--write", "team-*"]);
    cluster.wait_writable(1, "main");
    until("the other cache", || {
        cluster[1]
            .run(&["cache", "info", "builder"])
            .status
            .success()
    });
    let path = random_path("advice", 10);
    for command in ["push", "rm"] {
        cluster[1]
            .run(&[command, "builder", &path])
            .fails()
            .prints(&format!("member set {} --write=", cluster[1].id()))
            .prints("--write=main")
            .prints("--write='team-*'")
            .prints("--write=builder");
    }
}

#[test]
fn a_token_that_grants_more_than_its_node_may_do_comes_with_a_warning() {
    let cluster = ProcessCluster::new(2);
    cluster.admit(1, &[]);
    let create = [
        "token",
        "create",
        "--sub=ci",
        "--validity=1d",
        "--push=main",
    ];
    let warning = "the token cannot change";
    until("the warning", || {
        cluster[1].run_ok(&create).stderr.contains(warning)
    });
    assert!(!cluster[0].run_ok(&create).stderr.contains(warning));
}

#[test]
fn rights_widen_and_narrow_in_place_and_earlier_paths_stay() {
    let cluster = ProcessCluster::new(2);
    let misspelt = cluster[0]
        .run_ok(&["invite", "--write", "mian"])
        .prints("\"mian\" matches no cache");
    cluster.join(1, misspelt.stdout.trim()).succeeds();
    let path = random_path("rights", 1000);
    cluster[1].push(&[&path]).fails().prints("member set");
    let corrected = cluster.invite(0, &["--write", "main"]);
    cluster
        .join(1, &corrected)
        .succeeds()
        .prints("has the rights of this ticket");
    cluster.wait_writable(1, "main");
    cluster[1].push(&[&path]).succeeds();
    wait_all_return(&cluster, &[0], &path, 200);
    let id = cluster[1].id();
    cluster[0]
        .run_ok(&["member", "set", &id, "--write", ""])
        .prints("key rotate main");
    until("the key to be deleted", || {
        !cluster[1].data_dir().join("keys/main.key").exists()
    });
    cluster[1].push(&[random_path("refused", 1000)]).fails();
    cluster
        .join(1, &corrected)
        .succeeds()
        .prints("it keeps its rights");
    wait_all_return(&cluster, &[0, 1], &path, 200);
    assert_eq!(cluster.peer(0, &id).unwrap().write, [""; 0]);
}

#[test]
fn retiring_a_key_signs_the_paths_that_only_it_has_signed() {
    let mut cluster = with_two_admins("[mesh]\nreplicas = 1\n");
    let path = push_and_spread(&cluster, 0, &[1, 2], "signed-by-the-old-key", 1000);
    realise(&cluster, 2, &[&path]);
    until("the copy", || cluster[2].usage().caches[0].paths == 1);
    let old = key_names(&cluster[0]).remove(0);
    cluster[0].kill();
    cluster[2].stop();
    let retire = ["key", "retire", "main", &old, "--no-confirm"];
    cluster[1].run(&retire).fails().prints("key rotate");
    cluster[1]
        .run_ok(&["key", "rotate", "main", "--no-confirm"])
        .prints("key retire");
    // No member that has the bytes is on.
    cluster[1].run_ok(&retire);
    cluster[2].start_again();
    until("the holder", || {
        cluster.connected(1).contains(&cluster[2].id())
    });
    until("one key", || key_names(&cluster[2]).len() == 1);
    wait_all_return(&cluster, &[1, 2], &path, 200);
    realise(&cluster, 1, &[&path]);
}

#[test]
fn a_right_to_a_cache_that_is_not_shared_is_warned_of() {
    let cluster = ProcessCluster::new(2);
    cluster[0].run_ok(&["cache", "create", "team", "--private"]);
    cluster.join(1, &cluster.invite(0, &[])).succeeds();
    let id = cluster[1].id();
    until("the member to be listed", || cluster.peer(0, &id).is_some());
    cluster[0]
        .run_ok(&["member", "set", &id, "--write", "team"])
        .prints("\"team\" is not shared");
}

#[test]
fn revoking_a_token_fails_on_a_member_whose_word_the_others_may_ignore() {
    let cluster = ProcessCluster::new(2);
    cluster.admit(1, &["--write", "main"]);
    cluster.wait_writable(1, "main");
    cluster[0].run_ok(&["cache", "create", "team", "--private"]);
    let leaked = cluster[0].issue_token("ci", &["--pull", "team"]);
    cluster[1].issue_token("own", &["--pull", "main"]);
    let revoke = |node: usize, subject: &str| {
        cluster[node].run(&["token", "revoke", "--sub", subject, "--no-confirm"])
    };
    revoke(1, "ci").exits_with(1).prints("on an administrator");
    cluster[0].run_ok(&["token", "inspect", &leaked]);
    revoke(1, "own").succeeds();
    revoke(0, "ci").succeeds();
    cluster[0].run(&["token", "inspect", &leaked]).fails();
}
