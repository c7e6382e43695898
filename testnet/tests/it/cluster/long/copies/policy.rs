//! Tests the setting `mesh.copies`, and what `status` reports when a member cannot keep its copies.

use std::fs;

use testnet::nix::random_path;
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;

use super::office::{
    ALL, OWN, READER, SOME, WRITER, office, restart_with, wait_for_status, wait_promised,
};
use super::{stores, wait_copies};
use crate::support::{assert_serves, try_publish};

#[test]
fn a_member_that_keeps_all_serves_old_and_new_paths_alone() {
    let mut cluster = office(&[(WRITER, SOME), (WRITER, SOME), (READER, OWN)]);
    let uploads = SyntheticUpload::many(&mut TestRng::for_test("copies-all"), "path", 6, 1000);
    for older in &uploads[..3] {
        cluster[0].publish("main", older);
    }
    wait_promised(&cluster[1], 3);
    restart_with(&mut cluster[2], ALL);
    wait_promised(&cluster[2], 3);
    for newer in &uploads[3..] {
        cluster[1].publish("main", newer);
    }
    wait_promised(&cluster[2], 6);

    cluster[0].kill();
    cluster[1].kill();
    for upload in &uploads {
        assert_serves(&cluster[2], upload);
    }
    until("no path to be missed", || {
        cluster[2].status().cluster.unwrap().paths_not_kept == 0
    });
}

#[test]
fn a_member_without_capacity_for_all_paths_reports_it() {
    let cluster = office(&[(WRITER, SOME), (WRITER, &format!("{ALL}{CAP}"))]);
    let large =
        SyntheticUpload::random(&mut TestRng::for_test("copies-all-full"), "large", 20 << 20);
    cluster[0].publish("main", &large);
    wait_for_status(&cluster[1], "cannot keep all paths, because it has no room");
    assert_eq!(cluster[1].status().cluster.unwrap().paths_without_room, 1);
}

#[test]
fn a_member_that_keeps_its_own_gets_copies_and_takes_none() {
    let cluster = office(&[(WRITER, OWN), (WRITER, SOME)]);
    let uploads = SyntheticUpload::many(&mut TestRng::for_test("copies-own"), "path", 2, 1000);
    for node in [0, 1] {
        cluster[node].publish("main", &uploads[node]);
    }
    wait_copies(&cluster, &[0, 1], &uploads[0].path(), 2);
    wait_for_status(&cluster[1], "with one copy");
    let left = cluster[1].cli().json(&["leave", "--no-confirm", "--force"]);
    assert_eq!(left["only_here"], 1);
    assert!(!stores(&cluster[0], "main", &uploads[1].path()));
}

#[test]
fn a_full_builder_among_readers_gives_a_hint_that_works() {
    let cluster = office(&[(WRITER, CAP), (READER, SOME)]);
    let builder = &cluster[0];
    let uploads = SyntheticUpload::many(
        &mut TestRng::for_test("copies-readers"),
        "path",
        17,
        1 << 20,
    );
    assert!(!uploads.iter().all(|upload| try_publish(builder, upload)));
    wait_for_status(builder, "member set NODE --write");
    let path = random_path("copies-readers", 3 << 20);
    let refused = builder.push(&[&path]).fails();

    builder.run_ok(&["member", "set", &cluster[1].id(), "--write", "main"]);
    until("room for the path", || {
        builder.push(&[&path]).status.success()
    });
    refused.prints("member set NODE --write");
}

#[test]
fn a_copy_whose_packs_have_vanished_is_made_again() {
    let mut cluster = office(&[(WRITER, SOME), (WRITER, SOME)]);
    let upload =
        SyntheticUpload::random(&mut TestRng::for_test("copies-vanished"), "path", 100_000);
    cluster[0].publish("main", &upload);
    wait_promised(&cluster[1], 1);
    cluster[1].stop();
    for pack in cluster[1].packs() {
        fs::remove_file(pack).unwrap();
    }
    cluster[1].start_again();
    cluster[1]
        .run(&["status"])
        .prints("Pack files have vanished");
    until("a new copy", || cluster[1].status().store.damaged_nars == 0);
    cluster[0].kill();
    assert_serves(&cluster[1], &upload);
}

#[test]
fn leave_names_the_setting_for_which_members_refuse_its_paths() {
    let cluster = office(&[(WRITER, OWN), (WRITER, SOME)]);
    let upload = SyntheticUpload::random(&mut TestRng::for_test("copies-refused"), "path", 1_000);
    cluster[1].publish("main", &upload);
    cluster[1]
        .run(&["leave", "--no-confirm"])
        .exits_with(1)
        .prints("`mesh.copies` is \"own\"");
}

const CAP: &str = "[store]\nsize-cap = \"16 MiB\"\npack-size = \"1 MiB\"\n";
