//! Garbage collection deletes unreferenced data and nothing else.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use testnet::native;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{eventually, is_root};
use testnet::seed::Seed;
use testnet::served::{Served, hash_part, narinfo_fields};
use testnet::upload::Upload;

/// Removing a path frees its own chunks and leaves those that another path needs.
#[test]
fn g6_only_unshared_chunks_are_reclaimed() {
    for config in ["", "[store]\npack-size = \"1 MiB\"\n"] {
        only_unshared_chunks_are_reclaimed(&TestNode::with_config(config));
    }
}

fn only_unshared_chunks_are_reclaimed(node: &TestNode) {
    let mut seed = Seed::for_test("g6");
    let (shared, own, other) = (
        seed.bytes(6 << 20),
        seed.bytes(6 << 20),
        seed.bytes(6 << 20),
    );
    let doomed = Upload::file(&mut seed, "doomed", [shared.as_slice(), &own].concat());
    let kept = Upload::file(&mut seed, "kept", [shared.as_slice(), &other].concat());
    for upload in [&doomed, &kept] {
        upload.publish(node.address(), "main", &node.token());
    }
    node.cli().run(&["rm", "main", &doomed.path()]).succeeds();
    let before = node.pack_bytes();
    assert_eq!(node.read(&doomed.path()), Served::Absent);

    let dry = node.cli().json(&["gc", "--full", "--dry-run"]);
    assert_eq!(node.pack_bytes(), before, "a dry run changes nothing");
    assert_eq!(node.metric("attic_node_gc_runs_total"), Some(0.0));

    let done = node.cli().json(&["gc", "--full"]);
    let freed = before - node.pack_bytes();
    let [foreseen, told] = [&dry, &done].map(|run| run["freed_bytes"].as_u64().expect("bytes"));
    assert!(foreseen.abs_diff(told) < told / 10, "{dry} and {done}");
    assert_eq!(dry["dropped_nars"], done["dropped_nars"]);
    let counters = ["runs", "dropped_nars", "freed_bytes", "evicted_paths"]
        .map(|name| node.metric(&format!("attic_node_gc_{name}_total")));
    assert_eq!(
        counters,
        [Some(1.0), Some(1.0), Some(told as f64), Some(0.0)]
    );
    assert!(
        (5 << 20..=7 << 20).contains(&freed),
        "{freed} bytes were freed: {done}"
    );
    assert_eq!(node.read(&kept.path()), Served::Whole(kept.nar.clone()));
    let again = node.cli().json(&["gc", "--full"]);
    // The removal record itself can be dropped only now that nothing older is left.
    assert!(
        again["freed_bytes"]
            .as_u64()
            .is_some_and(|bytes| bytes < 4096),
        "{again}"
    );
}

#[test]
fn g6_a_collection_survives_files_that_are_gone() {
    let node = &TestNode::with_config("[store]\npack-size = \"1 MiB\"\n");
    let mut seed = Seed::for_test("g6_gone");
    let uploads: Vec<Upload> = (0..30)
        .map(|n| Upload::random(&mut seed, &format!("gone-{n}"), 400_000))
        .collect();
    uploads
        .iter()
        .for_each(|upload| upload.publish(node.address(), "main", &node.token()));
    let packs = node.packs();
    assert!(packs.len() > 5, "{packs:?}");
    std::fs::remove_file(&packs[1]).expect("remove a pack");
    let all: Vec<String> = uploads.iter().map(Upload::path).collect();
    let args: Vec<&str> = ["rm", "main"]
        .into_iter()
        .chain(all.iter().map(String::as_str))
        .collect();
    node.cli().run(&args).succeeds();
    node.cli().run(&["gc", "--full"]).succeeds();
    let left = node.pack_bytes();
    assert!(left < 64 << 10, "{left} bytes are left");
}

/// Collections and uploads of the same chunks at once: nothing that is acknowledged is lost.
#[test]
fn g6_gc_spares_uploads_in_flight() {
    let node = &TestNode::with_config("[store]\npack-size = \"1 MiB\"\n");
    let (address, token) = (node.address(), node.token());
    let mut seed = Seed::for_test("g6_race");
    let shared = seed.bytes(2 << 20);
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                assert_eq!(node.api("gc", Some("{\"full\":true}")).status, 200);
            }
        });
        for _ in 0..30 {
            // Its chunks become garbage, and are wanted again a moment later.
            let upload = Upload::file(&mut seed, "race", shared.as_slice());
            upload.publish(address, "main", &token);
            assert_eq!(node.read(&upload.path()), Served::Whole(upload.nar.clone()));
            let body = format!("{{\"paths\":[\"{}\"]}}", upload.hash);
            assert_eq!(node.api("caches/main/remove", Some(&body)).status, 200);
        }
        done.store(true, Ordering::Relaxed);
    });
}

#[test]
fn a_pin_protects_its_closure_from_removal_and_eviction() {
    if !is_root("pins") {
        return;
    }
    let node = &TestNode::with_config("[store]\nsize-cap = \"24 MiB\"\npack-size = \"1 MiB\"\n");
    let expression = "let leaf = run \"pin-leaf\" ''head -c 1000000 /dev/urandom > $out''; \
                      middle = run \"pin-middle\" ''echo ${leaf} > $out''; in \
                      run \"pin-root\" ''echo ${middle} > $out''";
    let host = NixClient::host();
    let root = host.build(expression).remove(0);
    let closure = host
        .run("nix-store", &["--query", "--requisites", &root])
        .succeeds();
    let closure: Vec<&str> = closure.lines().collect();
    assert_eq!(closure.len(), 3);
    node.push(&[&root]).succeeds();
    let cli = node.cli();
    cli.run(&["pin", "add", "main", "keep-this", &root])
        .succeeds();
    cli.run(&["pin", "list", "main"])
        .succeeds()
        .says("keep-this");

    let removed = cli.run(&["rm", "main", closure[0]]);
    removed.fails().says("keep-this");
    assert!(matches!(node.read(closure[0]), Served::Whole(_)));

    let mut seed = Seed::for_test("pins");
    for number in 0..40 {
        let upload = Upload::random(&mut seed, &format!("filler-{number}"), 1 << 20);
        upload.publish(node.address(), "main", &node.token());
    }
    cli.run(&["gc", "--full"]).succeeds();
    for path in &closure {
        assert!(
            matches!(node.read(path), Served::Whole(_)),
            "{path} was evicted"
        );
    }
    cli.run(&["pin", "rm", "main", "keep-this"]).succeeds();
    cli.run(&["rm", "main", &root]).succeeds();
    assert_eq!(node.read(&root), Served::Absent);
}

/// Rows G3 and G4: a path not pushed or read within the retention period expires, unless a pin or a
/// recently used path needs it.
#[test]
fn g3_unused_paths_expire() {
    if !is_root("g3") {
        return;
    }
    let expression = "let dep = name: run name ''head -c 9000 /dev/urandom > $out''; \
                          use = name: dep: run name ''echo ${dep} > $out''; in \
                      [ (use \"g3-read\" (dep \"g3-read-dep\")) \
                        (use \"g3-pinned\" (dep \"g3-pinned-dep\")) \
                        (use \"g3-unused\" (dep \"g3-unused-dep\")) ]";
    let host = NixClient::host();
    let [read, pinned, unused]: [String; 3] =
        host.build(expression).try_into().expect("three paths");
    let closure_of = |path: &str| {
        let asked = host.run("nix-store", &["--query", "--requisites", path]);
        let paths: Vec<String> = asked.succeeds().lines().map(str::to_owned).collect();
        assert_eq!(paths.len(), 2);
        paths
    };
    let node = &TestNode::start();
    let cli = node.cli();
    node.push(&[&read, &pinned, &unused]).succeeds();
    cli.run(&["pin", "add", "main", "release", &pinned])
        .succeeds();
    cli.run(&["gc"]).succeeds();
    let kept = node.read(&unused);
    assert!(matches!(kept, Served::Whole(_)), "kept for ever");
    let period = ["cache", "configure", "main", "--retention-period", "3s"];
    cli.run(&period)
        .succeeds()
        .says("RetentionPeriod: 3 seconds");
    eventually("time to pass", Duration::from_secs(60), || {
        let would = cli.json(&["gc", "--dry-run"]);
        (would["expired"][0]["paths"] == 4).then_some(())
    });
    assert!(matches!(node.read(&read), Served::Whole(_)));
    let mut would = cli.run(&["gc", "--dry-run"]).succeeds();
    for path in closure_of(&unused) {
        would = would.says(&format!("  {path}"));
    }
    would
        .says("Would expire: 2 paths of cache main, which nobody used for 3 seconds")
        .says("dropped: 2 NARs");
    let told = cli.run(&["gc"]).succeeds();
    told.says("Expired: 2 paths of cache main, which nobody used for 3 seconds")
        .says("dropped: 2 NARs");
    for path in closure_of(&unused) {
        assert_eq!(node.read(&path), Served::Absent);
    }
    for path in [closure_of(&read), closure_of(&pinned)].concat() {
        assert!(matches!(node.read(&path), Served::Whole(_)), "{path}");
    }
    assert_eq!(node.metric("attic_node_gc_expired_paths_total"), Some(2.0));
    let status = cli.run(&["gc", "status"]).succeeds();
    status.says("Expired: 2 paths of cache main").says("Next: ");
    cli.run(&["cache", "configure", "main", "--reset-retention-period"])
        .succeeds();
    let told = cli.json(&["gc"]);
    assert_eq!(told["expired"], serde_json::json!([]));
}

/// Row G4: the references of a used path are kept unless `--keep-references=false` is set.
#[test]
fn g4_references_expire_independently_if_configured() {
    let node = &TestNode::start();
    let cli = node.cli();
    let mut seed = Seed::for_test("g4-alone");
    let leaf = Upload::random(&mut seed, "leaf", 9000);
    let mut root = Upload::random(&mut seed, "root", 9000);
    root.references = vec![leaf.base_name()];
    for upload in [&leaf, &root] {
        upload.publish(node.address(), "main", &node.token());
    }
    let period = ["cache", "configure", "main", "--retention-period", "8s"];
    cli.run(&period).succeeds().says("KeepReferences: true");
    let would_expire = || cli.json(&["gc", "--dry-run"])["expired"][0]["paths"].clone();
    eventually("time to pass", Duration::from_secs(60), || {
        (would_expire() == 2).then_some(())
    });
    assert!(matches!(node.read(&root.path()), Served::Whole(_)));
    assert_eq!(would_expire(), serde_json::Value::Null);
    cli.run(&["cache", "configure", "main", "--keep-references=false"])
        .succeeds();
    let told = cli.run(&["gc"]).succeeds();
    told.says("Expired: 1 path of cache main");
    assert_eq!(node.read(&leaf.path()), Served::Absent);
    assert!(matches!(node.read(&root.path()), Served::Whole(_)));
}

/// Row G3: GC runs automatically. The default retention period applies unless a cache overrides it.
#[test]
fn g3_a_node_collects_by_itself() {
    let node =
        &TestNode::with_config("[gc]\ninterval = \"1s\"\ndefault-retention-period = \"2s\"\n");
    let cli = node.cli();
    let mut seed = Seed::for_test("g3-itself");
    cli.run(&["cache", "create", "kept", "--retention-period", "0s"])
        .succeeds();
    let upload = Upload::random(&mut seed, "expires", 9000);
    for cache in ["main", "kept"] {
        upload.publish(node.address(), cache, &node.token());
    }
    eventually("the path to expire", Duration::from_secs(60), || {
        (node.metric("attic_node_gc_expired_paths_total") == Some(1.0)).then_some(())
    });
    assert_eq!(node.read(&upload.path()), Served::Absent);
    let kept = node.get(&format!("/kept/{}.narinfo", hash_part(&upload.path())));
    assert_eq!(kept.expect("an answer").status, 200);
}

/// Only the newest revisions of a pin are kept.
#[test]
fn a_pin_keeps_the_configured_number_of_revisions() {
    let node = &TestNode::start();
    let mut seed = Seed::for_test("revisions");
    let uploads: Vec<Upload> = (0..4)
        .map(|n| Upload::random(&mut seed, &format!("revision-{n}"), 9000))
        .collect();
    for upload in &uploads {
        upload.publish(node.address(), "main", &node.token());
        node.cli()
            .run(&["pin", "add", "main", "app", &upload.path(), "--keep", "2"])
            .succeeds();
    }
    for (number, upload) in uploads.iter().enumerate() {
        let outcome = node.cli().run(&["rm", "main", &upload.path()]);
        assert_eq!(
            outcome.status.success(),
            number < 2,
            "revision {number}: {outcome}"
        );
    }
}

/// Row G7: the cap holds during concurrent uploads and collection of evicted paths.
#[test]
fn g7_the_size_cap_holds_at_every_moment_under_concurrent_uploads() {
    const CAP: u64 = 64 << 20;
    let node = &TestNode::with_config("[store]\nsize-cap = \"64 MiB\"\npack-size = \"4 MiB\"\n");
    let (address, token) = (node.address(), &node.token());
    let done = AtomicBool::new(false);
    let highest = thread::scope(|scope| {
        let sampling = scope.spawn(|| {
            let mut highest = 0;
            while !done.load(Ordering::Relaxed) {
                highest = node.disk_bytes().max(highest);
                thread::sleep(Duration::from_millis(3));
            }
            highest
        });
        let uploading: Vec<_> = (0..4)
            .map(|worker| {
                scope.spawn(move || {
                    let mut refusals = Vec::new();
                    for number in 0..25 {
                        let mut seed = Seed::new(worker * 1000 + number);
                        let len = if number == 12 { 8 << 20 } else { 1 << 20 };
                        let upload = Upload::random(&mut seed, "filler", len);
                        if let Err(refusal) = native::push(address, token, &upload) {
                            refusals.push(refusal.to_string());
                        }
                    }
                    refusals
                })
            })
            .collect();
        let refusals: Vec<_> = uploading.into_iter().map(|worker| worker.join()).collect();
        done.store(true, Ordering::Relaxed);
        for refusals in refusals {
            let refusals = refusals.expect("a worker ends");
            // Uploads in flight cannot be evicted, so space may briefly run out.
            assert!(
                refusals.iter().all(|refusal| refusal.contains("space")) && refusals.len() < 5,
                "{refusals:?}"
            );
        }
        sampling.join().expect("sampling ends")
    });
    assert!(
        highest > CAP / 2 && highest <= CAP + CAP / 100,
        "{highest} bytes on disk"
    );
    assert!(
        node.metric("attic_node_store_bytes")
            .is_some_and(|bytes| bytes <= CAP as f64)
    );
}

/// Row G7: the cap always holds, and the least recently used paths are evicted first.
#[test]
fn g7_the_size_cap_is_never_exceeded_by_more_than_one_percent() {
    const CAP: u64 = 64 << 20;
    let node = &TestNode::with_config("[store]\nsize-cap = \"64 MiB\"\npack-size = \"4 MiB\"\n");
    let mut seed = Seed::for_test("g7");
    let mut highest = 0;
    let mut uploads = Vec::new();
    for number in 0..200 {
        let upload = Upload::random(&mut seed, &format!("filler-{number}"), 1 << 20);
        upload.publish(node.address(), "main", &node.token());
        match node.read(&upload.path()) {
            Served::Whole(_) => {}
            other => panic!("the newest, {number}, is there: {other:?}"),
        }
        highest = highest.max(node.disk_bytes());
        uploads.push(upload.path());
    }
    assert!(highest <= CAP + CAP / 100, "{highest} bytes on disk");
    let left = node.disk_bytes();
    assert!(
        left > CAP / 2,
        "evicts no more than it must: {left} bytes are left"
    );
    // Timestamps have one-second resolution, so the order is approximate.
    assert!(
        uploads[..100]
            .iter()
            .all(|path| node.read(path) == Served::Absent),
        "the oldest go"
    );
}

/// A path larger than the cap is refused without evicting anything. If its size was not announced,
/// its session is aborted and the space released.
#[test]
fn g7_a_path_larger_than_the_cap_leaves_the_cache_as_it_was() {
    const CAP: u64 = 40 << 20;
    let node = TestNode::with_config("[store]\nsize-cap = \"40 MiB\"\n");
    let (address, token) = (node.address(), &node.token());
    let mut seed = Seed::for_test("g7_larger");
    let small: Vec<Upload> = (0..8)
        .map(|number| Upload::random(&mut seed, &format!("small-{number}"), 1 << 20))
        .collect();
    for upload in &small {
        native::push(address, token, upload).expect("it fits");
    }
    let large = Upload::random(&mut seed, "large", 40_000_000);
    let refused = native::push(address, token, &large).expect_err("it cannot fit");
    assert!(refused.to_string().contains("space"), "{refused}");
    let put = large.put_nar(address, "main", token).expect("an answer");
    assert_eq!(put.status, 507, "{}", put.text());
    for upload in &small {
        let is_whole = node.read(&upload.path()) == Served::Whole(upload.nar.clone());
        assert!(is_whole, "{} is still there", upload.name);
    }
    let further = Upload::random(&mut seed, "further", 4 << 20);
    native::push(address, token, &further).expect("there is space at once");

    let refused = native::push_unannounced(address, token, &large).expect_err("it cannot fit");
    assert!(refused.to_string().contains("space"), "{refused}");
    assert!(
        node.disk_bytes() <= CAP + CAP / 100,
        "{}",
        node.disk_bytes()
    );
    let last = Upload::random(&mut seed, "last", 4 << 20);
    native::push(address, token, &last).expect("the session gives its space back");
    assert!(
        node.disk_bytes() <= CAP + CAP / 100,
        "{}",
        node.disk_bytes()
    );
}

/// `nix copy --to` sends one path at a time. A closure that fits is accepted; a larger one fails,
/// even on retry, and no served path lacks a reference.
#[test]
fn g7_nix_copy_of_a_closure_larger_than_the_cap_fails() {
    if !is_root("g7 nix copy") {
        return;
    }
    let node = &TestNode::with_config("[store]\nsize-cap = \"32 MiB\"\npack-size = \"1 MiB\"\n");
    let host = NixClient::host();
    let nix = NixClient::host().authorised(node);
    let url = format!("{}?compression=none", node.url("main"));
    let copy = |options: &[&str], path: &str| {
        nix.run("nix", &[&["copy", "--to", &url], options, &[path]].concat())
    };
    let none: &[&str] = &[];
    // Each path refers to the previous one.
    let chain = |name: &str, paths: usize| {
        let mut expression = "builtins.storeDir".to_owned();
        for number in 0..paths {
            expression = format!(
                "run \"g7-copy-{name}-{number}\" ''echo ${{{expression}}} > $out; \
                 head -c 4000000 /dev/urandom >> $out''"
            );
        }
        let root = host.build(&expression).remove(0);
        let closure = host.run("nix-store", &["--query", "--requisites", &root]);
        let closure: Vec<String> = closure.succeeds().lines().map(str::to_owned).collect();
        assert_eq!(closure.len(), paths);
        (root, closure)
    };
    let is_served = |path: &str| node.read(path) != Served::Absent;

    // Together, these closures exceed the cap.
    for turn in 0..4 {
        let (root, closure) = chain(&format!("fits-{turn}"), 4);
        copy(none, &root).succeeds();
        for path in &closure {
            assert!(matches!(node.read(path), Served::Whole(_)), "{path}");
        }
        // Timestamps have one-second resolution, and the next closure must be newer.
        let seconds = || UNIX_EPOCH.elapsed().expect("a clock").as_secs();
        let used = seconds();
        eventually("the next second", Duration::from_secs(10), || {
            (seconds() > used).then_some(())
        });
    }
    let evicted = node.metric("attic_node_gc_evicted_paths_total");
    assert!(evicted > Some(0.0), "{evicted:?}");

    let (root, closure) = chain("larger", 12);
    let again = ["--option", "narinfo-cache-positive-ttl", "0"];
    for options in [none, none, &again] {
        let refused = copy(options, &root);
        refused.fails().says("507").says("no space");
        assert!(!is_served(&root));
        for path in closure.iter().filter(|path| is_served(path)) {
            let target = format!("/main/{}.narinfo", hash_part(path));
            let narinfo = node.get(&target).expect("an answer").text();
            let references = narinfo_fields(&narinfo)["References"].clone();
            for reference in references.split_whitespace() {
                let reference = format!("/nix/store/{reference}");
                assert!(is_served(&reference), "{path} refers to {reference}");
            }
        }
    }
}
