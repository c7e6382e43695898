//! Tests that a lost log record deletes no path, and that a quarantine also deletes pushes that it has not seen.

use std::fs::{self, File};

use testnet::cluster::ProcessCluster;
use testnet::native;
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;

use super::office::{OWN, READER, SOME, WRITER, office, wait_for_status, wait_promised};
use super::{stores, wait_copies};
use crate::cluster::wait_all_return;
use crate::support::assert_serves;

#[test]
fn a_writer_announces_a_promised_path_whose_record_is_lost() {
    let (cluster, upload) = after_losing_the_record(WRITER);
    until("a new record", || cluster[0].view().paths == 1);
    assert_serves(&cluster[0], &upload);
}

#[test]
fn a_reader_keeps_and_reports_a_path_whose_record_is_lost() {
    let (cluster, upload) = after_losing_the_record(READER);
    wait_for_status(&cluster[1], "has lost the records of paths");
    cluster[1].run_ok(&["gc", "--full"]);
    assert_serves(&cluster[1], &upload);
    assert_eq!(cluster[0].view().paths, 0);

    cluster[0].run_ok(&["member", "set", &cluster[1].id(), "--write", "main"]);
    until("a new record", || cluster[0].view().paths == 1);
    assert_eq!(cluster[1].status().cluster.unwrap().unrecorded_paths, 0);
}

#[test]
fn an_offline_push_outlasts_rm_but_no_quarantine() {
    let mut cluster = office(&[(WRITER, SOME), (WRITER, SOME)]);
    let mut seed = TestRng::for_test("copies-offline");
    let bad = SyntheticUpload::random(&mut seed, "bad", 1000);
    let removed = SyntheticUpload::random(&mut seed, "removed", 1000);
    cluster[1].stop();
    for upload in [&bad, &removed] {
        cluster[0].publish("main", upload);
    }
    cluster[0].run_ok(&["quarantine", "main", &bad.path()]);
    cluster[0].run_ok(&["rm", "main", &removed.path()]);
    cluster[0].stop();
    cluster[1].start_again();
    for upload in [&bad, &removed] {
        cluster[1].publish("main", upload);
    }

    cluster[0].start_again();
    wait_copies(&cluster, &[0, 1], &removed.path(), 2);
    until("the push to go", || {
        !stores(&cluster[1], "main", &bad.path())
    });
    wait_all_return(&cluster, &[0, 1], &bad.path(), 404);

    // Now the pusher has seen the quarantine.
    assert!(native::push(cluster[1].address(), &cluster[1].token(), &bad).unwrap());
    wait_copies(&cluster, &[0, 1], &bad.path(), 2);
}

/// Node 1 has promised a path. Its pusher is gone, and so is the end of the pusher's log.
fn after_losing_the_record(right: &str) -> (ProcessCluster, SyntheticUpload) {
    let mut cluster = office(&[(WRITER, OWN), (right, SOME), (WRITER, SOME)]);
    let log = format!("cluster/log/{}.log", cluster[2].id());
    let files = [0, 1].map(|node| cluster[node].data_dir().join(&log));
    until("the pusher's log", || {
        files.iter().all(|file| file.exists())
    });
    let lengths = files
        .each_ref()
        .map(|file| fs::metadata(file).unwrap().len());
    let upload =
        SyntheticUpload::random(&mut TestRng::for_test("copies-unrecorded"), "path", 10_000);
    cluster[2].publish("main", &upload);
    wait_promised(&cluster[1], 1);
    cluster[2].kill();
    for node in [0, 1] {
        cluster[node].stop();
        let file = File::options().write(true).open(&files[node]).unwrap();
        file.set_len(lengths[node]).unwrap();
    }
    cluster[0].start_again();
    assert_eq!(cluster[0].view().paths, 0);
    cluster[1].start_again();
    (cluster, upload)
}
