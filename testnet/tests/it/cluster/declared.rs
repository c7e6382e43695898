//! Tests declarative set-up in the configuration file: `mesh.ticket-file` and `[[cache]]` tables.

use testnet::cluster::ProcessCluster;
use testnet::nix::NixKeyPair;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::until;
use testnet::sys::{temp_dir, write_private};

use super::{push_and_spread, queue_build, wait_all_return};

#[test]
fn a_node_joins_when_its_ticket_appears_and_stays_out_after_leaving() {
    let mut cluster = ProcessCluster::new(2);
    let dir = temp_dir();
    let file = dir.path().join("ticket");
    cluster[1].configure(&format!(
        "[mesh]\nticket-file = {file:?}\n[[cache]]\nname = \"tools\"\npublic = true"
    ));
    cluster[1].crash_and_restart();
    until("the missing file to be reported", || {
        cluster[1]
            .run(&["status"])
            .stdout
            .contains("mesh.ticket-file")
    });
    write_private(
        &file,
        &format!("\"{}\"\r\n", cluster.invite(0, &["--write", "*", "--open"])),
    );
    cluster.wait_connected(&[0, 1]);
    until("the cache to spread", || {
        cluster[0].run(&["cache", "info", "tools"]).status.success()
    });

    cluster[1].run_ok(&["leave", "--no-confirm"]);
    cluster[1].configure(&format!(
        "[mesh]\nticket-file = {file:?}\n[[cache]]\nname = \"later\""
    ));
    cluster[1].crash_and_restart();
    // Caches come after the ticket.
    until("the second cache", || {
        cluster[1].run(&["cache", "info", "later"]).status.success()
    });
    assert!(cluster[1].status().cluster.is_none());
}

#[test]
fn tables_make_and_change_caches_and_destroy_none() {
    let [first, second] = ["team-1", "team-2"].map(NixKeyPair::generate);
    let table = |priority, key: &NixKeyPair| {
        let file = key.secret_file();
        format!(
            "[[cache]]\nname = \"team\"\npublic = false\npriority = {priority}\nkey-file = {file:?}\n"
        )
    };
    let mut node = TestNode::with_config(&table(10, &first));
    assert_eq!(node.public_key("team"), first.public);
    for config in [table(20, &second), String::new(), table(20, &first)] {
        node.configure(&config);
        node.crash_and_restart();
        let cache = node.cli().json(&["cache", "info", "team"]);
        assert_eq!(
            (&cache["priority"], &cache["public"]),
            (&20.into(), &false.into())
        );
        assert_eq!(cache["public_key"], second.public);
        assert_eq!(cache["old_public_keys"][0], first.public);
    }
}

#[test]
fn a_retired_key_does_not_return_from_its_file() {
    let key = NixKeyPair::generate("team-1");
    let file = key.secret_file();
    let table =
        format!("{ISOLATED}[[cache]]\nname = \"team\"\npublic = true\nkey-file = {file:?}\n");
    for is_in_cluster in [false, true] {
        let mut node = TestNode::with_config(&table);
        if is_in_cluster {
            node.run_ok(&["cluster", "init"]);
        }
        node.run_ok(&["key", "rotate", "team", "--no-confirm"]);
        node.run_ok(&["key", "retire", "team", "team-1", "--no-confirm"]);
        let new = node.public_key("team");
        node.crash_and_restart();
        until("the key file to be reported", || {
            node.run(&["status"]).stdout.contains("has ended")
        });
        let cache = node.cli().json(&["cache", "info", "team"]);
        assert_eq!(cache["public_key"], new);
        assert_eq!(cache["old_public_keys"], serde_json::json!([]));
    }
}

#[test]
fn a_cache_becomes_private_while_other_files_are_missing() {
    let dir = temp_dir();
    let missing = dir.path().join("missing");
    let table = "[[cache]]\nname = \"main\"\npublic = false\n";
    for config in [
        format!("{table}key-file = {missing:?}"),
        format!("[mesh]\nticket-file = {missing:?}\n{table}"),
    ] {
        let mut node = TestNode::start();
        assert_eq!(node.get("/main/nix-cache-info").status, 200);
        node.configure(&config);
        node.crash_and_restart();
        assert_eq!(node.get("/main/nix-cache-info").status, 404, "{config}");
    }
}

#[test]
fn builds_wait_for_the_ticket_and_earlier_paths_stay_local() {
    let mut cluster = ProcessCluster::new(2);
    let earlier = push_and_spread(&cluster, 1, &[], "before-the-ticket", 1000);
    let dir = temp_dir();
    let file = dir.path().join("ticket");
    cluster[1].configure(&format!("[mesh]\nticket-file = {file:?}"));
    cluster[1].crash_and_restart();
    let built = queue_build(&cluster[1], "before-the-join");
    let pusher = cluster[1].cli().start(&["queue", "run", "main"]);
    pusher.wait_for_stderr("has not joined");
    cluster[1]
        .run(&["status"])
        .prints("Builds wait in the queue, because the node has not joined");
    write_private(&file, &cluster.invite(0, &["--write", "main"]));
    wait_all_return(&cluster, &[0], &built, 200);
    wait_all_return(&cluster, &[0], &earlier, 404);
}
