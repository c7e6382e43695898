//! Two members push different contents for one path.

use testnet::cluster::ProcessCluster;
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::upload::SyntheticUpload;

use super::office::{OWN, SOME, WRITER, office, wait_promised};
use super::wait_copies;
use crate::cluster::assert_all_keep_returning;
use crate::support::assert_serves;

#[test]
fn the_losing_build_is_served_until_the_winner_has_taken_its_place() {
    let mut race = ConflictingVersions::with_the_winner_off();
    let cluster = &mut race.cluster;
    let path = race.losing.path();
    assert_all_keep_returning(cluster, &race.keepers, &path, 200);
    for node in race.keepers.into_iter().chain([0]) {
        assert_serves(&cluster[node], &race.losing);
    }

    cluster[race.winner].start_again();
    until("all to settle on one build", || {
        (0..cluster.size()).all(|node| {
            let narinfo = cluster[node].narinfo("main", &path);
            assert_eq!(narinfo.status, 200, "node {node}");
            narinfo.fields()["NarHash"] == race.winning.nar_hash().to_string()
        })
    });
    cluster[race.winner].kill();
    for node in race.keepers {
        assert_serves(&cluster[node], &race.winning);
    }
}

#[test]
fn the_losing_version_gets_copies_again_if_the_winner_is_lost() {
    let mut race = ConflictingVersions::with_the_winner_off();
    let cluster = &mut race.cluster;
    let path = race.losing.path();
    cluster[0].run_ok(&["revoke", &race.winner_id, "--no-confirm"]);
    cluster[race.keepers[1]].run_ok(&["leave", "--no-confirm"]);
    let newcomer = cluster.add();
    cluster.admit(newcomer, &[WRITER, "*"]);
    wait_copies(cluster, &[newcomer], &path, 1);
    cluster[race.keepers[0]].kill();
    until("the new copy to be served", || {
        cluster[0].read(&path) == NarReadResult::Complete(race.losing.nar.clone())
    });
}

/// Node 0 takes no copies, and carries the winner's record to the keepers of the losing build.
struct ConflictingVersions {
    cluster: ProcessCluster,
    winner: usize,
    winner_id: String,
    keepers: [usize; 2],
    winning: SyntheticUpload,
    losing: SyntheticUpload,
}

impl ConflictingVersions {
    fn with_the_winner_off() -> ConflictingVersions {
        let mut cluster = office(&[
            (WRITER, OWN),
            (WRITER, SOME),
            (WRITER, SOME),
            (WRITER, SOME),
        ]);
        let mut by_id = [1, 2, 3];
        by_id.sort_by_key(|node| cluster[*node].view().node);
        let [winner, keepers @ ..] = by_id;
        let winner_id = cluster[winner].id();
        let mut seed = TestRng::for_test("two-builds");
        let losing = SyntheticUpload::random(&mut seed, "path", 10_000);
        let mut winning = SyntheticUpload::random(&mut seed, "path", 10_000);
        winning.hash.clone_from(&losing.hash);

        cluster[winner].stop();
        cluster[keepers[0]].publish("main", &losing);
        wait_promised(&cluster[keepers[1]], 1);
        for node in keepers.into_iter().chain([0]) {
            cluster[node].kill();
        }
        cluster[winner].start_again();
        cluster[winner].publish("main", &winning);
        cluster[0].start_again();
        wait_for_both_records(&cluster, 0);
        cluster[winner].stop();
        for node in keepers {
            cluster[node].start_again();
            wait_for_both_records(&cluster, node);
        }
        cluster.wait_connected(&[0, keepers[0], keepers[1]]);
        ConflictingVersions {
            cluster,
            winner,
            winner_id,
            keepers,
            winning,
            losing,
        }
    }
}

#[track_caller]
fn wait_for_both_records(cluster: &ProcessCluster, node: usize) {
    until("the records of both builds", || {
        cluster[node].cluster_metric("path_records") >= 2.0
    });
}
