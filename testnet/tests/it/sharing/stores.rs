//! Stores that are huge, or that only their daemon can list.

use std::fs;
use std::os::unix::fs::symlink;

use testnet::node::TestNode;
use testnet::office::Office;
use testnet::program::{self, until, user_cache};
use testnet::sys::temp_dir;

use super::PATIENT;

#[test]
fn half_a_million_paths_take_ten_bits_each() {
    let office = Office::new(&[PATIENT; 2]);
    let path = office.install(&[0], "tool", b"x");
    let database =
        rusqlite::Connection::open(office.stores[0].physical("/nix/var/nix/db/db.sqlite")).unwrap();
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 500000) \
        INSERT INTO ValidPaths (path, hash, registrationTime, sigs) \
        SELECT printf('/nix/store/%032d-tool-%d', i, i), hash, 1, sigs FROM n, ValidPaths";
    database.execute(fill, []).unwrap();
    office.await_status(1, |status| {
        (500_000..625_000).contains(&status.filter_bytes)
    });
    assert_eq!(office.status(0).offer.paths, 500_001);
    office.nodes[1].read_whole(&path);
    assert!(office.nodes[0].rss_peak() < 200 << 20);
}

#[test]
fn the_daemon_lists_paths_when_the_database_is_closed_and_protects_them() {
    let newest = user_cache().join("attic-node-nix/sid/bin/");
    for bin in [""]
        .into_iter()
        .chain(newest.to_str().filter(|_| newest.exists()))
    {
        let mut office = Office::new(&[PATIENT; 2]);
        let path = office.install(&[0], "tool", b"x");
        let (root, store) = (temp_dir(), &office.stores[0]);
        let socket = root.path().join("nix/var/nix/daemon-socket/socket");
        fs::create_dir_all(socket.parent().unwrap()).unwrap();
        symlink(store.physical("/nix/store"), root.path().join("nix/store")).unwrap();
        let daemon = program::start(
            store
                .command(&format!("{bin}nix-daemon"), &[])
                .env("NIX_DAEMON_SOCKET_PATH", &socket),
        );
        until("the daemon to listen", || socket.exists());
        office.nodes[0].stop();
        office.nodes[0].configure(&format!(
            "[nix-store]\nroot = {:?}\npublic-keys = [{:?}]",
            root.path(),
            office.key.public
        ));
        office.nodes[0].start_again();
        office.await_status(0, |status| status.offer.paths == 1);
        office.await_offer(1, 1, &path);
        office.nodes[1].read_whole(&path);
        store
            .run(&format!("{bin}nix-store"), &["--delete", &path])
            .fails();
        office.nodes[0].stop();
        daemon.kill();
        store.run_ok(&format!("{bin}nix-store"), &["--delete", &path]);
    }
}

#[test]
fn a_missing_store_is_reported() {
    let node = TestNode::with_config("[nix-store]\nroot = \"/nowhere\"");
    node.run(&["share", "on"])
        .prints("not readable (read /nowhere/nix/var/nix/db/db.sqlite");
    assert!(
        node.run(&["doctor"])
            .stdout
            .contains("The Nix store cannot be shared")
    );
}
