//! A removed path stays removed on all nodes.

use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::nix::{NixClient, random_path};
use testnet::node::{ISOLATED, TestNode};
use testnet::program::until;

use crate::cluster::{assert_all_keep_returning, realise, wait_all_return};
use crate::support::narinfo_status;

const ALL: [usize; 4] = [0, 1, 2, 3];

/// Four nodes that all hold the path themselves.
fn cluster_with_path(path: &str) -> ProcessCluster {
    let cluster = ProcessCluster::joined(4);
    cluster[0].push(&[path]).succeeds();
    wait_all_return(&cluster, &ALL, path, 200);
    for node in ALL {
        realise(&cluster, node, &[path]);
        cluster.wait_stored_bytes(node, 1 << 20);
    }
    cluster.wait_listed(1);
    cluster
}

fn remove(cluster: &ProcessCluster, node: usize, path: &str) {
    let removed = cluster[node].run(&["rm", "main", path]);
    removed.succeeds().prints("1 path removed");
}

#[test]
fn a_removed_path_is_gone_on_all_nodes() {
    let path = random_path("removal-all", 1 << 20);
    let cluster = cluster_with_path(&path);
    // Any writer may remove a path, not just the node it was pushed to.
    remove(&cluster, 2, &path);
    assert_eq!(narinfo_status(&cluster[2], &path), 404);
    wait_all_return(&cluster, &ALL, &path, 404);
    assert_all_keep_returning(&cluster, &ALL, &path, 404);
}

/// The removing node holds only part of the cache, so paths that need the closure may be on other
/// nodes.
#[test]
fn a_closure_is_removed_as_far_as_no_node_needs_it() {
    let built = "let dep = run \"removal-dep\" ''head -c 1000 /dev/urandom > $out'';
        own = run \"removal-own\" ''head -c 1000 /dev/urandom > $out'';
        in [ dep own (run \"removal-a\" ''echo ${dep} ${own} > $out'') (run \"removal-b\" ''echo ${dep} > $out'') ]";
    let [dep, own, a, b]: [String; 4] = { NixClient::host().build(built) }
        .try_into()
        .expect("four paths");
    let cluster = ProcessCluster::joined_with_config(3, ONE_COPY);
    cluster[0].push(&[&a, &b]).succeeds();
    for path in [&dep, &own, &a, &b] {
        wait_all_return(&cluster, &[0, 1, 2], path, 200);
    }
    cluster.wait_listed(4);
    // Node 1 holds one of the two paths that need `dep`; node 2 holds neither.
    realise(&cluster, 1, &[&a]);
    for (node, root, count, gone) in [(1, &a, 2, vec![&a, &own]), (2, &b, 2, vec![&b, &dep])] {
        let removed = cluster[node].run(&["rm", "main", "--closure", root]);
        removed.succeeds().prints(&format!("{count} paths removed"));
        for path in gone {
            wait_all_return(&cluster, &[0, 1, 2], path, 404);
        }
        if node == 1 {
            wait_all_return(&cluster, &[0, 1, 2], &dep, 200);
            realise(&cluster, 0, &[&b]);
        }
    }
}

#[test]
fn a_node_that_was_cut_off_does_not_restore_a_removed_path() {
    let path = random_path("removal-cut-off", 1 << 20);
    let mut cluster = cluster_with_path(&path);
    cluster.network().partition(&[&[3]]);
    remove(&cluster, 0, &path);
    wait_all_return(&cluster, &[0, 1, 2], &path, 404);
    assert_eq!(narinfo_status(&cluster[3], &path), 200, "it is cut off");
    cluster.network().heal_all();
    cluster.wait_connected(&ALL);
    wait_all_return(&cluster, &ALL, &path, 404);
    assert_all_keep_returning(&cluster, &ALL, &path, 404);
}

#[test]
fn a_node_that_was_down_does_not_restore_a_removed_path() {
    let path = random_path("removal-down", 1 << 20);
    let mut cluster = cluster_with_path(&path);
    cluster[3].kill();
    remove(&cluster, 1, &path);
    wait_all_return(&cluster, &[0, 1, 2], &path, 404);
    // The node that removed the path need not stay up.
    cluster[1].kill();
    cluster[3].start_again();
    cluster.wait_connected(&[0, 2, 3]);
    wait_all_return(&cluster, &[0, 2, 3], &path, 404);
    cluster[1].start_again();
    cluster.wait_connected(&ALL);
    assert_all_keep_returning(&cluster, &ALL, &path, 404);
}

/// A removal was once acknowledged before the log had it, and a stop right after it restored the
/// path.
#[test]
fn an_acknowledged_removal_survives_a_crash() {
    let mut node = TestNode::start_founder(ISOLATED);
    let path = random_path("removal-crash", 1000);
    node.push(&[&path]).succeeds();
    until("the log to have the path", || node.view().paths == 1);
    node.run_ok(&["rm", "main", &path]);
    node.crash_and_restart();
    assert_eq!(node.view().paths, 0);
    assert_eq!(narinfo_status(&node, &path), 404);
}

/// Peers would ignore a removal by a non-writer, so the node refuses it up front.
#[test]
fn a_reader_cannot_remove_paths() {
    let path = random_path("removal-reader", 1 << 20);
    let cluster = ProcessCluster::new(2);
    cluster.admit(1, &[]);
    cluster.wait_connected(&[0, 1]);
    cluster[0].push(&[&path]).succeeds();
    wait_all_return(&cluster, &[1], &path, 200);
    let removed = cluster[1].run(&["rm", "main", &path]);
    removed.exits_with(1).prints("may not write main");
    assert_all_keep_returning(&cluster, &[0, 1], &path, 200);
}

#[track_caller]
fn both_know_the_same(cluster: &ProcessCluster) {
    until("both to know the same", || {
        let known = |node| {
            let view = cluster[node].view();
            (view.paths, view.log.segments)
        };
        known(0) == known(1)
    });
}

/// Pushing a cached path counts as a new push, even on the node that first published it. A
/// concurrent removal across a partition does not remove the path.
#[test]
fn a_path_that_was_pushed_again_survives_a_removal_that_crosses_it() {
    let path = random_path("removal-crossing", 1 << 20);
    let mut cluster = ProcessCluster::joined(2);
    cluster[0].push(&[&path]).succeeds();
    wait_all_return(&cluster, &[0, 1], &path, 200);
    realise(&cluster, 1, &[&path]);
    cluster.wait_stored_bytes(1, 1 << 20);
    // On the original publisher, then on the other node.
    for pusher in [0, 1] {
        let remover = 1 - pusher;
        both_know_the_same(&cluster);
        cluster.network().partition(&[&[1]]);
        remove(&cluster, remover, &path);
        assert_eq!(narinfo_status(&cluster[remover], &path), 404);
        let again = cluster[pusher].push(&[&path]);
        again.succeeds().prints("1 already cached");
        // An acknowledged push survives a crash before it is announced.
        cluster[pusher].crash_and_restart();
        cluster.network().heal_all();
        cluster.wait_connected(&[0, 1]);
        wait_all_return(&cluster, &[0, 1], &path, 200);
        assert_all_keep_returning(&cluster, &[0, 1], &path, 200);
        realise(&cluster, remover, &[&path]);
        cluster.wait_stored_bytes(remover, 1 << 20);
    }
    // A removal made after receiving the pushes takes effect.
    both_know_the_same(&cluster);
    remove(&cluster, 1, &path);
    wait_all_return(&cluster, &[0, 1], &path, 404);
    assert_all_keep_returning(&cluster, &[0, 1], &path, 404);
}

/// This includes a push on a node that has not received the removal yet.
#[test]
fn a_removed_path_can_be_pushed_again() {
    let path = random_path("removal-again", 1 << 20);
    let mut cluster = cluster_with_path(&path);
    remove(&cluster, 0, &path);
    wait_all_return(&cluster, &ALL, &path, 404);
    cluster[2].push(&[&path]).succeeds();
    wait_all_return(&cluster, &ALL, &path, 200);

    cluster.wait_listed(1);

    // A push survives a concurrent removal across a partition.
    cluster.network().partition(&[&[2, 3]]);
    remove(&cluster, 0, &path);
    cluster[3].run_ok(&["rm", "main", &path]);
    cluster[3].push(&[&path]).succeeds();
    cluster.network().heal_all();
    cluster.wait_connected(&ALL);
    wait_all_return(&cluster, &ALL, &path, 200);
    assert_all_keep_returning(&cluster, &ALL, &path, 200);
}

#[test]
fn the_cached_closure_of_a_push_survives_a_removal_that_crosses_it() {
    check_closure_survives("push", |node, path| _ = node.push(&[path]).succeeds());
}

#[test]
fn the_cached_closure_of_a_nix_copy_survives_a_removal_that_crosses_it() {
    check_closure_survives("copy", |node, path| {
        let nix = NixClient::host().on_host_of(node).authorised(node);
        nix.copy_to(&node.url("main"), &[path]).succeeds();
    });
}

#[test]
fn a_push_logs_no_cached_closure_while_a_member_is_frozen() {
    let [_, old, new, _] = programs_on_libraries("frozen");
    let cluster = ProcessCluster::joined(2);
    let pusher = &cluster[0];
    let logged_by_push = |path: &str| {
        let before = pusher.view().log.bytes;
        pusher.push(&[path]).succeeds();
        until("the paths to be logged", || {
            pusher.cluster_metric("gossip_queue_paths") == 0.0
        });
        pusher.view().log.bytes - before
    };
    let with_closure = logged_by_push(&old);
    cluster.wait_listed(22);
    both_know_the_same(&cluster);
    cluster[1].freeze();
    let alone = logged_by_push(&new);
    cluster[1].thaw();
    assert!(alone < with_closure / 2, "{alone} of {with_closure} bytes");
}

/// Builds 20 libraries, a bundle of them, and three programs that refer to it. Returns a library and the programs.
pub(super) fn programs_on_libraries(name: &str) -> [String; 4] {
    let expression = "let libraries = builtins.genList (n: run \"NAME-${toString n}\" ''head -c 99 /dev/urandom > $out'') 20;
        bundle = run \"NAME-bundle\" ''echo ${toString libraries} > $out'';
        program = n: run \"NAME-program-${toString n}\" ''echo ${bundle} > $out'';
        in [ (builtins.head libraries) ] ++ builtins.genList program 3";
    let paths = NixClient::host().build(&expression.replace("NAME", name));
    paths.try_into().expect("four paths")
}

/// The pusher has not noticed the partition yet, and its earlier records of the closure are only seconds old.
fn check_closure_survives(name: &str, push: impl Fn(&TestNode, &str)) {
    let [library, old, new, _] = programs_on_libraries(name);
    let mut cluster = ProcessCluster::joined(2);
    cluster[0].push(&[&old]).succeeds();
    cluster.wait_listed(22);
    both_know_the_same(&cluster);
    cluster.network().partition(&[&[1]]);
    let removed = cluster[1].run(&["rm", "main", "--closure", &old]);
    removed.succeeds().prints("22 paths removed");
    push(&cluster[0], &new);
    cluster.network().heal_all();
    cluster.wait_connected(&[0, 1]);
    wait_all_return(&cluster, &[0, 1], &old, 404);
    wait_all_return(&cluster, &[0, 1], &library, 200);
    realise(&cluster, 1, &[&new]);
}
