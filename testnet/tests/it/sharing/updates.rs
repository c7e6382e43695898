//! Tests that a new version of a package arrives from a member's Nix store as deltas against a local version.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use testnet::sharing::SharingCluster;
use testnet::sys::temp_dir;

use super::{LONG_DEADLINE, noise};

const LEN: usize = 5 << 20;

/// Node 0 has several versions of a tool, and node 1 has measured that the link to it is slow.
struct UpdateFixture {
    sharing: SharingCluster,
    contents: Vec<u8>,
}

impl UpdateFixture {
    fn new() -> UpdateFixture {
        let sharing = with_slow_sharer();
        let other = sharing.install(&[0], "other-1.0", &noise(LEN + 1));
        sharing.await_offer(1, 1, &other);
        sharing.nodes[1].read_complete(&other);
        UpdateFixture {
            sharing,
            contents: noise(LEN),
        }
    }

    fn install(&mut self, sharers: &[usize], version: u8) -> String {
        for byte in self.contents.iter_mut().step_by(10_000) {
            *byte = version;
        }
        let path = self
            .sharing
            .install(sharers, &format!("tool-1.{version}"), &self.contents);
        self.sharing.await_offer(1, 1, &path);
        path
    }

    /// Has the Nix of node 1 fetch a path. Returns the share of its bytes that deltas saved.
    fn fetch(&self, path: &str) -> f64 {
        let saved = || self.sharing.nodes[1].status().delta_saved_bytes;
        let before = saved();
        self.sharing.stores[1].realise(&[path]).succeeds();
        (saved() - before) as f64 / self.contents.len() as f64
    }
}

fn with_slow_sharer() -> SharingCluster {
    let slow = format!("{LONG_DEADLINE}upload-rate-max = \"3 MiB\"");
    SharingCluster::new(&[&slow, LONG_DEADLINE])
}

#[test]
fn the_first_transfer_over_a_slow_near_link_turns_to_deltas() {
    let mut update = UpdateFixture {
        sharing: with_slow_sharer(),
        contents: noise(4 * LEN),
    };
    update.install(&[0, 1], 1);
    update
        .sharing
        .await_status(1, |status| status.offer.paths == 1);
    let second = update.install(&[0], 2);
    assert!(update.fetch(&second) > 0.5);
}

#[test]
fn a_shared_store_is_a_base_and_a_damaged_one_costs_only_time() {
    let mut update = UpdateFixture::new();
    update.install(&[0, 1], 1);
    update
        .sharing
        .await_status(1, |status| status.offer.paths == 1);
    let second = update.install(&[0], 2);
    assert!(update.fetch(&second) > 0.98);
    let status = update.sharing.nodes[1].run_ok(&["status"]);
    status.prints("Saved by deltas");

    // The node does not hash its base, so it notices this only by a delta.
    let third = update.install(&[0], 3);
    update.sharing.stores[1].run_ok("nix-store", &["--delete", &second]);
    let first = update.install(&[0], 1);
    let file = File::options()
        .write(true)
        .open(update.sharing.stores[1].physical_path(&first));
    file.unwrap().write_all_at(b"decay", 1001).unwrap();
    assert!(update.fetch(&third) < 0.95);
    update.sharing.stores[1].run_ok("nix-store", &["--verify-path", &third]);
}

#[test]
fn the_old_bytes_of_a_file_are_found_after_the_package_has_grown() {
    let update = UpdateFixture::new();
    let sharing = &update.sharing;
    let dir = temp_dir();
    let install = |sharers: &[usize], version: u8, added_len: usize| {
        let root = dir.path().join(format!("tool-1.{version}"));
        fs::create_dir(&root).unwrap();
        fs::write(root.join("added"), vec![0; added_len]).unwrap();
        fs::write(root.join(format!("lib-1.{version}.so")), &update.contents).unwrap();
        let mut path = String::new();
        for &sharer in sharers {
            path = sharing.stores[sharer].add(&[&root]).remove(0);
            sharing.stores[sharer].sign(&path, &sharing.key);
        }
        sharing.await_offer(1, 1, &path);
        path
    };
    install(&[0, 1], 1, 1);
    sharing.await_status(1, |status| status.offer.paths == 1);
    let grown = install(&[0], 2, LEN / 2);
    assert!(update.fetch(&grown) > 0.98);
}

#[test]
fn a_store_that_is_not_shared_is_a_base_only_with_what_the_member_has_sent() {
    let mut update = UpdateFixture::new();
    update.sharing.nodes[1].run_ok(&["share", "off"]);
    update.install(&[0, 1], 1);
    let second = update.install(&[0], 2);
    assert_eq!(update.fetch(&second), 0.0);
    let third = update.install(&[0], 3);
    assert!(update.fetch(&third) > 0.98);

    let fourth = update.install(&[0], 4);
    update.sharing.stores[1].run_ok("nix-store", &["--delete", &second, &third]);
    assert_eq!(update.fetch(&fourth), 0.0);
}
