//! A short outage of a path's only holder makes Nix wait, and nothing else.

use attic_node_core::api::diagnosis::{MissReason, PathDiagnosis};
use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::http::Request;
use testnet::nix::random_path;
use testnet::program::until;
use testnet::sys::hash_part;

use super::push_and_spread;

#[test]
fn nix_is_held_until_the_holder_has_restarted_but_a_push_and_doctor_are_not() {
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let path = push_and_spread(&cluster, 0, &[1], "outage-restart", 100_000);
    let nar = cluster[1].nar_target(&path);
    cluster[0].stop();
    until("the holder to be gone", || cluster[1].view().connected == 0);
    let held = [Request::narinfo("main", &path), Request::get(&nar)].map(|request| {
        let mut connection = cluster[1].connect();
        connection.begin(&request).unwrap();
        connection
    });

    let hash = hash_part(&path);
    let check_before_upload = Request::head(&format!("/main/{hash}.narinfo"));
    assert_eq!(cluster[1].send(check_before_upload).status, 404);
    let diagnosis: PathDiagnosis = cluster[1].api_get(&format!("caches/main/diagnosis/{hash}"));
    assert_eq!(diagnosis.miss, Some(MissReason::HoldersUnreachable));
    let unknown = random_path("outage-unknown", 100);
    assert_eq!(cluster[1].narinfo("main", &unknown).status, 404);

    cluster[0].start_again();
    for mut connection in held {
        assert_eq!(connection.read_response(false).unwrap().status, 200);
    }
    let misses = cluster[1].metric("attic_node_misses_total{reason=\"holders-unreachable\"}");
    assert_eq!(misses, Some(1.0));
}
