//! A path that was removed as unneeded returns if a path or a pin needs it.

use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::nix::NixClient;
use testnet::program::until;

use super::remove::programs_on_libraries;
use crate::cluster::{assert_all_keep_returning, realise, wait_all_return};

const ALL: [usize; 3] = [0, 1, 2];

/// Three nodes, of which only the first stores the closure of `path`. The second is cut off.
fn cluster_with_cut(path: &str) -> ProcessCluster {
    let mut cluster = ProcessCluster::joined_with_config(3, ONE_COPY);
    cluster[0].push(&[path]).succeeds();
    cluster.wait_listed(22);
    cluster.network().partition(&[&[1]]);
    cluster
}

fn heal(cluster: &mut ProcessCluster, nodes: &[usize]) {
    cluster.network().heal_all();
    cluster.wait_connected_among(nodes);
}

#[test]
fn an_upload_through_a_member_that_is_killed_at_once_keeps_its_closure() {
    let [library, old, new, _] = programs_on_libraries("killed");
    let mut cluster = cluster_with_cut(&old);
    cluster[1].run_ok(&["rm", "main", "--closure", &old]);
    let nix = NixClient::host()
        .on_host_of(&cluster[2])
        .authorised(&cluster[2]);
    nix.copy_to(&cluster[2].url("main"), &[&new]).succeeds();
    cluster[2].kill();
    heal(&mut cluster, &[0, 1]);
    wait_all_return(&cluster, &[0], &old, 404);
    wait_all_return(&cluster, &[1], &library, 200);
    cluster[2].start_again();
    cluster.wait_connected(&ALL);
    realise(&cluster, 1, &[&new]);
}

#[test]
fn a_pin_keeps_its_closure_and_a_later_removal_frees_it() {
    let [library, release, ..] = programs_on_libraries("pinned");
    let mut cluster = cluster_with_cut(&release);
    cluster[2].run_ok(&["pin", "add", "main", "release", &release]);
    cluster[1].run_ok(&["rm", "main", "--closure", &release]);
    heal(&mut cluster, &ALL);
    wait_all_return(&cluster, &[1], &library, 200);
    cluster.wait_listed(22);
    realise(&cluster, 1, &[&release]);

    cluster[2].run_ok(&["pin", "rm", "main", "release"]);
    cluster[1].run_ok(&["rm", "main", "--closure", &release]);
    wait_all_return(&cluster, &ALL, &library, 404);
    assert_all_keep_returning(&cluster, &ALL, &library, 404);
}

#[test]
fn a_forced_removal_and_a_quarantine_stay_final() {
    for verb in ["rm", "quarantine"] {
        let [library, old, new, _] = programs_on_libraries(verb);
        let mut cluster = cluster_with_cut(&old);
        cluster[1].run_ok(&[verb, "main", "--force", &library]);
        cluster[1].run_ok(&["rm", "main", "--closure", &old]);
        cluster[0].push(&[&new]).succeeds();
        heal(&mut cluster, &ALL);
        wait_all_return(&cluster, &ALL, &old, 404);
        // The other 19 libraries, their bundle and the new program.
        cluster.wait_listed(21);
        assert_all_keep_returning(&cluster, &ALL, &library, 404);
    }
}

#[test]
fn status_warns_of_a_needed_path_that_no_member_can_bring_back() {
    let [_, old, new, _] = programs_on_libraries("gone");
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    cluster[0].push(&[&old]).succeeds();
    cluster.wait_listed(22);
    cluster.network().partition(&[&[1]]);
    cluster[1].run_ok(&["push", "main", "--no-closure", &new]);
    cluster[0].run_ok(&["rm", "main", "--closure", &old]);
    heal(&mut cluster, &[0, 1]);
    let bundle = NixClient::host().query("--references", &[&new]).remove(0);
    let remedy = format!("`attic-node push main {bundle}`");
    let warns = || {
        let problems = cluster[0].status().problems;
        problems
            .iter()
            .any(|problem| problem.detail.contains(&remedy))
    };
    until("the gap to be reported", warns);
    cluster[1].push(&[&bundle]).succeeds();
    until("the gap to be closed", || !warns());
    cluster.wait_listed(22);
    realise(&cluster, 0, &[&new]);
}
