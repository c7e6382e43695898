//! The choice of the paths to offer, of the members that see them, and of the time.

use std::fs;

use attic_node_core::api::sharing::ShareState;
use testnet::nix::KeyPair;
use testnet::office::Office;
use testnet::program::{soon, until};
use testnet::sys::temp_dir;

use super::PATIENT;

#[test]
fn only_paths_with_a_public_signature_are_offered() {
    let office = Office::new(&[&format!("exclude = [\"secret-*\"]\n{PATIENT}"), PATIENT]);
    let mut hidden = Vec::from(
        ["secret-plan", "source", "tool-1.0.tar.gz"].map(|name| office.install(&[0], name, b"x")),
    );
    hidden.extend(
        ["unsigned", "foreign", "forged"].map(|name| office.stores[0].add_file(name, b"x")),
    );
    office.stores[0].sign(&hidden[4], &KeyPair::generate("employer-1"));
    let path = office.install(&[0], "tool-1.0", b"x");
    for dry_run in [
        ["share", "on", "--dry-run"],
        ["up", "--share-store", "--dry-run"],
    ] {
        assert_eq!(office.nodes[0].run_ok(&dry_run).stdout.trim(), path);
    }
    office.stores[0].sign(&hidden[5], &KeyPair::generate("public-1"));
    office.await_offer(1, 1, &office.install(&[0], "last", b"x"));
    for path in hidden {
        assert_eq!(office.look_up(1, "main", &path), None, "{path}");
    }

    let root = office.stores[0].physical("/");
    office.nodes[1].run_ok(&["push", "main", &path, "--store", root.to_str().unwrap()]);
    office.nodes[1].run_ok(&["quarantine", "main", &path]);
    until("the quarantine to cover stores", || {
        office.look_up(1, "main", &path).is_none()
    });
}

#[test]
fn a_node_whose_exclusion_can_match_nothing_runs_and_offers_nothing() {
    let office = Office::apart(&["exclude = ['secret-*, payroll-*']"]);
    office.install(&[0], "secret-plan", b"x");
    let node = &office.nodes[0];
    assert_eq!(node.run_ok(&["share", "on", "--dry-run"]).stdout, "");
    let fault = "`nix-store.exclude` is `secret-*, payroll-*`";
    node.run_ok(&["status"]).prints(fault);
    node.run(&["config", "check"]).exits_with(2).prints(fault);
}

#[test]
fn a_path_of_a_private_cache_is_offered_to_its_readers_alone() {
    let (office, key) = (Office::apart(&[PATIENT; 3]), KeyPair::generate("team-1"));
    for (node, readable) in [(1, "*"), (2, "main")] {
        office
            .nodes
            .join(node, &office.nodes.invite(0, &["--read", readable]))
            .succeeds();
    }
    let file = key.secret_file();
    office.nodes[0].run_ok(&["cache", "create", "team", "--private", "--key-file", &file]);
    let private = office.stores[0].add_file("product", b"x");
    office.stores[0].sign(&private, &key);
    office.stores[0].sign(&private, &office.key);
    let public = office.install(&[0], "tool", b"x");
    let url = soon("the reader to find it", || {
        office.look_up(1, "team", &private)
    });
    for node in [1, 2] {
        office.await_offer(node, 1, &public);
        assert_eq!(
            office.nodes[node]
                .get(&url.replace("/team/", "/main/"))
                .status,
            404
        );
    }
    assert_eq!(
        office.status(1).filter_bytes,
        2 * office.status(2).filter_bytes
    );
}

#[test]
fn sharing_pauses_by_hand_and_by_a_hook_and_each_direction_can_be_off() {
    let dir = temp_dir();
    let battery = dir.path().join("on-battery");
    let mut office = Office::new(&[
        &format!("take = false\npause-when = 'test -e {battery:?}'\n{PATIENT}"),
        PATIENT,
    ]);
    let [path, other] = [0, 1].map(|owner| office.install(&[owner], "tool", &[owner as u8]));
    office.await_status(1, |status| status.offer.paths == 1);
    let url = office.await_offer(1, 1, &path);
    assert_eq!(office.look_up(0, "main", &other), None);
    office.nodes[1].run_ok(&["share", "off"]);

    office.nodes[0].run_ok(&["share", "pause"]);
    assert_eq!(office.nodes[1].get(&url).status, 404);
    office.nodes[0].stop();
    office.nodes[0].start_again();
    assert_eq!(
        office.status(0).offer.state,
        ShareState::Paused { until: None }
    );
    office.nodes[0].run_ok(&["share", "pause", "1s"]);
    office.await_offer(1, 1, &path);

    fs::write(battery, "").unwrap();
    office.await_status(1, |status| status.sources == 0);
    assert_eq!(office.status(0).offer.state, ShareState::PausedByHook);
}
