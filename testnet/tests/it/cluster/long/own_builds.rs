//! Follows one build through each state of the line "Own builds" in `status`.

use attic_node_core::api::own_builds::OnlyHereReason;
use testnet::cluster::ProcessCluster;
use testnet::nix::random_path;
use testnet::node::TestNode;
use testnet::program::{soon, until};

use crate::cluster::realise;

#[track_caller]
fn await_reason(laptop: &TestNode, reason: OnlyHereReason) {
    let builds = soon(&format!("{reason:?}"), || {
        let builds = laptop.status().own_builds.expect("a line");
        assert_eq!(builds.only_here_paths, 1, "{builds:?}");
        (builds.count(&[reason]) == 1).then_some(builds)
    });
    assert!(builds.only_here_bytes >= LEN as u64, "{builds:?}");
}

#[test]
fn a_build_is_followed_from_the_queue_to_a_colleague_on_a_slow_line() {
    let [server, laptop, colleague] = [0, 1, 2];
    let mut cluster = ProcessCluster::with_config(3, "[mesh]\nreplicas = 2");
    cluster[colleague].stop();
    cluster[colleague].configure("[mesh]\ncopies = \"own\"");
    cluster[colleague].start_again();
    cluster.admit(laptop, &["--write", "main", "--no-key"]);
    cluster.admit(colleague, &[]);
    cluster.wait_connected(&[server, laptop, colleague]);
    cluster.network().limit(laptop, Some(BYTES_PER_SECOND));

    let path = random_path("followed", LEN);
    cluster[laptop]
        .user_with(&[("OUT_PATHS", &path), ("DRV_PATH", DERIVATION)])
        .run_ok(&["hook"]);
    await_reason(&cluster[laptop], OnlyHereReason::Queued);

    cluster[server].stop();
    await_reason(&cluster[laptop], OnlyHereReason::NoSigner);
    cluster[server].start_again();
    let id = cluster[laptop].id();
    cluster[server].run_ok(&["member", "set", &id, "--no-key=false"]);
    let key = cluster[laptop].data_dir().join("keys/main.key");
    until("the key to come", || key.exists());

    cluster[laptop].run_ok(&["cache", "create", "vault", "--private", "--local"]);
    cluster[laptop].run_ok(&["push", "vault", &path]);
    // The queue would drop a path that the private cache still has.
    cluster[laptop].run_ok(&["rm", "vault", &path]);
    cluster[laptop].run(&["queue", "flush", "main"]).fails();
    await_reason(&cluster[laptop], OnlyHereReason::HeldBack);

    cluster[server].stop();
    cluster[laptop].push(&[&path]).succeeds();
    await_reason(&cluster[laptop], OnlyHereReason::NobodyOn);

    cluster[server].configure("[store]\nsize-cap = \"2 MiB\"\npack-size = \"1 MiB\"");
    cluster[server].start_again();
    await_reason(&cluster[laptop], OnlyHereReason::NoRoom);

    cluster[server].stop();
    cluster[server].configure("");
    cluster[server].start_again();
    await_reason(&cluster[laptop], OnlyHereReason::Copying);
    cluster[laptop]
        .push(&[&path, "--wait=copied"])
        .succeeds()
        .prints("being copied");
    cluster[laptop]
        .run(&["status"])
        .prints("Own builds: nothing waits to be copied");

    cluster[laptop].kill();
    cluster.wait_connected(&[server, colleague]);
    realise(&cluster, colleague, &[&path]);
}

/// Fills the line for twelve seconds.
const LEN: usize = 3_000_000;
const BYTES_PER_SECOND: u64 = 250_000;
const DERIVATION: &str = "/nix/store/00000000000000000000000000000000-followed.drv";
