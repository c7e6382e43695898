//! Importing other caches preserves the signatures that clients trust.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;

use serde_json::{Value, json};
use testnet::cluster::ProcessCluster;
use testnet::http::Request;
use testnet::moto::MotoServer;
use testnet::nix::{NixClient, NixKeyPair, debian_program, dump, random_path};
use testnet::node::{ISOLATED, TestNode};
use testnet::program::{self, ProgramOutcome};
use testnet::static_cache::StaticCache;
use testnet::sys::{base_name, hash_part};
use testnet::tinyproxy::TinyproxyServer;

use self::server::{AtticCacheRow, FakeAtticServer, contents};
use crate::support::{fetch_verified, json_lines};

mod server;

/// Host store paths, each referring to the previous one. They are built rather than added, so Nix
/// requires signatures.
#[track_caller]
fn chain(name: &str, len: usize) -> Vec<String> {
    let host = NixClient::host();
    let expression = (1..len).fold(noise(name, 0, ""), |before, number| {
        noise(name, number, &format!("echo ${{{before}}} >> $out;"))
    });
    let last = host.build(&expression).remove(0);
    let closure = host.query("--requisites", &[&last]);
    assert_eq!(closure.len(), len, "{closure:?}");
    closure
}

fn noise(name: &str, number: usize, more: &str) -> String {
    let script = format!("head -c 300000 /dev/urandom > $out; {more}");
    format!("(run \"{name}-{number}\" ''{script}'')")
}

fn settings(public: bool) -> AtticCacheRow {
    AtticCacheRow {
        public,
        priority: 41,
        upstream_key_names: "[\"cache.nixos.org-1\"]",
        retention_period: None,
    }
}

#[track_caller]
fn import(node: &TestNode, attic: &FakeAtticServer, args: &[&str]) -> ProgramOutcome {
    import_from(node, &attic.file(), &attic.storage(), args)
}

#[track_caller]
fn import_from(node: &TestNode, database: &str, storage: &str, args: &[&str]) -> ProgramOutcome {
    let source = ["--database", database, "--storage", storage];
    node.run(&[&["import", "attic"][..], &source, args].concat())
}

/// The statuses that `import --json` gave to paths, by path.
fn statuses(outcome: &ProgramOutcome) -> BTreeMap<String, String> {
    let events = json_lines(outcome).into_iter();
    let text = |value: &Value| value.as_str().expect("a text").to_owned();
    events
        .filter(|event| event["event"] == "path")
        .map(|event| (text(&event["path"]), text(&event["status"])))
        .collect()
}

/// Signatures that a node serves for a path.
#[track_caller]
fn signatures(node: &TestNode, cache: &str, path: &str) -> Vec<String> {
    let response = node.send_as_admin(Request::narinfo(cache, path));
    assert_eq!(response.status, 200, "{path}: {}", response.text());
    let fields = response.fields();
    fields["Sig"].split(' ').map(str::to_owned).collect()
}

/// Asserts that a path has `count` signatures besides the one uploaded to attic, including the one
/// Nix makes with `key`. Ed25519 is deterministic, so attic's is identical.
#[track_caller]
fn check_signed(node: &TestNode, cache: &str, path: &str, key: &NixKeyPair, count: usize) {
    let host = NixClient::host();
    host.sign(path, key);
    // Earlier runs have left signatures of other keys with this name.
    let made = host.run_ok("nix", &["path-info", "--sigs", path]);
    let (name, _) = key.public.split_once(':').expect("a key has a name");
    let mut served = signatures(node, cache, path);
    let uploaded = served.extract_if(.., |signature| signature.starts_with("somebody-1:"));
    assert_eq!(uploaded.count(), 1, "attic's clients sent it along");
    let is_named = |signature: &&String| signature.starts_with(&format!("{name}:"));
    let named: Vec<&String> = served.iter().filter(is_named).collect();
    assert_eq!((served.len(), named.len()), (count, 1), "{served:?}");
    let mut words = made.stdout.split_whitespace();
    assert!(words.any(|word| word == named[0]), "{served:?} {made}");
}

/// A full migration: a public and a private cache, every compression that attic writes, and a
/// missing chunk. Clients that trust attic's key see no difference.
#[test]
fn caches_of_attic_are_served_with_the_same_signatures() {
    let attic = FakeAtticServer::start();
    let key = NixKeyPair::generate("migrated");
    let private_key = NixKeyPair::generate("migrated-private");
    let paths = chain("migrated-attic", 6);
    let public = attic.add_cache(
        "migrated",
        &key,
        &AtticCacheRow {
            upstream_key_names: "[\"cache.nixos.org-1\", \"migrated-private\", \"nobody-1\"]",
            retention_period: Some(86_400),
            ..settings(true)
        },
    );
    let private = attic.add_cache("migrated-private", &private_key, &settings(false));
    let gone = attic.add_cache(
        "migrated-gone",
        &NixKeyPair::generate("migrated-gone"),
        &settings(true),
    );
    let deleted = "UPDATE cache SET deleted_at = created_at WHERE id = ?1";
    attic.database.execute(deleted, [gone]).expect("delete it");
    let small = 64 << 10;
    attic.add_path(public, &paths[0], "zstd", usize::MAX);
    attic.add_path(public, &paths[1], "br", small);
    attic.add_path(public, &paths[2], "xz", small);
    let missing = attic.add_path(public, &paths[3], "zstd", small);
    attic.add_path(public, &paths[4], "none", small);
    attic.add_path(private, &paths[5], "br", usize::MAX);
    let lost = fs::read(&missing[2]).expect("read a chunk");
    fs::remove_file(&missing[2]).expect("lose a chunk");
    let before = contents(attic.directory());

    let node = TestNode::start();
    let dry = import(&node, &attic, &["--dry-run"]).exits_with(1);
    let dry = dry.prints("chunk 3 of 5 is missing in attic's storage");
    assert!(
        dry.stdout
            .contains(&format!("import {}", base_name(&paths[4]))),
        "{dry}"
    );
    assert_eq!(
        node.api("caches/migrated", None).status,
        404,
        "a dry run changes nothing"
    );

    let outcome = import(&node, &attic, &["--json"]).exits_with(1);
    let outcome = outcome
        .prints("chunk 3 of 5 is missing in attic's storage")
        .prints("1 of 6 not imported")
        .prints("nobody-1");
    let found = statuses(&outcome);
    for (number, path) in paths.iter().enumerate() {
        let expected = if number == 3 { "failed" } else { "pushed" };
        assert_eq!(found[base_name(path)], expected, "{outcome}");
    }
    for path in [0, 1, 2, 4].map(|number| &paths[number]) {
        check_signed(&node, "migrated", path, &key, 1);
    }
    check_signed(&node, "migrated-private", &paths[5], &private_key, 1);
    assert_eq!(node.narinfo("migrated-private", &paths[5]).status, 404);

    let view: Value = node.api_get("caches/migrated");
    let nixos = "cache.nixos.org-1:6NCHdD59X431o0gWypbMrAURkbJ16ZPMQFGspcDShjY=";
    assert_eq!(view["public_key"], json!(key.public));
    assert_eq!(view["priority"], 41);
    assert_eq!(view["public"], true);
    assert_eq!(view["retention_period"], json!({ "Period": 86_400 }));
    assert_eq!(view["skip_signed_by"], json!([nixos, private_key.public]));
    assert_eq!(view["upstream_key_names"], json!(["nobody-1"]));
    assert_eq!(
        node.api_get::<Value>("caches/migrated-private")["public"],
        false
    );
    assert_eq!(node.api("caches/migrated-gone", None).status, 404);

    // Restore the chunk: only the path that lacked it is imported.
    fs::write(&missing[2], lost).expect("write a chunk");
    let again = import(&node, &attic, &["--json", "--cache", "migrated"]).succeeds();
    let found = statuses(&again);
    assert_eq!(found.len(), 5, "{again}");
    for (number, path) in paths[..5].iter().enumerate() {
        let expected = if number == 3 { "pushed" } else { "cached" };
        assert_eq!(found[base_name(path)], expected, "{again}");
    }
    import(&node, &attic, &[])
        .succeeds()
        .prints("0 imported, 6 already there");

    // Attic's clients need to change only the URL.
    let nix = NixClient::empty()
        .substituter(&node.url("migrated"))
        .trusting(&key.public);
    fetch_verified(&nix, &[&paths[4]]);

    // SQLite's shared-memory file tracks readers and is not database content.
    let [mut before, mut after] = [before, contents(attic.directory())];
    before.retain(|(file, _)| !file.ends_with("server.db-shm"));
    after.retain(|(file, _)| !file.ends_with("server.db-shm") && *file != missing[2]);
    assert!(before == after, "the import wrote to attic's files");
}

/// A stopped atticd leaves no WAL, and the import creates no files. Data that attic stored twice is
/// read from the intact copy.
#[test]
fn a_stopped_attic_is_read_without_a_trace() {
    let attic = FakeAtticServer::start();
    let key = NixKeyPair::generate("migrated-stopped");
    let cache = attic.add_cache("migrated-stopped", &key, &settings(true));
    let paths = chain("migrated-stopped", 2);
    // Two clients uploaded the same NAR concurrently; one copy later lost a chunk.
    let broken = attic.add_path(cache, &paths[0], "zstd", 100_000);
    fs::remove_file(&broken[1]).expect("lose a chunk");
    attic.add_nar(&dump(&paths[0]), "xz", 70_000);
    // A duplicated chunk can be read from either file.
    let broken = attic.add_path(cache, &paths[1], "zstd", 90_000);
    fs::remove_file(&broken[0]).expect("lose a chunk");
    let twin = dump(&paths[1])[..90_000].to_vec();
    attic.add_nar(&twin, "br", usize::MAX);
    let dir = attic.stop();
    let before = contents(dir.path());
    assert!(!dir.path().join("server.db-wal").exists());

    let node = TestNode::start();
    let database = format!(
        "sqlite://{}?mode=rwc",
        dir.path().join("server.db").display()
    );
    let storage = dir.path().join("storage").display().to_string();
    import_from(&node, &database, &storage, &[])
        .succeeds()
        .prints("2 imported, 0 already there");
    let nix = NixClient::empty()
        .substituter(&node.url("migrated-stopped"))
        .trusting(&key.public);
    nix.realise(&[&paths[1]]).succeeds();
    assert!(
        before == contents(dir.path()),
        "the import wrote to attic's files"
    );
}

/// An existing cache with paths keeps its key, and imported paths get both signatures. An empty
/// cache, like a new node's, takes attic's key and settings.
#[test]
fn an_existing_cache_keeps_its_key_unless_it_is_empty() {
    let attic = FakeAtticServer::start();
    let main_key = NixKeyPair::generate("main");
    let used_key = NixKeyPair::generate("used");
    let paths = chain("migrated-there", 3);
    let main = attic.add_cache("main", &main_key, &settings(true));
    let used = attic.add_cache("used", &used_key, &settings(true));
    attic.add_path(main, &paths[0], "zstd", usize::MAX);
    attic.add_path(used, &paths[1], "zstd", usize::MAX);
    let node = TestNode::start();
    node.run_ok(&["cache", "create", "used", "--public"]);
    node.run_ok(&["push", "used", &paths[0]]);
    let own_key = node.public_key("used");

    let outcome = import(&node, &attic, &[]).succeeds();
    outcome.prints("cache used has paths here and a key of its own");
    assert_eq!(node.public_key("main"), main_key.public);
    assert_eq!(node.api_get::<Value>("caches/main")["priority"], 41);
    assert_eq!(node.public_key("used"), own_key);
    check_signed(&node, "used", &paths[1], &used_key, 2);

    let unknown = import(&node, &attic, &["--cache", "other"]).exits_with(2);
    unknown.prints("attic has no cache other; it has: main, used");
    let postgres = import_from(&node, "postgres://attic@db/attic", &attic.storage(), &[]);
    postgres.exits_with(2).prints("docs/guides/from-attic.md");
}

/// An attic whose cache `main` has one path.
fn attic_with_main(public: bool) -> (FakeAtticServer, String) {
    let attic = FakeAtticServer::start();
    let cache = attic.add_cache("main", &NixKeyPair::generate("main"), &settings(public));
    let path = random_path("migrated-main", 1000);
    attic.add_path(cache, &path, "none", usize::MAX);
    (attic, path)
}

#[test]
fn a_private_cache_is_not_imported_into_a_public_one() {
    let (attic, path) = attic_with_main(false);
    let used = TestNode::start();
    used.run_ok(&["push", "main", &random_path("migrated-trial", 1000)]);
    let shared = TestNode::with_config(ISOLATED);
    shared.run_ok(&["invite"]);
    for node in [&used, &shared] {
        for args in [&["--dry-run"][..], &[]] {
            import(node, &attic, args)
                .exits_with(1)
                .prints("private in attic and public here");
        }
        assert_eq!(node.narinfo("main", &path).status, 404);
    }
    used.run_ok(&["cache", "configure", "main", "--private"]);
    import(&used, &attic, &[]).succeeds().prints("1 imported");
}

#[test]
fn an_empty_private_cache_stays_private() {
    let (attic, path) = attic_with_main(true);
    let node = TestNode::start();
    node.run_ok(&["cache", "configure", "main", "--private"]);
    import(&node, &attic, &[])
        .succeeds()
        .prints("stays private");
    assert_eq!(node.narinfo("main", &path).status, 404);
}

#[test]
fn an_import_and_its_dry_run_say_what_changes_for_nix() {
    let (attic, _) = attic_with_main(false);
    let node = TestNode::start();
    for args in [&["--dry-run"][..], &[]] {
        import(&node, &attic, args)
            .succeeds()
            .prints("attic's key, priority 41")
            .prints("cache configure main --priority 30")
            .prints("use main --system");
    }
}

#[test]
fn a_cache_with_paths_on_another_member_keeps_its_key_and_settings() {
    let (attic, _) = attic_with_main(true);
    let nodes = ProcessCluster::with_config(2, "[mesh]\nreplicas = 1\n");
    nodes.admit(1, &["--write", "main"]);
    nodes.wait_writable(1, "main");
    nodes[1].run_ok(&["push", "main", &random_path("migrated-trial", 1000)]);
    nodes.wait_listed(1);
    let before: Value = nodes[0].api_get("caches/main");
    import(&nodes[0], &attic, &[]).succeeds();
    assert_eq!(nodes[0].api_get::<Value>("caches/main"), before);
}

#[test]
fn a_repeated_import_leaves_removed_paths_out_with_and_without_a_cluster() {
    let attic = FakeAtticServer::start();
    let cache = attic.add_cache(
        "team",
        &NixKeyPair::generate("migrated-again"),
        &settings(true),
    );
    let paths = chain("migrated-again", 3);
    for path in &paths {
        attic.add_path(cache, path, "none", usize::MAX);
    }
    for has_cluster in [false, true] {
        let mut node = TestNode::with_config(ISOLATED);
        if has_cluster {
            node.run_ok(&["invite"]);
        }
        import(&node, &attic, &[]).succeeds();
        node.run_ok(&["rm", "team", &paths[1]]);
        node.run_ok(&["quarantine", "team", &paths[2]]);
        node.stop();
        node.start_again();
        for args in [&[][..], &["--dry-run"]] {
            import(&node, &attic, args)
                .succeeds()
                .prints("removed or quarantined here: 2 paths");
        }
        let statuses = || [0, 1, 2].map(|at| node.narinfo("team", &paths[at]).status);
        assert_eq!(statuses(), [200, 404, 404]);
        node.run_ok(&["push", "team", &paths[1]]);
        assert_eq!(statuses(), [200, 200, 404]);
    }
}

/// Large objects are read in parts.
#[test]
fn the_bucket_of_an_attic_is_read_in_place_with_moto() {
    let moto = MotoServer::start();
    let attic = FakeAtticServer::start();
    let key = NixKeyPair::generate("migrated-bucket");
    let cache = attic.add_cache("migrated-bucket", &key, &settings(true));
    let large = random_path("migrated-bucket-large", 9_000_000);
    let mut paths = chain("migrated-bucket", 2);
    attic.add_path(cache, &paths[0], "zstd", 20_000);
    let missing = attic.add_path(cache, &paths[1], "br", 50_000);
    attic.add_path(cache, &large, "none", usize::MAX);
    let access = moto.access();
    attic.move_to_bucket(access, &missing[1]);
    let url = format!(
        "s3://{}?endpoint={}&region={}",
        access.bucket, access.endpoint, access.region
    );
    let node = TestNode::start();
    let mut command = node.cli().command(&["import", "attic"]);
    command
        .args(["--database", &attic.file(), "--storage", &url])
        .env("AWS_ACCESS_KEY_ID", &access.key_id)
        .env("AWS_SECRET_ACCESS_KEY", &access.secret);
    program::run(&mut command)
        .exits_with(1)
        .prints("no object")
        .prints("1 of 3 not imported");
    paths[1] = large;
    for path in &paths {
        check_signed(&node, "migrated-bucket", path, &key, 1);
    }
}

/// Tables copied from PostgreSQL through CSV have only text columns.
#[test]
fn tables_copied_from_postgres_are_read() {
    let attic = FakeAtticServer::start();
    let key = NixKeyPair::generate("migrated-postgres");
    let cache = attic.add_cache("migrated-postgres", &key, &settings(false));
    let paths = chain("migrated-postgres", 2);
    // More than ten chunks, so that text order differs from numeric order.
    attic.add_path(cache, &paths[0], "zstd", 20_000);
    attic.add_path(cache, &paths[1], "zstd", 20_000);
    for table in ["cache", "object", "nar", "chunkref", "chunk"] {
        let columns = format!("SELECT name FROM pragma_table_info('{table}')");
        let mut columns = attic.database.prepare(&columns).expect("a question");
        let names = columns.query_map([], |row| row.get::<_, String>(0));
        let names: Vec<String> = names
            .expect("columns")
            .map(|name| name.expect("a name"))
            .collect();
        let value = |name: &String| match name.as_str() {
            "is_public" => "CASE is_public WHEN 1 THEN 't' ELSE 'f' END".to_owned(),
            name => format!("IFNULL(\"{name}\", '')"),
        };
        let values = names.iter().map(value).collect::<Vec<_>>().join(", ");
        let column = |name: &String| format!("\"{name}\" TEXT");
        let columns = names.iter().map(column).collect::<Vec<_>>().join(", ");
        // As `.import --csv` of sqlite3 makes them.
        let copy = format!(
            "PRAGMA foreign_keys = OFF; CREATE TABLE copy ({columns}); \
             INSERT INTO copy SELECT {values} FROM {table}; \
             DROP TABLE {table}; ALTER TABLE copy RENAME TO {table};"
        );
        attic.database.execute_batch(&copy).expect("copy a table");
    }
    let node = TestNode::start();
    import(&node, &attic, &[]).succeeds().prints("2 imported");
    let view: Value = node.api_get("caches/migrated-postgres");
    assert_eq!(view["public"], false);
    assert_eq!(view["priority"], 41);
    assert_eq!(view["retention_period"], "Global");
    for path in &paths {
        check_signed(&node, "migrated-postgres", path, &key, 1);
    }
}

/// Covers every compression format.
#[test]
fn a_directory_of_narinfos_is_imported_completely() {
    let cache = StaticCache::serve("migrated-static-1");
    let paths = chain("migrated-static", 6);
    // Dependencies first, so that each path gets its own compression.
    for (path, compression) in paths
        .iter()
        .zip(["xz", "zstd", "bzip2", "gzip", "br", "none"])
    {
        cache.add(&[path], compression);
    }
    let lost = cache.nar_file(&paths[0]);
    let nar = fs::read(&lost).expect("read a NAR");
    fs::remove_file(&lost).expect("lose a NAR");
    let node = TestNode::start();
    let directory = cache.directory().display().to_string();
    let args = ["import", "nix-cache", &directory];
    let dry = node
        .run(&[&args[..], &["--dry-run"]].concat())
        .exits_with(1);
    dry.prints("1 of 6 not imported");
    let outcome = node.run(&args).exits_with(1);
    outcome
        .prints(base_name(&paths[0]))
        .prints("1 of 6 not imported");
    fs::write(&lost, nar).expect("write a NAR");
    node.run_ok(&args).prints("1 imported, 5 already there");
    for trusted in [&node.public_key("main"), &cache.key.public] {
        let nix = NixClient::fresh(&node, "main").trusting(trusted);
        fetch_verified(&nix, &[&paths[5]]);
    }
}

#[test]
fn a_reference_is_reported_only_if_the_cache_lacks_it_too() {
    let cache = StaticCache::serve("migrated-partial-1");
    let paths = chain("migrated-partial", 2);
    cache.add(&[&paths[1]], "none");
    let narinfo = format!("{}.narinfo", hash_part(&paths[0]));
    fs::remove_file(cache.directory().join(narinfo)).expect("lose a narinfo");
    let node = TestNode::start();
    let directory = cache.directory().display().to_string();
    let args = ["import", "nix-cache", &directory];
    node.run_ok(&args).prints("needs another substituter");
    node.push(&[&paths[0]]).succeeds();
    let again = node.run_ok(&args);
    assert!(!again.stderr.contains("another substituter"), "{again}");
}

#[test]
fn a_directory_is_found_by_its_url_and_must_be_a_cache() {
    let node = TestNode::start();
    let nix = NixClient::empty();
    let home = node.cli().home().display();
    let path = nix.add_file("file", b"x");
    let import = |from: &str| node.run(&["import", "nix-cache", from]);
    // Nix 2.8 takes the URL as it is.
    let written = format!("file://{home}/a%20b?compression=none");
    nix.run_ok(&debian_program("nix"), &["copy", "--to", &written, &path]);
    import(&written).succeeds().prints("1 imported");

    let cache = format!("{home}/jürgen's cache");
    fs::rename(format!("{home}/a%20b"), &cache).expect("move the cache");
    for from in [
        format!("file://{cache}"),
        format!("file://localhost{home}/j%C3%BCrgen's%20cache/"),
        "~/jürgen's cache".to_owned(),
    ] {
        import(&from).succeeds().prints("1 already there");
    }
    import("file://relative/tmp")
        .exits_with(1)
        .prints("file:///");
    let above = import(&home.to_string()).exits_with(1);
    above.prints("is not a binary cache").prints(&cache);
    import(&format!("{cache}/nar")).exits_with(1);
}

/// An HTTP import fetches the closures of the named paths.
#[test]
fn closures_are_imported_from_the_web() {
    let cache = StaticCache::serve("migrated-web-1");
    let paths = chain("migrated-web", 3);
    let others = chain("migrated-web-other", 1);
    cache.add(&[&paths[2], &others[0]], "xz");
    let node = TestNode::start();
    let url = format!("http://{}", cache.address());
    let import = |args: &[&str]| node.run(&[&["import", "nix-cache", &url], args].concat());
    import(&[]).exits_with(2).prints("name the paths to import");
    let stranger = NixKeyPair::generate("migrated-web-1").public;
    let refused = import(&[&paths[2], "--signed-by", &stranger]).exits_with(1);
    refused.prints("no key that was named signed it");
    let trusted = ["--signed-by", &cache.key.public];
    import(&[&[paths[2].as_str()][..], &trusted].concat())
        .succeeds()
        .prints("3 imported, 0 already there");
    let listed = node.run_ok(&["ls", "main"]);
    assert_eq!(listed.lines().count(), 3, "{listed}");
    let nix = NixClient::fresh(&node, "main");
    nix.realise(&[&paths[2]]).succeeds();
    let missing = "00000000000000000000000000000000";
    import(&[missing]).exits_with(1).prints("does not have it");
}

#[test]
fn an_import_from_the_web_takes_only_what_nix_trusts() {
    let cache = StaticCache::serve("migrated-trust-1");
    let built = random_path("migrated-trust", 1000);
    let source = NixClient::host().add_file("migrated-trust-source", b"x");
    cache.add(&[&built, &source], "none");
    let node = TestNode::start();
    let url = format!("http://{}", cache.address());
    let import = |path: &str, key: &str| {
        let mut import = node.cli().command(&["import", "nix-cache", &url, path]);
        let settings = format!("require-sigs = true\ntrusted-public-keys = {key}");
        program::run(import.env("NIX_CONFIG", settings))
    };
    let stranger = NixKeyPair::generate("migrated-trust-1").public;
    import(&source, &stranger).succeeds().prints("1 imported");
    import(&built, &stranger)
        .exits_with(1)
        .prints("--signed-by");

    // The content address of another path proves nothing.
    let file = |path: &str| {
        cache
            .directory()
            .join(format!("{}.narinfo", hash_part(path)))
    };
    let [genuine, of_source] =
        [&built, &source].map(|path| fs::read_to_string(file(path)).unwrap());
    let address = of_source.lines().find(|line| line.starts_with("CA: "));
    fs::write(file(&built), format!("{genuine}{}\n", address.unwrap())).unwrap();
    import(&built, &stranger)
        .exits_with(1)
        .prints("--signed-by");
    assert_eq!(node.narinfo("main", &built).status, 404);

    fs::write(file(&built), genuine).unwrap();
    import(&built, &cache.key.public)
        .succeeds()
        .prints("1 imported");
}

#[test]
fn an_import_from_the_web_takes_the_proxy_of_upstreams() {
    let cache = StaticCache::serve("migrated-proxy-1");
    let path = random_path("migrated-proxy", 1000);
    cache.add(&[&path], "none");
    let proxy = TinyproxyServer::start(Ipv4Addr::LOCALHOST.into());
    let node = TestNode::start();
    let url = format!("http://{}", cache.address());
    let signed_by = format!("--signed-by={}", cache.key.public);
    let mut import = node
        .cli()
        .command(&["import", "nix-cache", &url, &path, &signed_by]);
    program::run(import.env("ATTIC_NODE_PULL_THROUGH_PROXY", proxy.url())).succeeds();
    let log = proxy.log();
    assert!(log.contains(&cache.address().to_string()), "{log}");
}
