//! Caches, their paths and their keys.

use std::fs::File;
use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};
use testnet::nix::{NixClient, NixKeyPair};
use testnet::node::{ISOLATED, TestNode};
use testnet::program::{self, ProgramOutcome, until};
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::sys::unix_time;
use testnet::upload::SyntheticUpload;

use crate::support::{fresh_path, root_and_leaf};

#[test]
fn paths_are_listed_measured_and_removed() {
    let node = &TestNode::start();
    let mut seed = TestRng::for_test("removal");
    let uploads = SyntheticUpload::many(&mut seed, "listed", 5, 50_000);
    for upload in &uploads {
        node.publish("main", upload);
    }
    let cli = node.cli();
    let listed = cli.run_ok(&["ls", "main"]);
    for upload in &uploads {
        assert!(listed.stdout.contains(&upload.path()), "{listed}");
    }
    assert_usage(node, &uploads);

    let doomed = uploads[2].path();
    cli.run_ok(&["rm", "--dry-run", "main", &doomed])
        .prints("listed-2");
    // A dry run removes nothing.
    node.read_complete(&doomed);
    cli.run_ok(&["rm", "main", &doomed]);
    assert_eq!(node.read(&doomed), NarReadResult::Absent, "gone at once");
    let listed = cli.run_ok(&["ls", "main"]);
    assert!(!listed.stdout.contains(&doomed), "{listed}");
    assert_eq!(listed.stdout.matches("listed-").count(), 4);
    cli.run(&["rm", "main", &doomed]).prints("listed-2");
}

#[test]
fn changes_are_reported_in_json() {
    let node = &TestNode::start();
    let cli = node.cli();
    let made = cli.json(&["cache", "create", "other", "--public", "--priority", "30"]);
    assert_eq!(made["name"], "other");
    assert_eq!(made["priority"], 30);
    let set = cli.json(&["cache", "configure", "other", "--priority", "31"]);
    assert_eq!(set["priority"], 31);
    let key = cli.json(&["key", "show", "other"]);
    assert_eq!(key["public_key"], made["public_key"]);
    let key = cli.json(&["key", "rotate", "other", "--no-confirm"]);
    assert_eq!(key["old_public_keys"][0], made["public_key"]);
    let upload = SyntheticUpload::random(&mut TestRng::for_test("removal_json"), "pinned", 5_000);
    node.publish("main", &upload);
    let pin = cli.json(&["pin", "add", "main", "keep", &upload.path()]);
    let pinned = pin["path"].as_str().expect("a path");
    assert!(upload.path().ends_with(pinned));
    let gone = cli.json(&["pin", "rm", "main", "keep"]);
    assert_eq!(gone, json!([pin]));
    let gone = cli.json(&["cache", "destroy", "other", "--no-confirm"]);
    assert_eq!(gone["name"], "other");
    assert_eq!(
        cli.json(&["cache", "list"]).as_array().map(Vec::len),
        Some(1)
    );
}

/// `du` counts what was uploaded, byte for byte.
#[track_caller]
fn assert_usage(node: &TestNode, uploads: &[SyntheticUpload]) {
    let cli = node.cli();
    let file_bytes: u64 = uploads.iter().map(|up| node.file_size(&up.hash)).sum();
    let nar_bytes: usize = uploads.iter().map(|upload| upload.nar.len()).sum();
    let usage = cli.json(&["du"]);
    let none = json!({ "paths": 0, "file_bytes": 0 });
    let all = json!({ "paths": uploads.len(), "file_bytes": file_bytes });
    let expected = json!([{
        "name": "main", "paths": uploads.len(), "nar_bytes": nar_bytes, "file_bytes": file_bytes,
        "reasons": { "pushed": all, "fetched": none, "copies": none, "is_estimate": false },
    }]);
    assert_eq!(usage["caches"], expected);
    assert_eq!(usage["store"]["disk_bytes"], node.usage().store.disk_bytes);
    let on_disk = usage["store"]["disk_bytes"].as_u64().expect("a number");
    assert!(
        on_disk >= nar_bytes as u64,
        "random bytes do not shrink: {usage}"
    );

    cli.run_ok(&["cache", "create", "empty"]);
    let empty = json!({ "name": "empty", "paths": 0, "nar_bytes": 0, "file_bytes": 0,
        "reasons": { "pushed": none, "fetched": none, "copies": none, "is_estimate": false },
    });
    assert_eq!(cli.json(&["du"])["caches"], json!([empty, expected[0]]));
    assert_eq!(cli.json(&["du", "empty"])["caches"], json!([empty]));
    let row = format!("main       {}", uploads.len());
    cli.run_ok(&["du", "main"]).prints(&row);
    cli.run(&["du", "absent"]).exits_with(1).prints("absent");
    cli.run_ok(&["cache", "destroy", "empty", "--no-confirm"]);
}

/// References: root -> (leaf, shared), other -> shared.
fn family(node: &TestNode) -> [SyntheticUpload; 4] {
    let mut seed = TestRng::for_test("family");
    let mut make = |name: &str, references: &[&SyntheticUpload]| {
        let mut upload = SyntheticUpload::random(&mut seed, name, 10_000);
        upload.references = references.iter().map(|upload| upload.base_name()).collect();
        upload.references.sort();
        node.publish("main", &upload);
        upload
    };
    let leaf = make("family-leaf", &[]);
    let shared = make("family-shared", &[]);
    let root = make("family-root", &[&leaf, &shared]);
    let other = make("family-other", &[&shared]);
    [root, leaf, shared, other]
}

/// Names of the members of [`family`] in what a command listed, sorted.
fn members(outcome: &ProgramOutcome) -> Vec<&str> {
    let parts = outcome.lines().map(|line| line.rsplit_once("-family-"));
    let mut names: Vec<&str> = parts.map(|parts| parts.expect("a member").1).collect();
    names.sort_unstable();
    names
}

#[test]
fn rm_names_the_paths_that_need_the_removed_one() {
    for node in [TestNode::start(), TestNode::start_founder(ISOLATED)] {
        let [root, leaf, _, other] = family(&node);
        let is_shared = node.status().cluster.is_some();
        if is_shared {
            until("the paths to be announced", || node.view().paths == 4);
        }
        let removed = node.run_ok(&["rm", "main", &leaf.path()]);
        assert!(removed.stderr.contains(&root.hash), "{removed}");
        assert!(!removed.stderr.contains(&other.hash), "{removed}");
        assert_eq!(
            removed.stderr.contains("for all members"),
            is_shared,
            "{removed}"
        );
    }
}

/// `rm --closure` spares shared references, and pinned closures unless forced.
#[test]
fn rm_takes_the_closure_and_forces_pins() {
    let node = &TestNode::start();
    let [root, leaf, shared, other] = family(node);
    let cli = node.cli();
    let closure = ["rm", "main", "--closure", &root.path()];
    let dry = cli.run_ok(&[&closure[..], &["--dry-run"]].concat());
    assert_eq!(members(&dry), ["leaf", "root"], "{dry}");
    assert_eq!(members(&cli.run(&["ls", "main"])).len(), 4);

    cli.run_ok(&["pin", "add", "main", "keep", &root.path()]);
    let kept = cli.run(&closure).exits_with(1);
    assert_eq!(members(&kept), [""; 0], "{kept}");
    let kept = kept.prints(&format!("kept {}: pin keep needs it", root.base_name()));
    kept.prints("error: 1 path kept by a pin; see `pin rm` and --force");
    let reply = cli.json(&[&closure[..], &["--force"]].concat());
    let mut expected = [root.base_name(), leaf.base_name()];
    expected.sort();
    assert_eq!(reply["removed"], json!(expected));
    assert_eq!(reply["absent"], json!([]));
    assert_eq!(reply["pinned"], json!([]));
    for (upload, is_kept) in [
        (&root, false),
        (&leaf, false),
        (&shared, true),
        (&other, true),
    ] {
        let served = matches!(node.read(&upload.path()), NarReadResult::Complete(_));
        assert_eq!(served, is_kept, "{}", upload.name);
    }
}

/// `ls` with named paths, `--long` and `--json`.
#[test]
fn ls_shows_sizes_and_times() {
    let node = &TestNode::start();
    let uploads = family(node);
    let cli = node.cli();
    let root = &uploads[0];
    let leaf = &uploads[1];
    let listed = cli.run_ok(&["ls", "main", &root.hash, &leaf.base_name()]);
    assert_eq!(members(&listed), ["leaf", "root"], "{listed}");
    let listed = cli.run_ok(&["ls", "main", "--closure", &root.hash]);
    assert_eq!(members(&listed), ["leaf", "root", "shared"], "{listed}");
    let absent = format!("{}-absent", "0".repeat(32));
    cli.run(&["ls", "main", &leaf.hash, &absent])
        .exits_with(1)
        .prints(&leaf.path())
        .prints(&absent);

    let long = cli.run_ok(&["ls", "main", "--long", &root.hash]);
    let words: Vec<&str> = long.stdout.split_whitespace().collect();
    let sizes = [words[0], words[1], words[2], words[3]];
    assert_eq!(sizes, ["9.88", "KiB", "9.89", "KiB"], "{long}");
    assert_eq!(
        (words[6], words[7]),
        ("UTC", root.path().as_str()),
        "{long}"
    );

    let before = unix_time();
    let lines = cli.run_ok(&["ls", "main", "--json", &root.hash]);
    let view: Value = serde_json::from_str(lines.stdout.trim_end()).expect("one line of JSON");
    assert_eq!(view["info"]["path"], root.base_name());
    assert_eq!(view["info"]["nar_size"], root.nar.len());
    let mut references = [uploads[1].base_name(), uploads[2].base_name()];
    references.sort();
    assert_eq!(view["info"]["references"], json!(references));
    assert_eq!(view["file_size"], node.file_size(&root.hash));
    let published = view["published_at"].as_u64().expect("a time");
    assert!(before.as_secs().abs_diff(published) < 300, "{view}");
}

#[test]
fn ls_follows_references() {
    let node = TestNode::start();
    let (root, _) = root_and_leaf("ls");
    let other = NixClient::host().add_file("ls-other", b"x");
    node.push(&[&root, &other]).succeeds();
    let listed = node.run_ok(&["ls", "main", "--closure", &root]);
    assert!(
        listed.stdout.contains("ls-leaf") && listed.stdout.contains("ls-root"),
        "{listed}"
    );
    assert!(!listed.stdout.contains("ls-other"), "{listed}");
}

#[test]
fn caches_are_created_configured_and_destroyed() {
    let node = &TestNode::start();
    let cli = node.cli();
    cli.run_ok(&["cache", "create", "second", "--public", "--priority", "41"]);
    cli.run(&["cache", "create", "second"]).fails();
    cli.run(&["cache", "create", "../up"]).exits_with(2);
    cli.run_ok(&["cache", "list"])
        .prints("main")
        .prints("second");
    let info = node.get("/second/nix-cache-info").text();
    assert!(info.contains("Priority: 41\n"), "{info}");

    let upload = SyntheticUpload::file(&mut TestRng::for_test("caches"), "second", "x");
    node.publish("second", &upload);
    assert_eq!(
        node.read(&upload.path()),
        NarReadResult::Absent,
        "caches do not share paths"
    );

    cli.run_ok(&["cache", "configure", "second", "--priority", "12"]);
    let info = node.get("/second/nix-cache-info").text();
    assert!(info.contains("Priority: 12\n"), "{info}");
    cli.run_ok(&["cache", "configure", "second", "--private"]);
    assert_ne!(node.get("/second/nix-cache-info").status, 200);
    cli.run_ok(&["cache", "info", "second"]).prints("12");

    cli.run(&["cache", "destroy", "second"]).fails();
    cli.run_ok(&["cache", "destroy", "second", "--no-confirm"]);
    let listed = cli.run_ok(&["cache", "list"]);
    assert!(!listed.stdout.contains("second"), "{listed}");
}

/// A change of one setting leaves the others as they are.
#[test]
fn configuring_one_thing_changes_one_thing() {
    let node = &TestNode::start();
    let cli = node.cli();
    cli.run_ok(&["cache", "configure", "main", "--priority", "7", "--private"]);
    let before = cli.json(&["cache", "info", "main"]);
    cli.run_ok(&["cache", "configure", "main", "--public"]);
    let after = cli.json(&["cache", "info", "main"]);
    let mut expected = before.clone();
    expected["public"] = true.into();
    // A public `main` is a team cache.
    expected["team"] = true.into();
    assert_eq!(after, expected);
    assert_eq!(after["priority"], 7);
}

#[test]
fn caches_and_keys_outlive_a_crash() {
    let mut node = TestNode::start();
    node.run_ok(&["cache", "create", "second", "--priority", "3", "--private"]);
    let state = |node: &TestNode| {
        let caches = node.cli().json(&["cache", "list"]);
        (node.public_key("main"), caches, node.token())
    };
    let before = state(&node);
    node.crash_and_restart();
    assert_eq!(state(&node), before);
}

#[test]
fn keys_are_shown_imported_and_rotated() {
    let node = &TestNode::start();
    let cli = node.cli();
    cli.run_ok(&["key", "show", "main"])
        .prints(&node.public_key("main"));
    let mut seed = TestRng::for_test("keys");
    let mut publish = || {
        let upload = SyntheticUpload::random(&mut seed, "signed", 1000);
        node.publish("main", &upload);
        upload
    };
    let signatures =
        |upload: &SyntheticUpload| node.narinfo("main", &upload.hash).fields()["Sig"].clone();
    let first = publish();
    let by_first_key = signatures(&first);

    let imported = NixKeyPair::generate("imported-1");
    cli.run_ok(&["key", "import", "main", &imported.secret_file()]);
    assert_eq!(node.public_key("main"), imported.public);
    assert!(
        signatures(&publish()).starts_with("imported-1:"),
        "new paths get the new key"
    );
    assert!(
        signatures(&first).contains(&by_first_key),
        "old paths keep what they have"
    );

    cli.run(&["key", "rotate", "main"])
        .fails()
        .prints("hint: pass --no-confirm");
    assert_eq!(node.public_key("main"), imported.public, "nobody agreed");
    cli.run_ok(&["key", "rotate", "main", "--no-confirm"]);
    assert_ne!(node.public_key("main"), imported.public);
    cli.run_ok(&["key", "show", "main"])
        .prints(&imported.public);
}

/// Covers the options of `cache create`.
#[test]
fn a_cache_is_created_with_a_key_and_rules_of_its_own() {
    let node = TestNode::start();
    let cli = node.cli();
    let own = NixKeyPair::generate("own-1");
    let required = NixKeyPair::generate("required-1");
    let key_file = own.secret_file();
    let create = [
        "cache",
        "create",
        "strict",
        "--public",
        "--key-file",
        &key_file,
    ];
    cli.run_ok(&[&create[..], &["--require-signed-by", &required.public]].concat());
    assert_eq!(node.public_key("strict"), own.public);
    let info = cli.json(&["cache", "info", "strict"]);
    assert_eq!(info["require_signed_by"], json!([required.public]));

    let host = NixClient::host();
    let [signed, unsigned] =
        ["required-signed", "required-unsigned"].map(|name| fresh_path(&host, name));
    host.sign(&signed, &required);
    cli.run(&["push", "strict", &signed, &unsigned])
        .exits_with(1)
        .prints("error: 1 of 2 paths not pushed")
        .prints("-required-unsigned: ");
    let nix = NixClient::host().authorised(&node);
    let url = format!("{}?compression=none", node.url("strict"));
    nix.copy_to(&url, &[&unsigned]).fails();
    nix.copy_to(&url, &[&signed]).succeeds();
    let fresh = NixClient::fresh(&node, "strict");
    fresh.realise(&[&signed]).succeeds();
    fresh.realise(&[&unsigned]).fails();

    cli.run_ok(&[
        "cache",
        "create",
        "elsewhere",
        "--public",
        "--store-dir",
        "/gnu/store",
    ]);
    let info = node.get("/elsewhere/nix-cache-info").text();
    assert!(info.contains("StoreDir: /gnu/store\n"), "{info}");
    cli.run(&["push", "elsewhere", &signed])
        .exits_with(1)
        .prints("cache elsewhere is for paths in /gnu/store, not /nix/store");

    let bad = node.data_dir().join("bad-key");
    std::fs::write(&bad, "no key").expect("write a file");
    let bad = bad.display().to_string();
    cli.run(&["cache", "create", "bad", "--key-file", &bad])
        .fails();
    cli.run(&["cache", "info", "bad"]).exits_with(1);
}

/// The secret key must not appear in the output.
#[test]
fn a_key_is_imported_from_standard_input() {
    let node = TestNode::start();
    let imported = NixKeyPair::generate("piped-1");
    let mut import = node.cli().command(&["key", "import", "main", "-"]);
    let file = File::open(imported.secret_file()).expect("open a key");
    let outcome = program::start_reading(&mut import, file.into())
        .wait()
        .succeeds();
    assert_eq!(outcome.lines().next(), Some(imported.public.as_str()));
    assert_eq!(node.public_key("main"), imported.public);
    let secret = imported.secret();
    let secret = secret.split(':').nth(1).expect("name:secret");
    assert!(!outcome.to_string().contains(secret), "{outcome}");

    let mut import = node.cli().command(&["key", "import", "main", "-"]);
    program::run(&mut import).exits_with(1);
    assert_eq!(node.public_key("main"), imported.public);
}

/// Secrets are for the owner of the data directory alone, and appear nowhere else.
#[test]
fn secrets_are_readable_by_their_owner_only() {
    let node = &TestNode::start();
    for name in ["admin-token", "identity.key", "keys/main.key"] {
        let meta = std::fs::metadata(node.data_dir().join(name)).expect(name);
        assert_eq!(meta.permissions().mode() & 0o777, 0o600, "{name}");
    }
    assert!(!node.log().contains(&node.token()), "the token is logged");
    let key = std::fs::read_to_string(node.data_dir().join("keys/main.key")).expect("the key");
    let secret = key.trim().split(':').nth(1).expect("name:secret");
    for output in [
        node.run(&["key", "show", "main"]),
        node.run(&["cache", "info", "main"]),
    ] {
        assert!(!output.stdout.contains(secret), "{output}");
    }
    assert!(!node.log().contains(secret), "the key is logged");
}

#[test]
fn a_new_cache_is_private_unless_it_is_made_public() {
    let node = TestNode::with_config("[[cache]]\nname = \"declared\"\n");
    node.run_ok(&["cache", "create", "team"]);
    node.run_ok(&["cache", "create", "open", "--public"]);
    until("the declared cache", || {
        node.run(&["cache", "info", "declared"]).status.success()
    });
    for (cache, status) in [("team", 404), ("declared", 404), ("open", 200)] {
        let info = node.get(&format!("/{cache}/nix-cache-info"));
        assert_eq!(info.status, status, "{cache}");
    }
}

#[test]
fn a_dropped_upstream_key_is_mentioned() {
    let node = TestNode::start();
    node.run_ok(&["cache", "create", "team"]);
    let skip = [
        "cache",
        "configure",
        "team",
        "--skip-signed-by",
        &node.public_key("main"),
    ];
    node.run_ok(&skip)
        .prints("lacks the key of cache.nixos.org");
    assert!(!node.run_ok(&skip).stderr.contains("warning"));
}

#[test]
fn the_settings_that_no_other_member_gets_are_named() {
    let node = TestNode::start();
    let run = |line: &str| node.run_ok(&line.split(' ').collect::<Vec<_>>());
    run("cache configure main --quota 1GiB").prints("even if the cache is shared later: --quota");

    run("invite");
    run("cache configure main --retention-period 30d --quota 2GiB")
        .prints("set only on this node: --quota\n")
        .prints("cache configure main` on each member");
    run("cache create tools --cache-everything --quota 1GiB --priority 9 --json")
        .prints("set only on this node: --quota\n");
    for line in [
        "cache configure tools --priority 8 --keep-references=false",
        "cache create scratch --local --quota 1GiB",
    ] {
        let outcome = run(line);
        assert!(!outcome.stderr.contains("only on this node"), "{outcome}");
    }
}
