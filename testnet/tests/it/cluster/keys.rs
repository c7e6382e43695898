//! Signing and key distribution.

use std::collections::BTreeSet;
use std::fs;

use attic_store::SecretKey;
use testnet::cluster::ProcessCluster;
use testnet::nix::{NixKeyPair, random_path};
use testnet::node::TestNode;
use testnet::program::{soon, until};
use testnet::secrets::SecretScanner;

use super::{push_and_spread, realise, wait_all_return};
use crate::support::narinfo_status;

/// A node with the key of `main`, one that was given it, and one that may only read.
fn cluster() -> ProcessCluster {
    let cluster = ProcessCluster::new(3);
    cluster.admit(1, &["--write", "*"]);
    cluster.admit(2, &[]);
    cluster.wait_connected(&[0, 1, 2]);
    cluster.wait_writable(1, "main");
    cluster
}

/// Names of the keys whose signatures a node serves with a path, sorted.
fn signers(node: &TestNode, path: &str) -> Vec<String> {
    let narinfo = node.narinfo("main", path);
    if narinfo.status != 200 {
        return Vec::new();
    }
    let fields = narinfo.fields();
    let name = |signature: &str| signature.split(':').next().map(str::to_owned);
    let mut names: Vec<String> = fields["Sig"].split(' ').filter_map(name).collect();
    names.sort();
    names
}

fn key_name(public: &str) -> String {
    public.split(':').next().unwrap_or_default().to_owned()
}

/// Waits until every node serves a path with the signatures of exactly these keys.
fn wait_signers(cluster: &ProcessCluster, path: &str, keys: &[&str]) {
    let mut expected: Vec<String> = keys.iter().map(|key| key_name(key)).collect();
    expected.sort();
    for node in 0..cluster.size() {
        let what = format!("node {node} to serve {path} signed by {expected:?}");
        until(&what, || signers(&cluster[node], path) == expected);
    }
}

/// A node's secret key for `main`, in every encoding it could be stored in.
fn secret_of(node: &TestNode) -> SecretScanner {
    let file = node.data_dir().join("keys/main.key");
    let text = fs::read_to_string(file).expect("a key");
    let digits = text.trim().split(':').nth(1).expect("name:secret");
    let key: SecretKey = text.trim().parse().expect("a secret key");
    let bytes = data_encoding::BASE64
        .decode(digits.as_bytes())
        .expect("base64");
    assert_eq!(key.to_text(), text.trim());
    // The secret is the first half; the second is the public key.
    let digits_of_secret = &digits.as_bytes()[..40];
    SecretScanner::new()
        .with("key", digits_of_secret)
        .with("key", &bytes[..32])
}

#[test]
fn signers_sign_once_and_others_serve_what_they_signed() {
    let cluster = cluster();
    let by_founder = random_path("signing-one", 100_000);
    let by_writer = random_path("signing-two", 100_000);
    cluster[0].push(&[&by_founder]).succeeds();
    cluster[1].push(&[&by_writer]).succeeds();
    let key = cluster[0].public_key("main");
    for path in [&by_founder, &by_writer] {
        wait_all_return(&cluster, &[0, 1, 2], path, 200);
        wait_signers(&cluster, path, &[&key]);
    }
    // The reader's Nix takes both, signed by a key that its node does not have.
    realise(&cluster, 2, &[&by_founder, &by_writer]);
    assert!(!cluster[2].data_dir().join("keys/main.key").exists());
    let own = random_path("signing-own", 1000);
    cluster[2].push(&[&own]).fails();

    let secret = secret_of(&cluster[0]);
    assert_eq!(secret.known_to(&cluster[2]), BTreeSet::new());
    for node in 0..3 {
        let leaked = secret.in_files(&cluster[node].data_dir().join("cluster/log"));
        assert_eq!(leaked, BTreeSet::new(), "in the logs on node {node}");
    }
    for signer in [0, 1] {
        let known = secret.in_files(cluster[signer].data_dir());
        assert_eq!(known, secret.names(), "the search finds secrets");
    }
}

#[test]
fn an_imported_key_signs_old_and_new_paths_on_all_signers() {
    let cluster = cluster();
    let old_one = random_path("signing-old-one", 1000);
    let old_two = random_path("signing-old-two", 1000);
    cluster[0].push(&[&old_one]).succeeds();
    cluster[1].push(&[&old_two]).succeeds();
    wait_all_return(&cluster, &[0, 1, 2], &old_two, 200);
    // Store one of the paths on the reader's disk.
    realise(&cluster, 2, &[&old_one]);
    cluster.wait_stored_bytes(2, 1);
    let before = cluster[0].public_key("main");
    let imported = NixKeyPair::generate("office.example.org-1");
    let import = ["key", "import", "main", &imported.secret_file()];
    let refused = cluster[1].run(&import).exits_with(1);
    refused.prints("only the node that made this cache, or an administrator");
    cluster[0].run_ok(&import);

    for path in [&old_one, &old_two] {
        wait_signers(&cluster, path, &[&before, &imported.public]);
    }
    soon("the writer to have the key", || {
        let secret = fs::read_to_string(cluster[1].data_dir().join("keys/main.key")).ok()?;
        (secret.trim() == imported.secret()).then_some(())
    });
    let new = random_path("signing-new", 1000);
    cluster[1].push(&[&new]).succeeds();
    wait_signers(&cluster, &new, &[&before, &imported.public]);
    // The reader has neither secret key, yet serves clients that trust either.
    for key in [&before, &imported.public] {
        let nix = cluster.nix(2, "main").trusting(key);
        nix.realise(&[&old_one, &old_two]).succeeds();
    }
    let secret = secret_of(&cluster[0]);
    assert_eq!(secret.known_to(&cluster[2]), BTreeSet::new());
}

#[test]
fn a_rotation_keeps_old_signatures_for_the_given_period() {
    let cluster = cluster();
    let paths = [
        random_path("signing-rotate-one", 1000),
        random_path("signing-rotate-two", 1000),
    ];
    cluster[0].push(&[&paths[0]]).succeeds();
    cluster[1].push(&[&paths[1]]).succeeds();
    wait_all_return(&cluster, &[0, 1, 2], &paths[1], 200);
    realise(&cluster, 2, &[&paths[0]]);
    let first = cluster[0].public_key("main");
    let rotate = ["key", "rotate", "main", "--no-confirm"];
    cluster[0].run_ok(&rotate);
    let second = cluster[0].public_key("main");
    assert_ne!(first, second);
    for path in &paths {
        wait_signers(&cluster, path, &[&first, &second]);
    }
    let briefly = [&rotate[..], &["--keep-old", "1s"]].concat();
    cluster[0].run_ok(&briefly).prints("stays valid until");
    let third = cluster[0].public_key("main");
    for path in &paths {
        wait_signers(&cluster, path, &[&first, &third]);
    }
    for node in 0..3 {
        let what = format!("node {node} to know two keys");
        until(&what, || {
            let shown = cluster[node].run_ok(&["key", "show", "main"]);
            shown.lines().eq([&*third, &*first])
        });
        let nix = cluster.nix(node, "main");
        nix.realise(&[&paths[0], &paths[1]]).succeeds();
    }
    // Members receive each new key, even after earlier ones expired.
    cluster[0].run_ok(&rotate);
    let fourth = key_name(&cluster[0].public_key("main"));
    let third_path = random_path("signing-rotate-three", 1000);
    cluster[1].push(&[&third_path]).succeeds();
    for node in 0..3 {
        let what = format!("node {node} to serve what a member signed with the fourth key");
        until(&what, || {
            signers(&cluster[node], &third_path).contains(&fourth)
        });
    }
}

/// `join` and `use` print exactly the valid keys, newest first, even right after a rotation.
#[test]
fn join_prints_the_keys_in_force() {
    let mut cluster = ProcessCluster::new(1);
    let ticket = cluster.invite(0, &["--write", "*", "--uses", "9"]);
    // A founder publishes no records for a moment after creating the cluster.
    until("the cluster to know of the cache", || {
        cluster[0].view().caches.len() == 1
    });
    let rotate = ["key", "rotate", "main", "--no-confirm"];
    let mut in_force = vec![cluster[0].public_key("main")];
    for _ in 0..3 {
        for _ in 0..3 {
            cluster[0].run_ok(&rotate);
            in_force.insert(0, cluster[0].public_key("main"));
        }
        let late = cluster.add();
        let joined = cluster.join(late, &ticket).succeeds();
        assert_eq!(trusted(&joined.stdout), in_force, "{joined}");
        let used = ["use", "main", "--print"];
        let used = cluster[late].run_ok(&used);
        assert_eq!(trusted(&used.stdout), in_force, "{used}");
    }
    // A retired key is not printed once the cache's owner has announced its retirement.
    let briefly = [&rotate[..], &["--keep-old", "1s"]].concat();
    cluster[0].run_ok(&briefly);
    in_force[0] = cluster[0].public_key("main");
    until("the key to be retired", || {
        let caches = cluster[0].view().caches;
        caches[0].public_keys.len() == in_force.len()
    });
    let late = cluster.add();
    let joined = cluster.join(late, &ticket).succeeds();
    assert_eq!(trusted(&joined.stdout), in_force, "{joined}");
    for node in 0..cluster.size() {
        let what = format!("node {node} to know the keys in force");
        until(&what, || {
            let used = cluster[node].run(&["use", "main", "--print"]);
            trusted(&used.succeeds().stdout) == in_force
        });
    }
}

/// The keys in lines for a `nix.conf`.
fn trusted(lines: &str) -> Vec<String> {
    let keys = |line: &str| {
        let keys = line.strip_prefix("extra-trusted-public-keys = ")?;
        Some(keys.split(' ').map(str::to_owned).collect())
    };
    lines.lines().find_map(keys).expect("a line of keys")
}

/// A member re-signs paths that it pushed during a partition if the key was retired meanwhile.
#[test]
fn a_push_during_a_partition_survives_key_rotation() {
    let mut cluster = ProcessCluster::joined(3);
    let first = cluster[0].public_key("main");
    let before = push_and_spread(&cluster, 1, &[0, 1, 2], "signing-before-partition", 1000);
    cluster.network().cut(1);
    let behind = random_path("signing-behind-partition", 1000);
    cluster[1].push(&[&behind]).succeeds();
    cluster[0].run_ok(&["key", "rotate", "main", "--no-confirm", "--keep-old", "1s"]);
    let second = cluster[0].public_key("main");
    until("the first key to be retired", || {
        let caches = cluster[0].view().caches;
        caches[0].public_keys == [second.as_str()]
    });
    assert_eq!(signers(&cluster[1], &behind), [key_name(&first)]);
    cluster[1].crash_and_restart();
    cluster.network().heal_all();
    cluster.wait_connected(&[0, 1, 2]);
    for path in [&before, &behind] {
        wait_signers(&cluster, path, &[&second]);
    }
    realise(&cluster, 2, &[&before, &behind]);
}

/// A former writer that rejoins as a reader cannot sign, although it once had the key.
#[test]
fn a_writer_that_rejoins_as_reader_does_not_sign() {
    let cluster = ProcessCluster::joined(2);
    let before = random_path("signing-as-writer", 1000);
    let after = random_path("signing-as-reader", 1000);
    cluster[1].push(&[&before]).succeeds();
    wait_all_return(&cluster, &[0], &before, 200);
    cluster[1].run_ok(&["leave", "--no-confirm"]);
    cluster.admit(1, &["--read", "main"]);
    cluster.wait_connected(&[0, 1]);
    wait_all_return(&cluster, &[1], &before, 200);
    let caches = cluster[1].view().caches;
    assert!(caches.iter().all(|cache| !cache.writable), "{caches:?}");
    cluster[1]
        .push(&[&after])
        .exits_with(1)
        .prints("may not write cache main");
    assert_eq!(narinfo_status(&cluster[0], &after), 404);
}
