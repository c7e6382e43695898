//! Tests narinfo lookups in a member's shared Nix store.

use std::thread;

use testnet::http::Request;
use testnet::program::until;
use testnet::sharing::SharingCluster;

use super::LONG_DEADLINE;

#[test]
fn the_first_lookup_after_a_join_or_restart_finds_a_members_store() {
    let mut sharing = SharingCluster::unjoined(&[LONG_DEADLINE; 2]);
    let path = sharing.install(&[0], "tool", b"x");
    let ticket = sharing.nodes.invite(0, &[]);
    sharing.await_status(0, |status| status.offer.paths == 1);

    sharing.nodes.join(1, &ticket).succeeds();
    assert!(sharing.look_up(1, "main", &path).is_some());

    sharing.nodes[1].stop();
    sharing.nodes[1].start_again();
    assert!(sharing.look_up(1, "main", &path).is_some());
}

#[test]
fn each_of_many_concurrent_lookups_gets_its_own_path_until_that_is_collected() {
    let sharing = SharingCluster::new(&[LONG_DEADLINE; 2]);
    let store = &sharing.stores[0];
    let paths = store.add_files((0..300).map(|number| (format!("tool-{number}"), b"x")));
    store.sign("--all", &sharing.key);
    sharing.await_offer(1, 1, &sharing.install(&[0], "last", b"x"));

    thread::scope(|scope| {
        for paths in paths.chunks(2) {
            let mut client = sharing.nodes[1].connect();
            scope.spawn(move || {
                for path in paths.iter().cycle().take(20) {
                    let response = client.send(&Request::narinfo("main", path)).unwrap();
                    assert_eq!(response.fields().get("StorePath"), Some(path));
                }
            });
        }
    });

    store.run_ok("nix-store", &["--delete", &paths[0]]);
    until("the collected path to be a miss", || {
        sharing.look_up(1, "main", &paths[0]).is_none()
    });
}
