//! The size cap holds, and evicts no more than it must.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use testnet::native;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::sys::{in_parallel, unix_time};
use testnet::upload::SyntheticUpload;

use crate::support::assert_serves;

/// The cap holds during concurrent uploads and collection of evicted paths.
#[test]
fn the_size_cap_holds_at_every_moment_under_concurrent_uploads() {
    const CAP: u64 = 64 << 20;
    let node = &TestNode::with_config("[store]\nsize-cap = \"64 MiB\"\npack-size = \"4 MiB\"\n");
    let address = node.address();
    let token = &node.token();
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
        let refusals = in_parallel(0..4, |worker| {
            let refusal = |number| {
                let mut seed = TestRng::new(worker as u64 * 1000 + number);
                let len = if number == 12 { 8 << 20 } else { 1 << 20 };
                let upload = SyntheticUpload::random(&mut seed, "filler", len);
                Some(native::push(address, token, &upload).err()?.to_string())
            };
            (0..25).filter_map(refusal).collect::<Vec<_>>()
        });
        done.store(true, Ordering::Relaxed);
        for refusals in refusals {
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

/// The cap always holds, and the least recently used paths are evicted first.
#[test]
fn the_size_cap_is_never_exceeded_by_more_than_one_percent() {
    const CAP: u64 = 64 << 20;
    let node = &TestNode::with_config("[store]\nsize-cap = \"64 MiB\"\npack-size = \"4 MiB\"\n");
    let mut seed = TestRng::for_test("capacity");
    let mut highest = 0;
    let mut uploads = Vec::new();
    for number in 0..200 {
        let upload = SyntheticUpload::random(&mut seed, &format!("filler-{number}"), 1 << 20);
        node.publish("main", &upload);
        node.read_complete(&upload.path());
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
    for path in &uploads[..100] {
        assert_eq!(
            node.read(path),
            NarReadResult::Absent,
            "the oldest are evicted"
        );
    }
}

/// A path larger than the cap is refused without evicting anything. If its size was not announced,
/// its session is aborted and the space released.
#[test]
fn a_path_larger_than_the_cap_leaves_the_cache_as_it_was() {
    const CAP: u64 = 40 << 20;
    let node = TestNode::with_config("[store]\nsize-cap = \"40 MiB\"\n");
    let address = node.address();
    let token = &node.token();
    let mut seed = TestRng::for_test("capacity_larger");
    let small = SyntheticUpload::many(&mut seed, "small", 8, 1 << 20);
    for upload in &small {
        native::push(address, token, upload).expect("it fits");
    }
    let large = SyntheticUpload::random(&mut seed, "large", 40_000_000);
    let refused = native::push(address, token, &large).expect_err("it cannot fit");
    assert!(refused.to_string().contains("space"), "{refused}");
    let put = node.send_as_admin(large.put_nar("main"));
    assert_eq!(put.status, 507, "{}", put.text());
    for upload in &small {
        assert_serves(&node, upload);
    }
    let further = SyntheticUpload::random(&mut seed, "further", 4 << 20);
    native::push(address, token, &further).expect("there is space at once");

    let refused = native::push_unannounced(address, token, &large).expect_err("it cannot fit");
    assert!(refused.to_string().contains("space"), "{refused}");
    let bytes = node.disk_bytes();
    assert!(bytes <= CAP + CAP / 100, "{bytes}");
    let last = SyntheticUpload::random(&mut seed, "last", 4 << 20);
    native::push(address, token, &last).expect("the session gives its space back");
    let bytes = node.disk_bytes();
    assert!(bytes <= CAP + CAP / 100, "{bytes}");
}

/// `nix copy --to` sends one path at a time. A closure that fits is accepted; a larger one fails,
/// even on retry, and no served path lacks a reference.
#[test]
fn nix_copy_of_a_closure_larger_than_the_cap_fails() {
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
                "run \"capacity-copy-{name}-{number}\" ''echo ${{{expression}}} > $out; \
                 head -c 4000000 /dev/urandom >> $out''"
            );
        }
        let root = host.build(&expression).remove(0);
        let closure = host.query("--requisites", &[&root]);
        assert_eq!(closure.len(), paths);
        (root, closure)
    };
    let is_served = |path: &str| node.read(path) != NarReadResult::Absent;

    // Together, these closures exceed the cap.
    for turn in 0..4 {
        let (root, closure) = chain(&format!("fits-{turn}"), 4);
        copy(none, &root).succeeds();
        for path in &closure {
            node.read_complete(path);
        }
        // Timestamps have one-second resolution, and the next closure must be newer.
        let used = unix_time().as_secs();
        until("the next second", || unix_time().as_secs() > used);
    }
    let evicted = node.metric("attic_node_gc_evicted_paths_total");
    assert!(evicted > Some(0.0), "{evicted:?}");

    let (root, closure) = chain("larger", 12);
    let again = ["--option", "narinfo-cache-positive-ttl", "0"];
    for options in [none, none, &again] {
        let refused = copy(options, &root);
        refused.fails().prints("507").prints("no space");
        assert!(!is_served(&root));
        for path in closure.iter().filter(|path| is_served(path)) {
            for reference in node.narinfo("main", path).fields()["References"].split_whitespace() {
                let reference = format!("/nix/store/{reference}");
                assert!(is_served(&reference), "{path} refers to {reference}");
            }
        }
    }
}
