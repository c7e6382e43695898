//! Attic's own integration test, and other behaviour visible to its users.

use testnet::attic::{
    AtticPushOptions, AtticPushSummary, CacheConfig, CreateCacheRequest, KeypairConfig,
    RetentionPeriod, UploadResultKind,
};
use testnet::jwt::AtticTokenClaims;
use testnet::nix::{NixClient, NixKeyPair, built_path};
use testnet::program::{soon, until};
use testnet::sys::hash_part;

use super::{
    TokenAcceptingNode, assert_fetches, assert_refused, config_request, path, realise, use_cache,
};

fn kinds(pushed: &AtticPushSummary) -> Vec<UploadResultKind> {
    pushed.uploaded.values().map(|path| path.kind).collect()
}

/// The subtests of attic's `integration-tests/basic`, one after the other.
#[test]
fn attics_own_script_passes() {
    let server = &TokenAcceptingNode::start();
    let node = &server.node;
    let attic = server.root();
    let readonly = server
        .key
        .sign(&AtticTokenClaims::new("reader").allow("test", "r"));
    attic
        .login("readonly", node, Some(&readonly))
        .expect("logged in");
    attic.login("anon", node, None).expect("logged in");

    attic
        .create("test", &CreateCacheRequest::default())
        .expect("made");
    let one = path("compat-one");
    attic.push("test", &[&one]).expect("pushed");
    use_cache(&attic, node, "readonly:test");
    assert_fetches(&attic, node, &[&one]);

    assert_refused(attic.push("readonly:test", &[&one]), 403, "AccessError");
    assert_refused(attic.push("anon:test", &[&one]), 401, "Unauthorized");

    let many: Vec<String> = (0..10)
        .map(|number| path(&format!("compat-{number}")))
        .collect();
    attic.push("test", &many).expect("pushed");
    assert_fetches(&attic, node, &many);

    let narinfo = format!("/test/{}.narinfo", hash_part(&one));
    let seen = || ["/test/nix-cache-info", &narinfo].map(|target| node.get(target).status);
    assert_eq!(seen(), [404; 2]);
    let public = CacheConfig {
        is_public: Some(true),
        ..CacheConfig::default()
    };
    attic.configure("test", public).expect("configured");
    assert_eq!(seen(), [200; 2]);

    let brief = CacheConfig {
        retention_period: Some(RetentionPeriod::Period(1)),
        ..CacheConfig::default()
    };
    attic.configure("test", brief).expect("configured");
    soon("all paths to expire", || {
        // Requesting a path would count as a use.
        node.run_ok(&["gc"]);
        let expired = node.metric("attic_node_gc_expired_paths_total")?;
        (expired == 1.0 + many.len() as f64).then_some(())
    });
    assert_eq!(node.get(&narinfo).status, 404);
    attic
        .configure("test", CacheConfig::default())
        .expect("configured");

    let other = path("compat-preamble");
    let push = AtticPushOptions {
        force_preamble: true,
        ..AtticPushOptions::default()
    };
    attic.push_as(&push, "test", &[&other]).expect("pushed");
    assert_fetches(&attic, node, &[&other]);

    attic.info("test").expect("it is there");
    attic.destroy("test").expect("destroyed");
    assert_refused(attic.info("test"), 404, "NoSuchCache");
    assert_eq!(node.get("/test/nix-cache-info").status, 404);
}

/// A cached path is not sent again. A path in another cache is sent, but stored once.
#[test]
fn a_push_sends_only_missing_paths() {
    let server = TokenAcceptingNode::start();
    server.create(&["one", "other"]);
    let attic = server.root();
    let path = path("compat-again");
    let first = attic.push("one", &[&path]).expect("pushed");
    assert_eq!(kinds(&first), [UploadResultKind::Uploaded]);
    let again = attic.push("one", &[&path]).expect("pushed");
    let nothing = AtticPushSummary {
        already_cached: 1,
        ..AtticPushSummary::default()
    };
    assert_eq!(again, nothing);
    let elsewhere = attic.push("other", &[&path]).expect("pushed");
    assert_eq!(kinds(&elsewhere), [UploadResultKind::Deduplicated]);
}

/// Attic's client can display the quota error.
#[test]
fn a_push_beyond_the_quota_is_refused() {
    let server = TokenAcceptingNode::start();
    server.create(&["test"]);
    server
        .node
        .run_ok(&["cache", "configure", "test", "--quota", "100KB"]);
    let path = path("capacity-quota");
    assert_refused(server.root().push("test", &[&path]), 507, "QuotaReached");
}

/// Clients send a closure in any order, and put long reference lists in a preamble before the NAR.
#[test]
fn paths_may_arrive_before_their_references() {
    let server = TokenAcceptingNode::start();
    server.create(&["test"]);
    let attic = server.root();
    let names = (0..70).map(|number| format!("compat-a-name-that-takes-some-room-{number}"));
    let files = NixClient::host().add_files(names.map(|name| (name.clone(), name)));
    let all: Vec<String> = files
        .iter()
        .map(|file| format!("${{builtins.storePath {file}}}"))
        .collect();
    let top = built_path("compat-top", &format!("echo {} > $out", all.join(" ")));
    let alone = AtticPushOptions {
        no_closure: true,
        ..AtticPushOptions::default()
    };
    attic.push_as(&alone, "test", &[&top]).expect("pushed");
    let rest = attic.push("test", &[&top]).expect("pushed");
    assert_eq!((rest.uploaded.len(), rest.already_cached), (files.len(), 1));
    use_cache(&attic, &server.node, "test");
    assert_fetches(&attic, &server.node, &[&top]);
}

/// Clients skip paths signed with one of the cache's upstream key names.
#[test]
fn paths_signed_upstream_are_skipped() {
    let server = TokenAcceptingNode::start();
    let attic = server.root();
    let path = path("compat-upstream");
    let key = NixKeyPair::generate("upstream-7");
    NixClient::host().sign(&path, &key);
    let cache = CreateCacheRequest {
        upstream_cache_key_names: vec!["upstream-7".to_owned()],
        ..CreateCacheRequest::default()
    };
    attic.create("test", &cache).expect("made");
    let push = |push: AtticPushOptions| attic.push_as(&push, "test", &[&path]).expect("pushed");
    let left_out = AtticPushSummary {
        in_upstream: 1,
        ..AtticPushSummary::default()
    };
    assert_eq!(push(AtticPushOptions::default()), left_out);
    let all = AtticPushOptions {
        ignore_upstream_cache_filter: true,
        ..AtticPushOptions::default()
    };
    assert_eq!(push(all).uploaded.len(), 1);
}

/// After a migration, a signature by the old server's key of the same name is ignored. Attic's NAR
/// URLs, named after the store path, still work because Nix caches narinfos.
#[test]
fn old_signatures_and_urls_are_harmless_after_migration() {
    let server = TokenAcceptingNode::start();
    let node = &server.node;
    let public_key = node.public_key("main");
    let (key_name, _) = public_key.split_once(':').expect("a name and a key");
    // Unique per run: the host store keeps signatures from earlier runs.
    let path = path(&format!("compat-moved-{key_name}"));
    let old = NixKeyPair::generate(key_name);
    NixClient::host().sign(&path, &old);
    server.root().push("main", &[&path]).expect("pushed");
    node.read_complete(&path);

    let narinfo = node.narinfo("main", &path).text();
    assert_eq!(narinfo.matches("\nSig: ").count(), 1, "{narinfo}");
    let nar = node.get(&node.nar_target(&path));
    let by_path = node.get(&format!("/main/nar/{}.nar", hash_part(&path)));
    assert_eq!((by_path.status, by_path.body), (200, nar.body));
    let absent = node.get(&format!("/main/nar/{}.nar", "0".repeat(32)));
    assert_eq!(absent.status, 404);
}

/// `attic cache info` shows the requested settings; other settings are preserved.
#[test]
fn caches_are_configured() {
    let server = TokenAcceptingNode::start();
    let node = &server.node;
    let attic = server.root();
    attic
        .create("test", &CreateCacheRequest::default())
        .expect("made");
    let again = attic.create("test", &CreateCacheRequest::default());
    assert_refused(again, 400, "CacheAlreadyExists");
    let info = || attic.info("test").expect("it is there");
    let made = info();
    let expected = CacheConfig {
        keypair: None,
        substituter_endpoint: Some(node.url("test")),
        api_endpoint: Some(format!("http://{}/", node.address())),
        public_key: Some(node.public_key("test")),
        is_public: Some(false),
        store_dir: Some("/nix/store".to_owned()),
        priority: Some(41),
        upstream_cache_key_names: Some(vec!["cache.nixos.org-1".to_owned()]),
        retention_period: Some(RetentionPeriod::Global),
    };
    assert_eq!(made, expected);

    let change = CacheConfig {
        is_public: Some(true),
        priority: Some(30),
        upstream_cache_key_names: Some(vec!["a-1".to_owned(), "b-2".to_owned()]),
        retention_period: Some(RetentionPeriod::Period(30 * 24 * 3600)),
        ..CacheConfig::default()
    };
    attic.configure("test", change.clone()).expect("configured");
    let changed = CacheConfig {
        is_public: change.is_public,
        priority: change.priority,
        upstream_cache_key_names: change.upstream_cache_key_names,
        retention_period: change.retention_period,
        ..expected
    };
    assert_eq!(info(), changed);
    assert_eq!(node.get("/test/nix-cache-info").fields()["Priority"], "30");
    // A public cache's settings are public too.
    assert_eq!(server.node.send(config_request("test")).status, 200);

    // Attic's client sends the retention period with every change. It applies only when nothing
    // else changes.
    let priority = CacheConfig {
        priority: Some(30),
        ..CacheConfig::default()
    };
    attic.configure("test", priority).expect("configured");
    assert_eq!(info(), changed);
    attic
        .configure("test", CacheConfig::default())
        .expect("configured");
    let global = CacheConfig {
        retention_period: Some(RetentionPeriod::Global),
        ..changed
    };
    assert_eq!(info(), global);
}

/// Nix and attic have priorities below zero.
#[test]
fn a_negative_priority_is_valid() {
    let server = TokenAcceptingNode::start();
    let node = &server.node;
    let attic = server.root();
    let first = CreateCacheRequest {
        priority: -1,
        ..CreateCacheRequest::default()
    };
    attic.create("test", &first).expect("made");
    assert_eq!(attic.info("test").expect("it is there").priority, Some(-1));
    let path = path("compat-priority");
    attic.push("test", &[&path]).expect("pushed");
    use_cache(&attic, node, "test");
    assert_fetches(&attic, node, &[&path]);
}

/// A new key signs both existing and new paths.
#[test]
fn a_regenerated_key_is_used() {
    let server = TokenAcceptingNode::start();
    server.create(&["test"]);
    let node = &server.node;
    let attic = server.root();
    let old = path("compat-old");
    let new = path("compat-new");
    attic.push("test", &[&old]).expect("pushed");
    let before = attic.info("test").expect("it is there").public_key;
    let regenerate = CacheConfig {
        keypair: Some(KeypairConfig::Generate),
        ..CacheConfig::default()
    };
    attic.configure("test", regenerate).expect("configured");
    let after = attic.info("test").expect("it is there").public_key;
    assert_ne!(before, after);
    attic.push("test", &[&new]).expect("pushed");
    use_cache(&attic, node, "test");
    until("existing paths to be signed", || {
        let (_, outcome) = realise(&attic, node, &[&old, &new]);
        outcome.status.success()
    });
}
