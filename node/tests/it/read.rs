//! The read API: narinfos, NARs, listings, logs.

use std::fs;
use std::time::Duration;

use attic_node_core::api::CacheView;
use futures::future::join_all;
use hyper::Method;
use tokio::time::timeout;

use crate::harness::{SamplePath, TestNode, noise, store_path};

#[tokio::test]
async fn cache_info_has_the_required_fields() {
    let node = TestNode::start().await;
    let reply = node.get("/main/nix-cache-info").await.expect(200);
    assert_eq!(
        reply.text(),
        "StoreDir: /nix/store\nWantMassQuery: 1\nPriority: 30\n"
    );
    assert_eq!(reply.header("content-type"), "text/x-nix-cache-info");
    let head = node.head("/main/nix-cache-info").await;
    assert_eq!(head.header("content-length"), reply.body.len().to_string());
    node.get("/main/nix-cache-info?x=1").await.expect(200);
}

#[tokio::test]
async fn narinfo_is_complete_and_signed() {
    let other = SamplePath::file("other", b"x");
    let sample = SamplePath::file("sample", b"contents").referring_to(&[&other]);
    let node = TestNode::with_path(&sample).await;
    let narinfo = node.narinfo("main", &sample).await;
    assert_eq!(narinfo.info.path, sample.path);
    assert_eq!(narinfo.info.nar_hash, sample.nar_hash());
    assert_eq!(narinfo.info.nar_size, sample.nar.len() as u64);
    assert_eq!(narinfo.info.references, sample.references);
    assert_eq!(narinfo.compression.as_str(), "zstd");
    assert_eq!(narinfo.info.signatures.len(), 1);
    let file = node.assert_serves(&sample).await;
    assert_eq!(Some(file.len() as u64), narinfo.file_size);
    assert_eq!(Some(attic_store::FileHash::of(&file)), narinfo.file_hash);
    let caches: Vec<CacheView> = node.api(Method::GET, "caches").ok().await;
    let key: attic_store::PublicKey = caches[0].public_key.parse().unwrap();
    let fingerprint = narinfo.info.fingerprint(&attic_store::StoreDir::default());
    assert!(key.verify(fingerprint.as_ref(), &narinfo.info.signatures[0]));
}

/// Each pushed field is returned once, in a form the strictest parser accepts.
#[tokio::test]
async fn every_field_comes_back_as_it_was_pushed() {
    let other = SamplePath::file("other", b"x");
    let third = SamplePath::file("third", b"y");
    let mut sample = SamplePath::file("sample", b"contents").referring_to(&[&other, &third]);
    sample.references.insert(sample.path.clone());
    sample.deriver = Some(store_path("sample.drv"));
    let node = TestNode::with_path(&sample).await;
    let narinfo = node.narinfo("main", &sample).await;
    let mut info = narinfo.info.clone();
    info.signatures.clear();
    assert_eq!(info, sample.info());
    let reply = node.get(&sample.narinfo_target()).await;
    assert_eq!(reply.header("content-type"), "text/x-nix-narinfo");
    let text = reply.text();
    assert!(!text.contains('\r') && text.ends_with('\n'));
    let lines: Vec<_> = text
        .lines()
        .map(|line| line.split_once(": ").unwrap())
        .collect();
    let keys: Vec<&str> = lines.iter().map(|(key, _)| *key).collect();
    let all = "StorePath URL Compression FileHash FileSize NarHash NarSize References Deriver Sig";
    assert_eq!(keys.join(" "), all, "each once, none empty");
    let value = |key| lines.iter().find(|(name, _)| *name == key).unwrap().1;
    for key in ["FileHash", "NarHash"] {
        let digits = value(key).strip_prefix("sha256:").unwrap();
        assert_eq!(digits.len(), 52, "{key}");
    }
    for key in ["FileSize", "NarSize"] {
        assert!(value(key).parse::<u64>().unwrap() > 0, "{key}");
    }
    assert_eq!(value("Deriver"), sample.deriver.unwrap().to_string());
    let mut references: Vec<String> = sample.references.iter().map(|r| r.to_string()).collect();
    references.sort();
    assert_eq!(value("References"), references.join(" "));
    assert!(value("Sig").starts_with("main"), "{text}");
}

#[tokio::test]
async fn nar_url_is_keyed_by_content() {
    let sample = SamplePath::file("sample", b"contents");
    let twin = sample.with_same_nar();
    let node = TestNode::with_path(&sample).await;
    node.publish("main", &twin).await;
    let url = format!("nar/{}.nar.zst", sample.nar_hash().nix32());
    assert_eq!(node.narinfo("main", &sample).await.url, url);
    assert_eq!(node.narinfo("main", &twin).await.url, url);
}

/// Length, tag and ranges over the concatenated frames, and over the plain NAR.
#[tokio::test]
async fn ranges_have_exact_bodies_and_headers() {
    let sample = SamplePath::noise("sample", 5_000_000);
    let node = TestNode::with_path(&sample).await;
    assert_eq!(node.get(&sample.nar_target("")).await.body, sample.nar);
    for suffix in [".zst", ""] {
        check_ranges(&node, &sample.nar_target(suffix)).await;
    }
}

async fn check_ranges(node: &TestNode, target: &str) {
    let full = node.get(target).await;
    let size = full.body.len();
    assert_eq!(full.header("content-length"), size.to_string());
    assert_eq!(full.header("accept-ranges"), "bytes");
    assert_eq!(full.header("content-encoding"), "");
    let etag = full.header("etag").to_owned();
    assert!(etag.starts_with('"') && etag.ends_with('"'), "{etag}");
    let rows = [
        ("bytes=0-".to_owned(), 0..size),
        ("bytes=0-0".to_owned(), 0..1),
        ("bytes=1048575-1048577".to_owned(), 1_048_575..1_048_578),
        (format!("bytes={}-", size - 1), size - 1..size),
        ("bytes=-1".to_owned(), size - 1..size),
        ("bytes=2500000-".to_owned(), 2_500_000..size),
        (format!("bytes=7-{}", size * 2), 7..size),
        (format!("bytes=-{}", size * 2), 0..size),
    ];
    for (header, range) in rows {
        let part = node.request(Method::GET, target).header("range", &header);
        let part = part.header("if-range", &etag).send().await;
        assert_eq!(part.status, 206, "{header}");
        assert_eq!(part.body, full.body[range.clone()], "{header}");
        assert_eq!(
            part.header("accept-ranges"),
            "bytes",
            "Nix forgets it otherwise"
        );
        assert_eq!(part.header("etag"), etag);
        let expected = format!("bytes {}-{}/{size}", range.start, range.end - 1);
        assert_eq!(part.header("content-range"), expected);
    }
}

/// Invalid or multiple ranges return the whole body. A range past the end returns 416.
#[tokio::test]
async fn odd_ranges_are_harmless() {
    let sample = SamplePath::noise("sample", 10_000);
    let node = TestNode::with_path(&sample).await;
    let target = sample.nar_target(".zst");
    let full = node.get(&target).await.body;
    let size = full.len();
    let thousand = format!("bytes={}", vec!["0-9999"; 1000].join(","));
    for header in [
        "bytes=5-4",
        "bytes=a-b",
        "lines=1-2",
        "bytes=0-1,3-4",
        thousand.as_str(),
    ] {
        let reply = node.get_with(&target, "range", header).await;
        assert_eq!(reply.status, 200, "{header}");
        assert_eq!(reply.body, full, "{header}");
    }
    let stale = node.request(Method::GET, &target);
    let stale = stale
        .header("range", "bytes=5-")
        .header("if-range", "\"other\"");
    stale.send().await.expect(200);
    let header = format!("bytes={size}-");
    let beyond = node.get_with(&target, "range", &header).await.expect(416);
    assert_eq!(beyond.header("content-range"), format!("bytes */{size}"));
    assert_eq!(beyond.header("accept-ranges"), "bytes");
}

/// The same bytes after a restart, so that a download resumes.
#[tokio::test]
async fn bytes_and_tag_survive_a_restart() {
    let sample = SamplePath::noise("sample", 3_000_000);
    let mut node = TestNode::with_path(&sample).await;
    let target = sample.nar_target(".zst");
    let before = node.get(&target).await;
    node.restart().await;
    let after = node.get_with(&target, "range", "bytes=1000000-").await;
    assert_eq!(after.body, before.body[1_000_000..]);
    assert_eq!(after.header("etag"), before.header("etag"));
}

/// NARs are immutable for a year, everything else is revalidated, and misses are not kept.
#[tokio::test]
async fn cache_headers_and_revalidation() {
    let sample = SamplePath::file("sample", b"contents");
    let node = TestNode::with_path(&sample).await;
    let narinfo = sample.narinfo_target();
    let nar = sample.nar_target(".zst");
    let rows = [
        (narinfo, "public, no-cache"),
        (nar, "public, max-age=31536000, immutable"),
        (format!("/main/{}.ls", sample.hash()), "public, no-cache"),
        ("/main/nix-cache-info".to_owned(), "public, no-cache"),
    ];
    for (target, freshness) in rows {
        // Twice: the second narinfo comes from memory.
        for _ in 0..2 {
            let reply = node.get(&target).await;
            assert_eq!(reply.header("cache-control"), freshness, "{target}");
            let etag = reply.header("etag").to_owned();
            let known = node.get_with(&target, "if-none-match", &etag).await;
            assert_eq!(known.status, 304, "{target}");
            assert_eq!(known.body.len(), 0, "{target}");
            assert_eq!(known.header("etag"), etag);
            let other = node.get_with(&target, "if-none-match", "\"x\"").await;
            assert_eq!(other.status, 200, "{target}");
            assert_eq!(known.header("cache-control"), freshness, "{target}");
        }
    }
    let absent = store_path("absent");
    for target in [
        format!("/main/{}.narinfo", absent.hash()),
        format!("/main/nar/{}.nar.zst", "0".repeat(52)),
        "/absent/nix-cache-info".to_owned(),
    ] {
        let reply = node.get(&target).await;
        let freshness = reply.header("cache-control");
        assert_eq!((reply.status.as_u16(), freshness), (404, "no-store"));
    }
}

#[tokio::test]
async fn head_is_get_without_the_body() {
    let sample = SamplePath::noise("sample", 2_000_000);
    let node = TestNode::with_path(&sample).await;
    let hash = sample.hash();
    for target in [
        "/main/nix-cache-info".to_owned(),
        format!("/main/{hash}.narinfo"),
        format!("/main/{hash}.ls"),
        sample.nar_target(".zst"),
        sample.nar_target(""),
        format!("/main/{}.narinfo", store_path("absent").hash()),
        format!("/main/nar/{}.nar.zst", "0".repeat(52)),
        "/absent/nix-cache-info".to_owned(),
        "/healthz".to_owned(),
        "/readyz".to_owned(),
    ] {
        let get = node.get(&target).await;
        let head = node.head(&target).await;
        assert_eq!(get.status, head.status, "{target}");
        assert_eq!(
            head.header("content-length"),
            get.body.len().to_string(),
            "{target}"
        );
        assert_eq!(get.header("content-encoding"), "", "{target}");
        assert_eq!(get.header("access-control-allow-origin"), "", "{target}");
        for name in [
            "content-length",
            "content-type",
            "etag",
            "accept-ranges",
            "cache-control",
            "x-attic-cache-visibility",
        ] {
            assert_eq!(head.header(name), get.header(name), "{target} {name}");
        }
    }
}

/// A listing with the offsets of the plain NAR.
#[tokio::test]
async fn listings_are_derived_from_the_nar() {
    let sample = SamplePath::file("sample", b"0123456789");
    let node = TestNode::with_path(&sample).await;
    let reply = node.get(&format!("/main/{}.ls", sample.hash())).await;
    assert_eq!(reply.header("content-type"), "application/json");
    let listing: serde_json::Value = reply.json();
    assert_eq!(listing["version"], 1);
    assert_eq!(listing["root"]["type"], "regular");
    assert_eq!(listing["root"]["size"], 10);
    let offset = listing["root"]["narOffset"].as_u64().unwrap() as usize;
    assert_eq!(&sample.nar[offset..offset + 10], b"0123456789");
}

/// Logs, build traces and debug information come back as they were sent.
#[tokio::test]
async fn small_objects_round_trip() {
    let node = TestNode::start().await;
    let drv = store_path("a?b=c.drv").to_string();
    let id = "0f".repeat(20);
    let realised = format!("sha256:{}!out", "0a".repeat(32));
    let out = store_path("a");
    let trace = format!("{{\"outPath\":\"{out}\",\"signatures\":[]}}");
    let realisation = format!("{{\"id\":\"{realised}\",\"outPath\":\"{out}\"}}");
    let debug_info = format!(
        "{{\"archive\":\"../nar/{}.nar.xz\",\"member\":\"lib/debug/x\"}}",
        "1".repeat(52)
    );
    let text = "text/plain; charset=utf-8";
    let json = "application/json";
    let trace_name = format!("build-trace-v2/{}/out.doi", store_path("a.drv"));
    let realisation_name = format!("realisations/{realised}.doi");
    let rows = [
        (format!("log/{drv}"), text, b"line\nline \xff\n".as_slice()),
        (trace_name, json, trace.as_bytes()),
        (realisation_name, json, realisation.as_bytes()),
        (format!("debuginfo/{id}"), json, debug_info.as_bytes()),
    ];
    for (name, content_type, bytes) in rows {
        let target = format!("/main/{name}");
        assert_eq!(node.get(&target).await.status, 404, "{target}");
        if content_type == "application/json" {
            let reply = node.put(&target, b"{}".as_slice()).await;
            assert_eq!(reply.status, 400, "{target}");
            assert_eq!(reply.text().lines().count(), 1, "{}", reply.text());
        }
        let reply = node.put(&target, bytes.to_vec()).await;
        assert_eq!(reply.status, 201, "{target}: {}", reply.text());
        let reply = node.get(&target).await;
        assert_eq!(&reply.body[..], bytes);
        assert_eq!(reply.header("content-type"), content_type);
    }
    let reply = node.get(&format!("/main/debuginfo/{id}.debug")).await;
    assert_eq!(reply.status, 200);
    let escaped = format!("/main/log/{}", drv.replace('?', "%3F"));
    node.get(&escaped).await.expect(200);
}

#[tokio::test]
async fn a_log_is_served_whole_and_with_its_length_however_many_chunks_it_has() {
    let node = TestNode::start().await;
    let target = format!("/main/log/{}", store_path("a.drv"));
    for len in [100, 3 << 20] {
        let log = noise("log", len);
        node.put(&target, log.clone()).await.expect(201);
        assert!(node.get(&target).await.expect(200).body == log, "{len}");
        let head = node.head(&target).await.expect(200);
        assert_eq!(head.header("content-length"), len.to_string());
    }
}

/// Damage is answered 404, before the first byte, and a new upload heals it.
#[tokio::test]
async fn damaged_bytes_are_never_served_and_a_new_push_heals() {
    let sample = SamplePath::noise("sample", 600_000);
    let mut node = TestNode::with_path(&sample).await;
    node.damage_pack().await;
    for suffix in [".zst", ""] {
        let nar = format!("/main/nar/{}.nar{suffix}", sample.nar_hash().nix32());
        node.get(&nar).await.expect(404);
    }
    assert!(!node.has(&sample).await);
    assert!(node.metric("store_read_errors_total").await > 0.0);
    node.publish("main", &sample).await;
    node.assert_serves(&sample).await;
}

/// Any pack deleted or truncated at runtime is detected before the status line, and a new
/// upload restores its data.
#[tokio::test]
async fn a_pack_lost_under_a_running_node_is_a_404_before_the_first_byte() {
    let sample = SamplePath::noise("sample", 6_000_000);
    let node = TestNode::with(&[("store.pack-size", "1 MiB")]).await;
    for step in 0..6 {
        node.publish("main", &sample).await;
        node.assert_serves(&sample).await;
        let large = node.packs_over(500_000);
        let pack = &large[step % large.len()];
        match step % 2 {
            0 => fs::remove_file(pack).unwrap(),
            _ => {
                let file = fs::File::options().write(true).open(pack).unwrap();
                file.set_len(200_000).unwrap();
            }
        }
        for target in [sample.nar_target(".zst"), sample.nar_target("")] {
            for method in [Method::GET, Method::HEAD] {
                let reply = node.request(method, &target).send().await;
                assert_eq!(reply.status, 404, "step {step}: {target}");
            }
        }
        assert!(!node.has(&sample).await, "step {step}");
    }
}

/// Every miss is a plain 404, whatever was asked.
#[tokio::test]
async fn misses_are_404() {
    let sample = SamplePath::file("sample", b"contents");
    let node = TestNode::with_path(&sample).await;
    let hash = sample.hash().to_string();
    let with_query = format!("/main/{hash}.narinfo?x=y");
    node.get(&with_query).await.expect(200);
    let absent = store_path("absent");
    for target in [
        format!("/main/{}.narinfo", absent.hash()),
        format!("/main/{}.ls", absent.hash()),
        format!("/main/nar/{}.nar.zst", "0".repeat(52)),
        format!("/main/nar/{}.nar", "0".repeat(52)),
        format!("/main/nar/{}.nar.xz", "0".repeat(52)),
        format!("/main/log/{}", store_path("x.drv")),
        format!("/main/log/{}", store_path("x?y.drv")),
        format!("/main/realisations/sha256:{}!out.doi", "0".repeat(64)),
        format!("/main/build-trace-v2/{absent}.drv/out.doi"),
        format!("/main/debuginfo/{}.debug", "0".repeat(40)),
        format!("/main/{}.narinfo", hash.to_uppercase()),
        format!("/main/{}.narinfo", &hash[1..]),
        format!("/main/{hash}0.narinfo"),
        format!("/main/{hash}.narinfo/"),
        format!("/main//{hash}.narinfo"),
        format!("/main/{hash}"),
        format!("/main/{hash}%00.narinfo"),
        format!("/other/{hash}.narinfo"),
        "/main".to_owned(),
        "/main/".to_owned(),
        "/main/nar/".to_owned(),
        "/main/nar/x".to_owned(),
        "/main/x".to_owned(),
        "/x".to_owned(),
        "//".to_owned(),
    ] {
        let reply = timeout(Duration::from_secs(5), node.get(&target));
        let reply = reply.await.expect(&target);
        assert_eq!(reply.status, 404, "{target}");
        assert_eq!(reply.text().as_str(), "not found\n", "{target}");
    }
    assert!(node.metric("narinfo_misses_total").await >= 1.0);
}

/// Concurrent clients get the same bytes, even if some disconnect.
#[tokio::test]
async fn many_clients_at_once() {
    let sample = SamplePath::noise("sample", 4_000_000);
    let node = TestNode::with_path(&sample).await;
    let target = sample.nar_target(".zst");
    let full = node.get(&target).await.body;
    for _ in 0..8 {
        drop(node.begin_get(&target, 0).await);
    }
    let calls = (0..16).map(|_| node.get(&target));
    for reply in join_all(calls).await {
        assert!(reply.complete);
        assert_eq!(reply.body, full);
    }
}
