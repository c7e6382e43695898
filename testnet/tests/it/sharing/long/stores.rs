//! Stores that are huge or damaged, use the case hack, or that only their daemon can list.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::thread;

use tempfile::TempDir;
use testnet::nix::{NixClient, dump};
use testnet::node::TestNode;
use testnet::program::{self, RunningProgram, until};
use testnet::sharing::SharingCluster;
use testnet::sys::temp_dir;
use testnet::tools::newer_nix;

use crate::sharing::{LONG_DEADLINE, damage};

#[test]
fn half_a_million_paths_take_ten_bits_each() {
    let sharing = SharingCluster::new(&[LONG_DEADLINE; 2]);
    let path = sharing.install(&[0], "tool", b"x");
    let database =
        rusqlite::Connection::open(sharing.stores[0].physical_path("/nix/var/nix/db/db.sqlite"))
            .unwrap();
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 500000) \
        INSERT INTO ValidPaths (path, hash, registrationTime, sigs) \
        SELECT printf('/nix/store/%032d-tool-%d', i, i), hash, 1, sigs FROM n, ValidPaths";
    database.execute(fill, []).unwrap();
    sharing.await_status(1, |status| {
        (500_000..625_000).contains(&status.filter_bytes)
    });
    assert_eq!(sharing.status(0).offer.paths, 500_001);
    sharing.nodes[1].read_complete(&path);
    assert!(sharing.nodes[0].rss_peak() < 200 << 20);
}

#[test]
fn after_damaged_bytes_the_next_substituter_is_used_also_with_newer_nix() {
    let newer = newer_nix().into_iter().map(|nix| nix.bin.join("nix-store"));
    for nix_store in newer.chain(["nix-store".into()]) {
        let sharing = SharingCluster::new(&[LONG_DEADLINE; 2]);
        let path = sharing.install(&[0], "tool", &vec![7; 65 << 20]);
        let public = temp_dir();
        let url = format!(
            "file://{}?compression=zstd&priority=99",
            public.path().display()
        );
        sharing.stores[0].copy_to(&url, &[&path]).succeeds();
        sharing.await_offer(1, 1, &path);
        damage(&sharing, 0, &path);

        let realise = ["--realise", &path, "--option", "extra-substituters", &url];
        sharing.stores[1].run_ok(nix_store.to_str().unwrap(), &realise);
        assert!(sharing.stores[1].read(&path) == vec![7; 65 << 20]);
        assert!(sharing.status(0).served_bytes >= 65 << 20);
    }
}

/// Two members. The first can only ask the daemon of its store, as if it may not read the database.
struct DaemonStoreFixture {
    sharing: SharingCluster,
    daemon: Option<RunningProgram>,
    _root: TempDir,
}

impl DaemonStoreFixture {
    /// Also returns a path that is offered.
    fn start() -> (DaemonStoreFixture, String) {
        let mut sharing = SharingCluster::new(&[LONG_DEADLINE; 2]);
        let path = sharing.install(&[0], "tool", b"x");
        let root = temp_dir();
        let store = &sharing.stores[0];
        let socket = root.path().join("nix/var/nix/daemon-socket/socket");
        fs::create_dir_all(socket.parent().unwrap()).unwrap();
        symlink(
            store.physical_path("/nix/store"),
            root.path().join("nix/store"),
        )
        .unwrap();
        let daemon = program::start(
            store
                .command("nix-daemon", &[])
                .env("NIX_DAEMON_SOCKET_PATH", &socket),
        );
        until("the daemon to listen", || socket.exists());
        sharing.nodes[0].stop();
        sharing.nodes[0].configure(&format!(
            "[nix-store]\nroot = {:?}\npublic-keys = [{:?}]",
            root.path(),
            sharing.key.public
        ));
        sharing.nodes[0].start_again();
        sharing.await_status(0, |status| status.offer.paths == 1);
        sharing.await_offer(1, 1, &path);
        let daemon = Some(daemon);
        let _root = root;
        (
            DaemonStoreFixture {
                sharing,
                daemon,
                _root,
            },
            path,
        )
    }

    /// Runs `work` while the second member fetches `path` again and again.
    fn while_sending(&self, path: &str, work: impl FnOnce() + Send) {
        self.sharing.nodes[1].read_complete(path);
        thread::scope(|scope| {
            let working = scope.spawn(work);
            until("the work to end", || {
                self.sharing.nodes[1].read_complete(path);
                working.is_finished()
            });
        });
    }
}

impl Drop for DaemonStoreFixture {
    fn drop(&mut self) {
        // The daemon's workers keep its output open until the node is gone.
        self.sharing.nodes[0].kill();
        self.daemon.take().map(RunningProgram::kill);
    }
}

/// Waits for the lock that Nix takes to change the schema of its database, and gives it up.
fn wait_for_exclusive_lock(store: &NixClient) {
    let lock = store.physical_path("/nix/var/nix/db/big-lock");
    let mut flock = Command::new("flock");
    program::run(flock.args(["--timeout", "60"]).arg(lock).arg("true")).succeeds();
}

#[test]
fn the_daemon_lists_paths_when_the_database_is_closed_and_protects_them() {
    let (shared, path) = DaemonStoreFixture::start();
    let store = &shared.sharing.stores[0];
    let delete = || store.run("nix-store", &["--delete", &path]);
    shared.sharing.nodes[1].read_complete(&path);
    delete().fails();
    until("the idle path to be released", || delete().status.success());
}

#[test]
fn nix_gets_its_store_alone_whether_the_node_is_idle_busy_or_not_sharing() {
    let (shared, path) = DaemonStoreFixture::start();
    let store = &shared.sharing.stores[0];
    wait_for_exclusive_lock(store);
    shared.while_sending(&path, || wait_for_exclusive_lock(store));
    shared.sharing.nodes[0].run_ok(&["share", "off"]);
    wait_for_exclusive_lock(store);
}

#[test]
fn a_path_that_is_signed_later_is_offered_through_the_daemon() {
    let (shared, _) = DaemonStoreFixture::start();
    let sharing = &shared.sharing;
    let late = sharing.stores[0].add_file("late", b"y");
    sharing.install(&[0], "after", b"z");
    sharing.await_status(0, |status| status.offer.paths == 2);
    sharing.stores[0].sign(&late, &sharing.key);
    sharing.await_offer(1, 1, &late);
}

#[test]
fn a_path_with_the_case_hack_is_shared_and_pushed() {
    let mut sharing = SharingCluster::new(&[LONG_DEADLINE; 2]);
    let sharer = sharing.stores.remove(0).set("use-case-hack", "true");
    let dir = temp_dir();
    let plain = NixClient::empty();
    let tree = dir.path().join("tree");
    fs::create_dir(&tree).unwrap();
    for name in ["Tool", "tool"] {
        fs::write(tree.join(name), name).unwrap();
    }
    let path = plain.add(&[&tree]).remove(0);
    let from = plain.physical_path("/").display().to_string();
    sharer.run_ok("nix", &["copy", "--no-check-sigs", "--from", &from, &path]);
    assert!(
        sharer
            .physical_path(&path)
            .join("tool~nix~case~hack~1")
            .exists()
    );
    sharer.sign(&path, &sharing.key);
    sharing.await_offer(1, 1, &path);
    let nar = dump(&tree.display().to_string());
    assert!(sharing.nodes[1].read_complete(&path) == nar);

    let node = TestNode::start();
    let root = sharer.physical_path("/").display().to_string();
    node.push(&[&path, "--store", &root]).succeeds();
    assert!(node.read_complete(&path) == nar);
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
