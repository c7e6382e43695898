//! Tests which paths of a shared Nix store are offered, to which members, and when.

use std::fs;

use attic_node_core::api::sharing::ShareState;
use testnet::nix::NixKeyPair;
use testnet::program::{soon, until};
use testnet::sharing::SharingCluster;
use testnet::sys::temp_dir;

use super::LONG_DEADLINE;

#[test]
fn only_paths_with_a_public_signature_are_offered() {
    let sharing = SharingCluster::new(&[
        &format!("exclude = [\"secret-*\"]\n{LONG_DEADLINE}"),
        LONG_DEADLINE,
    ]);
    let mut hidden = Vec::from(
        ["secret-plan", "source", "tool-1.0.tar.gz"].map(|name| sharing.install(&[0], name, b"x")),
    );
    hidden.extend(
        ["unsigned", "foreign", "forged"].map(|name| sharing.stores[0].add_file(name, b"x")),
    );
    sharing.stores[0].sign(&hidden[4], &NixKeyPair::generate("employer-1"));
    let path = sharing.install(&[0], "tool-1.0", b"x");
    for dry_run in [
        ["share", "on", "--dry-run"],
        ["up", "--share-store", "--dry-run"],
    ] {
        assert_eq!(sharing.nodes[0].run_ok(&dry_run).stdout.trim(), path);
    }
    sharing.stores[0].sign(&hidden[5], &NixKeyPair::generate("public-1"));
    sharing.await_offer(1, 1, &sharing.install(&[0], "last", b"x"));
    for path in hidden {
        assert_eq!(sharing.look_up(1, "main", &path), None, "{path}");
    }

    let root = sharing.stores[0].physical_path("/");
    sharing.nodes[1].run_ok(&["push", "main", &path, "--store", root.to_str().unwrap()]);
    sharing.nodes[1].run_ok(&["quarantine", "main", &path]);
    until("the quarantine to cover stores", || {
        sharing.look_up(1, "main", &path).is_none()
    });
}

#[test]
fn a_node_whose_exclusion_can_match_nothing_runs_and_offers_nothing() {
    let sharing = SharingCluster::unjoined(&["exclude = ['secret-*, payroll-*']"]);
    sharing.install(&[0], "secret-plan", b"x");
    let node = &sharing.nodes[0];
    assert_eq!(node.run_ok(&["share", "on", "--dry-run"]).stdout, "");
    let fault = "`nix-store.exclude` is `secret-*, payroll-*`";
    node.run_ok(&["status"]).prints(fault);
    node.run(&["config", "check"]).exits_with(2).prints(fault);
}

#[test]
fn a_path_of_a_private_cache_is_offered_to_its_readers_alone() {
    let sharing = SharingCluster::unjoined(&[LONG_DEADLINE; 3]);
    let key = NixKeyPair::generate("team-1");
    for (node, readable) in [(1, "*"), (2, "main")] {
        sharing
            .nodes
            .join(node, &sharing.nodes.invite(0, &["--read", readable]))
            .succeeds();
    }
    let file = key.secret_file();
    sharing.nodes[0].run_ok(&["cache", "create", "team", "--private", "--key-file", &file]);
    let private = sharing.stores[0].add_file("product", b"x");
    sharing.stores[0].sign(&private, &key);
    sharing.stores[0].sign(&private, &sharing.key);
    let public = sharing.install(&[0], "tool", b"x");
    let url = soon("the reader to find it", || {
        sharing.look_up(1, "team", &private)
    });
    for node in [1, 2] {
        sharing.await_offer(node, 1, &public);
        assert_eq!(
            sharing.nodes[node]
                .get(&url.replace("/team/", "/main/"))
                .status,
            404
        );
    }
    assert_eq!(
        sharing.status(1).filter_bytes,
        2 * sharing.status(2).filter_bytes
    );
}

/// Regression: a shared build was gone with its builder, although a colleague's store had it.
#[test]
fn a_path_that_public_caches_have_signed_is_offered_for_them_while_the_key_is_valid() {
    let config = format!("exclude = [\"secret-*\"]\n{LONG_DEADLINE}");
    let sharing = SharingCluster::new(&[LONG_DEADLINE, &config]);
    let store = &sharing.stores[1];
    let names = ["tool", "removed", "secret-plan", "source", "forged"];
    let [tool, removed, secret, source, forged] = names.map(|name| store.add_file(name, b"x"));
    for cache in ["one", "two"] {
        let key = NixKeyPair::generate(&format!("{cache}-1"));
        let file = key.secret_file();
        sharing.nodes[0].run_ok(&["cache", "create", cache, "--public", "--key-file", &file]);
        store.sign(&forged, &NixKeyPair::generate(&format!("{cache}-1")));
        for path in [&secret, &source, &removed, &tool] {
            store.sign(path, &key);
        }
    }
    for cache in ["one", "two"] {
        soon("the offer", || sharing.look_up(0, cache, &tool));
    }
    assert_eq!(sharing.look_up(0, "main", &tool), None);
    for path in [&secret, &source, &forged] {
        assert_eq!(sharing.look_up(0, "one", path), None, "{path}");
    }

    let root = store.physical_path("/");
    sharing.nodes[0].run_ok(&["push", "one", &removed, "--store", root.to_str().unwrap()]);
    sharing.nodes[0].run_ok(&["quarantine", "one", &removed]);
    until("the removal to end the offer", || {
        sharing.look_up(0, "one", &removed).is_none()
    });

    for cache in ["one", "two"] {
        sharing.nodes[0].run_ok(&["key", "rotate", cache, "--keep-old", "1s", "--no-confirm"]);
    }
    // The count alone is no sign of the keys' end: it is also 0 while the offer is made anew.
    for cache in ["one", "two"] {
        until("the key's end to end the offer", || {
            sharing.look_up(0, cache, &tool).is_none()
        });
    }
    sharing.await_status(1, |status| status.offer.paths == 0);
}

#[test]
fn sharing_pauses_by_hand_and_by_a_hook_and_each_direction_can_be_off() {
    let dir = temp_dir();
    let battery = dir.path().join("on-battery");
    let mut sharing = SharingCluster::new(&[
        &format!("take = false\npause-when = 'test -e {battery:?}'\n{LONG_DEADLINE}"),
        LONG_DEADLINE,
    ]);
    let [path, other] = [0, 1].map(|sharer| sharing.install(&[sharer], "tool", &[sharer as u8]));
    sharing.await_status(1, |status| status.offer.paths == 1);
    let url = sharing.await_offer(1, 1, &path);
    assert_eq!(sharing.look_up(0, "main", &other), None);
    sharing.nodes[1].run_ok(&["share", "off"]);

    sharing.nodes[0].run_ok(&["share", "pause"]);
    assert_eq!(sharing.nodes[1].get(&url).status, 404);
    sharing.nodes[0].stop();
    sharing.nodes[0].start_again();
    assert_eq!(
        sharing.status(0).offer.state,
        ShareState::Paused { until: None }
    );
    sharing.nodes[0].run_ok(&["share", "pause", "1s"]);
    sharing.await_offer(1, 1, &path);

    fs::write(battery, "").unwrap();
    sharing.await_status(1, |status| status.sources == 0);
    assert_eq!(sharing.status(0).offer.state, ShareState::PausedByHook);
}

#[test]
fn doctor_names_a_missing_key_and_reveals_no_excluded_path() {
    let mut sharing = SharingCluster::new(&[
        &format!("exclude = [\"secret-*\"]\n{LONG_DEADLINE}"),
        LONG_DEADLINE,
    ]);
    let [secret, source, tool] =
        ["secret-plan", "source", "tool-1.0"].map(|name| sharing.install(&[0], name, b"x"));
    sharing.await_offer(1, 1, &tool);
    sharing.nodes[1].stop();
    sharing.nodes[1].configure("");
    sharing.nodes[1].start_again();
    sharing.nodes.wait_connected(&[0, 1]);
    for (path, diagnosis) in [
        (&secret, "Nobody offers secret-plan"),
        (&source, "it is a source or a download"),
        (&tool, "this node trusts none of its keys: public-1"),
    ] {
        sharing.nodes[1]
            .run(&["doctor", path])
            .exits_with(1)
            .prints(diagnosis);
    }
}
