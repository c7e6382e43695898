//! Private caches that only some members may read.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use attic_store::{NarHash, PublicKey};
use testnet::cluster::ProcessCluster;
use testnet::http::Request;
use testnet::nix::{NixClient, random_path};
use testnet::node::TestNode;
use testnet::program::until;
use testnet::secrets::SecretScanner;
use testnet::sys::hash_part;

use crate::support::{fetch_verified, narinfo_status, without_date};

/// A cache name that occurs nowhere else on the machine.
const CACHE: &str = "geheimfach-7q";

/// A founder, a node that may read and write everything, and one that may read `main`.
fn cluster_with_outsider() -> ProcessCluster {
    let cluster = ProcessCluster::new(3);
    cluster.admit(1, &["--write", "*"]);
    cluster.admit(2, &["--read", "main"]);
    cluster.wait_connected(&[0, 1, 2]);
    cluster.wait_writable(1, "main");
    cluster
}

/// Makes the private cache on node 0, and waits until `others` may write it.
fn create(cluster: &ProcessCluster, others: &[usize]) {
    let create = ["cache", "create", CACHE, "--private"];
    let created = cluster[0].run_ok(&create);
    created.prints("shared with members that may read it");
    for node in others {
        cluster.wait_writable(*node, CACHE);
    }
}

fn push(node: &TestNode, path: &str) {
    node.run_ok(&["push", CACHE, path]);
}

/// Status of a narinfo request to the private cache with the node's own token.
fn own_status(node: &TestNode, path: &str) -> u16 {
    node.send_as_admin(Request::narinfo(CACHE, path)).status
}

fn wait_own_status(cluster: &ProcessCluster, node: usize, path: &str, expected: u16) {
    let what = format!("node {node} to answer {expected} for {path}");
    until(&what, || own_status(&cluster[node], path) == expected);
}

/// Fetches a private path with Nix, using the node's token.
fn realise(cluster: &ProcessCluster, node: usize, path: &str) {
    let nix = cluster.nix(node, CACHE).authorised(&cluster[node]);
    fetch_verified(&nix, &[path]);
    assert!(nix.has(path), "node {node}");
}

fn nar_hash(path: &str) -> NarHash {
    let hash = NixClient::host().nar_hashes(&[path]).remove(0);
    let digits = hash.strip_prefix("sha256:").expect("a sha256");
    NarHash::from_nix32(digits).expect("a hash")
}

/// Everything about a path of the private cache, and its contents.
fn secrets_of(path: &str) -> SecretScanner {
    let contents = fs::read(path).expect("a file");
    SecretScanner::new()
        .with_path(path, &nar_hash(path))
        .with("contents", &contents[5000..5016])
}

/// The secrets of a path, plus the cache's name and public key.
fn all_secrets(cluster: &ProcessCluster, path: &str) -> SecretScanner {
    let key: PublicKey = cluster[0].public_key(CACHE).parse().expect("a key");
    secrets_of(path)
        .with("name of the cache", CACHE.as_bytes())
        .with("public key", key.as_bytes())
}

#[test]
fn a_private_cache_leaks_nothing_to_an_outsider() {
    let cluster = cluster_with_outsider();
    create(&cluster, &[1]);
    let path = random_path("privacy-geheim", 300_000);
    let absent = random_path("privacy-nowhere", 1000);
    push(&cluster[0], &path);
    wait_own_status(&cluster, 1, &path, 200);
    let secrets = all_secrets(&cluster, &path);
    let leaked = || secrets.known_to(&cluster[2]);
    let nothing = BTreeSet::new();
    assert_eq!(leaked(), nothing, "from news of the push");

    realise(&cluster, 1, &path);
    // Nix queries every cache for every path. A public cache must not look up a private path on
    // peers.
    assert_eq!(narinfo_status(&cluster[1], &path), 404);
    assert_eq!(leaked(), nothing, "from another node's look-ups");
    let reader = secrets.known_to(&cluster[1]);
    assert_eq!(reader, secrets.names(), "the search finds secrets");

    assert_outsider_sees_none(&cluster[2]);
    let view = cluster[0].view();
    let cache = view
        .caches
        .iter()
        .find(|cache| cache.name.as_str() == CACHE);
    let cache = cache.expect("the founder sees its cache");
    assert_eq!((cache.public, cache.readers), (false, 2));
    let shown = cluster[0].run_ok(&["cluster", "info"]);
    shown.prints(&format!("{CACHE} (private, read and write, 2 readers)"));
    key_is_kept_from_others(&cluster[1]);

    let removed = cluster[1].run(&["rm", CACHE, &path]);
    removed.succeeds().prints("1 path removed");
    wait_own_status(&cluster, 0, &path, 404);
    assert_eq!(leaked(), nothing, "from news of the removal");

    // Even given the path, the outsider responds as for any other.
    assert_same_responses(&cluster[2], &path, &absent);
}

/// Asserts that the outsider's commands and metrics do not name the cache.
fn assert_outsider_sees_none(node: &TestNode) {
    for args in [
        &["cluster", "info"][..],
        &["cache", "list"],
        &["peers"],
        &["du"],
    ] {
        let shown = node.run_ok(args);
        assert!(!shown.stdout.contains(CACHE), "{shown}");
    }
    let metrics = node.get("/metrics").text();
    assert!(!metrics.contains(CACHE), "{metrics}");
}

fn key_is_kept_from_others(reader: &TestNode) {
    let dir = reader.data_dir().join("cluster/readers");
    let keys: Vec<_> = fs::read_dir(dir).expect("keys").flatten().collect();
    assert_eq!(keys.len(), 1);
    for key in keys {
        let mode = key.metadata().expect("a file").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}

/// Requests for something present elsewhere and for something absent are answered alike, byte for
/// byte, with the node's token and without.
fn assert_same_responses(outsider: &TestNode, present: &str, absent: &str) {
    let objects = |path: &str| {
        let hash = hash_part(path);
        let nar = nar_hash(path).nix32();
        let of = |cache: &str| {
            [
                format!("/{cache}/{hash}.narinfo"),
                format!("/{cache}/{hash}.ls"),
                format!("/{cache}/nar/{nar}.nar.zst"),
                format!("/{cache}/nar/{nar}.nar"),
            ]
        };
        [of(CACHE), of("main"), of("no-such-cache")].concat()
    };
    for (present, absent) in objects(present).iter().zip(&objects(absent)) {
        for method in ["GET", "HEAD"] {
            let request = |target: &str| Request::new(method, target);
            let anonymous = without_date(outsider.send(request(present)));
            assert_eq!(anonymous.status, 404, "{method} {present}");
            assert_eq!(
                anonymous,
                without_date(outsider.send(request(absent))),
                "{present}"
            );
            let token = outsider.token();
            let own = without_date(outsider.send(request(present).token(&token)));
            assert_eq!(
                own,
                without_date(outsider.send(request(absent).token(&token))),
                "{present}"
            );
            assert_eq!(own, anonymous, "{present}");
        }
    }
    let info = without_date(outsider.send(Request::get(&format!("/{CACHE}/nix-cache-info"))));
    let none = without_date(outsider.send(Request::get("/no-such-cache/nix-cache-info")));
    assert_eq!(info, none);
}

/// A revoked reader cannot decrypt later records, even with a copy of the logs.
#[test]
fn a_former_reader_cannot_decrypt_later_records() {
    let mut cluster = ProcessCluster::new(3);
    let ticket = cluster.invite(0, &["--write", "*", "--uses", "2"]);
    cluster.join(1, &ticket).succeeds();
    cluster.join(2, &ticket).succeeds();
    cluster.wait_connected(&[0, 1, 2]);
    create(&cluster, &[1, 2]);
    let before = random_path("privacy-before", 200_000);
    let after = random_path("privacy-after", 200_000);
    push(&cluster[0], &before);
    wait_own_status(&cluster, 2, &before, 200);

    let id = cluster[2].id();
    cluster[0].run_ok(&["revoke", &id, "--no-confirm"]);
    // Until a member receives the revocation, it announces its holdings under the old key.
    cluster.wait_connected(&[0, 1]);
    push(&cluster[0], &after);
    wait_own_status(&cluster, 1, &after, 200);
    realise(&cluster, 1, &after);

    // A running node may replace its log files at any time.
    for node in [0, 2] {
        cluster[node].kill();
    }
    let log = |node: &TestNode| node.data_dir().join("cluster/log");
    fs::remove_dir_all(log(&cluster[2])).expect("remove a log");
    copy(&log(&cluster[0]), &log(&cluster[2]));
    for node in [0, 2] {
        cluster[node].start_again();
    }
    let known = cluster[0].view().paths;
    until("the former reader to fold the logs", || {
        cluster[2].view().paths + 1 == known
    });
    let old = secrets_of(&before);
    let new = secrets_of(&after);
    let kept = old.known_to(&cluster[2]);
    assert!(
        kept.iter().any(|secret| secret.starts_with("name of ")),
        "{kept:?}"
    );
    assert_eq!(new.known_to(&cluster[2]), BTreeSet::new());
    assert_eq!(new.known_to(&cluster[1]), new.names());
    assert_eq!(own_status(&cluster[2], &after), 404);
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).expect("make a directory");
    for entry in fs::read_dir(from).expect("list files").flatten() {
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy(&from, &to);
        } else {
            fs::copy(&from, &to).expect("copy a file");
        }
    }
}

/// Readers that come late, and readers that were away, are given the key and see everything.
#[test]
fn late_readers_see_what_was_there_before() {
    let mut cluster = ProcessCluster::new(2);
    let ticket = cluster.invite(0, &["--read", "*", "--uses", "2"]);
    create(&cluster, &[]);
    let path = random_path("privacy-late", 200_000);
    push(&cluster[0], &path);
    cluster.join(1, &ticket).succeeds();
    wait_own_status(&cluster, 1, &path, 200);
    realise(&cluster, 1, &path);
    cluster.wait_stored_bytes(1, 200_000);
    // The reader serves its copy after a restart, including to the next reader.
    cluster[1].crash_and_restart();
    wait_own_status(&cluster, 1, &path, 200);
    let late = cluster.add();
    cluster.join(late, &ticket).succeeds();
    wait_own_status(&cluster, late, &path, 200);
    cluster[0].kill();
    realise(&cluster, late, &path);
    // The ticket grants read access only.
    let own = random_path("privacy-late-own", 1000);
    cluster[late].run(&["push", CACHE, &own]).fails();
}

/// Neither creating nor joining a cluster shares a private cache.
#[test]
fn private_caches_stay_on_their_node_until_they_are_shared() {
    let cluster = ProcessCluster::new(2);
    for (node, name) in [(0, CACHE), (1, "vorratskammer")] {
        let create = ["cache", "create", name, "--private"];
        let created = cluster[node].run_ok(&create);
        created.prints("no, on this node alone");
    }
    let path = random_path("privacy-share", 100_000);
    push(&cluster[0], &path);
    cluster.admit(1, &["--write", "*"]);
    cluster.wait_connected(&[0, 1]);
    cluster.wait_writable(1, "main");
    let secrets = all_secrets(&cluster, &path);
    assert_eq!(secrets.known_to(&cluster[1]), BTreeSet::new());
    assert_eq!(own_status(&cluster[1], &path), 404);

    let share = ["cache", "configure", CACHE, "--share"];
    let shared = cluster[0].run_ok(&share);
    shared.prints("shared with members that may read it");
    cluster.wait_writable(1, CACHE);
    wait_own_status(&cluster, 1, &path, 200);
    realise(&cluster, 1, &path);

    // A shared cache's visibility cannot change in either direction.
    for (cache, change, hint) in [
        (CACHE, "--public", "create a public cache and push to that"),
        (
            "main",
            "--private",
            "create a private cache and push to that",
        ),
    ] {
        let configure = ["cache", "configure", cache, change];
        cluster[0].run(&configure).exits_with(1).prints(hint);
    }
    let other = ["cache", "configure", CACHE, "--priority", "-12"];
    cluster[1]
        .run(&other)
        .exits_with(1)
        .prints("only the node that made this cache");
    cluster[0].run_ok(&other);
    until("the change to arrive", || {
        let info = cluster[1].cli().json(&["cache", "info", CACHE]);
        info["priority"] == -12
    });
    let local = ["cache", "create", "werkbank", "--private", "--local"];
    cluster[0].run_ok(&local).prints("no, on this node alone");
}

/// A node with a narrow invitation shares what it may write, and reads nothing else that is private.
#[test]
fn scopes_decide_who_reads() {
    let cluster = ProcessCluster::new(3);
    let team = ["--read", "team-*", "--write", "team-*"];
    let other = ["--read", "other-*", "--write", "other-*"];
    for (node, scopes) in [(1, team), (2, other)] {
        cluster.admit(node, &scopes);
    }
    cluster.wait_connected(&[0, 1, 2]);
    let create =
        |node: usize, name: &str| cluster[node].run_ok(&["cache", "create", name, "--private"]);
    create(1, "team-x").prints("shared with members that may read it");
    create(2, "other-y").prints("shared with members that may read it");
    // The name is outside the node's write scope, so the cache stays local.
    let why = "the cache is on this node only, because this node may not write a cache called";
    let alone = create(1, "abstellraum").prints("no, on this node alone");
    alone.prints(&format!("{why} abstellraum in its cluster"));
    let json = ["cache", "create", "keller", "--private"];
    let made = cluster[1].cli().json(&json);
    assert!(made["unshared_because"].is_string(), "{made}");
    assert_eq!(made["shared"], false);
    // No reason is given if sharing succeeds or `--local` was passed.
    let args = ["cache", "create", "schrank", "--private", "--local"];
    let created = cluster[1].cli().json(&args);
    assert!(created.get("unshared_because").is_none(), "{created}");
    let shared = ["cache", "create", "team-y", "--private"];
    let shared = cluster[1].cli().json(&shared);
    assert!(shared.get("unshared_because").is_none(), "{shared}");
    let refused = ["cache", "configure", "abstellraum", "--share"];
    let refused = cluster[1].run(&refused).exits_with(1);
    refused.prints("may not write a cache called abstellraum");

    let names = |node: usize| -> Vec<String> {
        let view = cluster[node].view();
        view.caches
            .iter()
            .map(|cache| cache.name.to_string())
            .collect()
    };
    // The founder may read everything.
    until("the founder to see both", || {
        names(0) == ["main", "other-y", "team-x", "team-y"]
    });
    assert_eq!(names(1), ["team-x", "team-y"]);
    assert_eq!(names(2), ["other-y"]);
    let path = random_path("privacy-team", 100_000);
    cluster.wait_writable(0, "team-x");
    cluster[0].run_ok(&["push", "team-x", &path]);
    let narinfo = Request::narinfo("team-x", &path);
    let request = |node: usize| cluster[node].send_as_admin(narinfo.clone()).status;
    until("the team to see the path", || request(1) == 200);
    assert_eq!(secrets_of(&path).known_to(&cluster[2]), BTreeSet::new());
    assert_eq!(request(2), 404);
}
