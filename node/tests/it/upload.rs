//! Valid and invalid uploads in the style of `nix copy --to http://…`.

use attic_node_core::api::{CacheView, PathPage, PinView};
use attic_node_core::testing::TestResponse;
use attic_store::SecretKey;
use attic_store::narinfo::Compression;
use bytes::Bytes;
use futures::future::join_all;
use hyper::Method;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::harness::{SamplePath, TestNode, read_until_closed, signed, store_path, upload_url};
use crate::upstream::server::compress;

async fn put_encoded(
    node: &TestNode,
    target: &str,
    coding: &str,
    body: impl Into<Bytes>,
) -> TestResponse {
    let put = node.request(Method::PUT, target).admin().body(body);
    put.header("content-encoding", coding).send().await
}

/// Uploads the narinfo of a plain NAR, with a signature.
async fn put_signed(node: &TestNode, sample: &SamplePath, key: &SecretKey) -> TestResponse {
    let narinfo = sample.narinfo_for(&sample.nar, "", Compression::None);
    node.put_printed(&signed(narinfo, key)).await
}

pub(crate) fn suffix(compression: Compression) -> &'static str {
    match compression {
        Compression::None | Compression::Gzip => "",
        Compression::Zstd => ".zst",
        Compression::Xz => ".xz",
        Compression::Bzip2 => ".bz2",
        Compression::Br => ".br",
    }
}

/// HEAD, PUT of the NAR, HEAD again, PUT of the narinfo, in every compression Nix may use.
#[tokio::test]
async fn every_compression_is_taken_and_served_as_zstd() {
    let node = TestNode::start().await;
    for compression in Compression::ALL {
        let sample = SamplePath::file(compression.as_str(), &b"some text, again. ".repeat(20_000));
        let file = compress(&sample.nar, compression);
        let target = format!("/main/{}", upload_url(&file, suffix(compression)));
        assert_eq!(node.head(&target).await.status, 404, "{compression}");
        let put = node.put(&target, file.clone()).await;
        assert_eq!(put.status, 201, "{compression}: {}", put.text());
        let head = node.head(&target).await;
        assert_eq!(head.status, 200, "{compression}");
        assert!(!head.header("content-length").is_empty());
        assert!(!node.has(&sample).await, "not yet visible");
        let narinfo = sample.narinfo_for(&file, suffix(compression), compression);
        let put = node.put_printed(&narinfo).await;
        assert_eq!(put.status, 201, "{compression}: {}", put.text());
        // The path is readable immediately.
        node.assert_serves(&sample).await;
    }
}

/// Uploading again changes nothing and is no error.
#[tokio::test]
async fn a_second_upload_is_idempotent() {
    let sample = SamplePath::noise("sample", 500_000);
    let node = TestNode::with_path(&sample).await;
    let before = node.get(&sample.narinfo_target()).await;
    node.publish("main", &sample).await;
    let after = node.get(&sample.narinfo_target()).await;
    assert_eq!(before.body, after.body);
    // Re-upload the served narinfo, as `nix store sign` does.
    let put = node.put(&sample.narinfo_target(), before.body).await;
    put.expect(201);
}

/// An existing path keeps its contents; only signatures are added.
#[tokio::test]
async fn a_narinfo_adds_signatures_and_changes_nothing_else() {
    let sample = SamplePath::file("sample", b"one");
    let node = TestNode::with_path(&sample).await;
    for (name, seed) in [("one-1", 1), ("two-1", 2), ("one-1", 1)] {
        let key = SecretKey::generate(name, [seed; 32]).unwrap();
        put_signed(&node, &sample, &key).await.expect(201);
    }
    let before = node.get(&sample.narinfo_target()).await.text();
    for (start, count) in [("Sig: ", 3), ("Sig: one-1:", 1), ("Sig: two-1:", 1)] {
        assert_eq!(before.matches(start).count(), count, "{before}");
    }

    let other = SamplePath::file("sample", b"two");
    node.put_nar(&other).await.expect(201);
    node.put_narinfo(&other).await.expect(409);
    assert_eq!(node.get(&sample.narinfo_target()).await.text(), before);
    node.assert_serves(&sample).await;
}

/// An inconsistent narinfo is refused and not published.
#[tokio::test]
async fn a_narinfo_that_lies_is_refused() {
    let node = TestNode::start().await;
    let sample = SamplePath::file("sample", b"contents");
    let target = sample.narinfo_target();
    let right = sample.narinfo();
    let reply = node.put(&target, right.clone()).await;
    assert_eq!(reply.status, 400, "NAR absent");
    assert!(!node.has(&sample).await);
    node.put_nar(&sample).await.expect(201);
    let other = SamplePath::file("other", b"other");
    node.put_nar(&other).await.expect(201);
    let nar_hash = sample.nar_hash();
    let wrong_hash = other.nar_hash();
    let path = sample.path.to_string();
    let other_path = other.path.to_string();
    let size = format!("NarSize: {}\n", sample.nar.len());
    let wrong = |key| right.replace(&format!("{key}{nar_hash}"), &format!("{key}{wrong_hash}"));
    let without = |field: &str| -> String {
        let others = right.split_inclusive('\n');
        others.filter(|line| !line.starts_with(field)).collect()
    };
    let with = |field: &str, value: &str| format!("{}{field}: {value}\n", without(field));
    let rows = [
        without("StorePath"),
        without("URL"),
        without("NarHash"),
        with("StorePath", &format!("/nix/store/../{path}")),
        with("StorePath", &format!("/nix/store/{path}/x")),
        with("NarHash", &nar_hash.to_string()[..58]),
        with("NarHash", "md5:00000000000000000000000000"),
        with("NarSize", "18446744073709551616"),
        with("NarSize", "-1"),
        with("FileHash", "sha256:xyz"),
        with("FileSize", "many"),
        with("URL", &format!("nar/{}.nar", "0".repeat(52))),
        with("URL", &other.url()),
        with("URL", "nar/../../etc/passwd"),
        with("URL", "file:///etc/passwd"),
        with("References", "not a reference"),
        with("Deriver", "../x.drv"),
        with("Sig", &format!("key:{}", "#".repeat(88))),
        with("CA", "fixed:r:md9:00000000000000000000000000000000"),
        with("CA", &format!("text:{nar_hash}\nCA: text:{nar_hash}")),
        wrong("NarHash: "),
        wrong("FileHash: "),
        right.replace(&size, "NarSize: 1\n"),
        right.replace(&size, "NarSize: 0\n"),
        right.replace(&size, ""),
        right.replace("FileSize: 1", "FileSize: 2"),
        right.replace("Compression: none", "Compression: xz"),
        right.replace("Compression: none", "Compression: rar"),
        right.replace("/nix/store", "/gnu/store"),
        right.replace(&path, &other_path),
        right.replace("-sample", "-."),
        right.replace("-sample", ""),
        right.replace("sample", &"n".repeat(212)),
        right.replace("URL: nar/", "URL: ../nar/"),
        right.replace("URL: nar/", "URL: http://elsewhere/nar/"),
        right.replace("References: ", "References: /nix/store/x"),
        right.replace('\n', "\r\n"),
        right.trim_end().to_owned(),
        format!("{right}Sig: garbage\n"),
        format!("{right}CA: nonsense\n"),
        format!("{right}CA: fixed:r:{nar_hash}\n"),
        String::new(),
        "\u{0}\u{1}".to_owned(),
    ];
    for text in rows {
        assert_ne!(text, right);
        let put = node.put(&target, text.clone()).await;
        assert_eq!(put.status, 400, "{text:?}: {}", put.text());
        let is_short_line = put.text().len() < 1024 && put.text().ends_with('\n');
        assert!(is_short_line, "{text:?}");
        assert!(!node.has(&sample).await, "{text:?}");
    }
    node.put(&target, vec![0xff; 1000]).await.expect(400);
    node.put(&target, vec![b'x'; 2 << 20]).await.expect(413);
    node.put(&target, right).await.expect(201);
    node.assert_serves(&sample).await;
}

/// A signature in the name of a known key must be good; unknown ones are kept.
#[tokio::test]
async fn forged_signatures_are_not_laundered() {
    let node = TestNode::start().await;
    let sample = SamplePath::file("sample", b"contents");
    node.put_nar(&sample).await.expect(201);
    let view: CacheView = node.api(Method::GET, "caches/main").ok().await;
    let own_name = view.public_key.split_once(':').unwrap().0;
    let forge =
        async |name| put_signed(&node, &sample, &SecretKey::generate(name, [1; 32]).unwrap()).await;
    for name in [own_name, "cache.nixos.org-1"] {
        let put = forge(name).await.expect(400);
        assert_eq!(put.text(), format!("signature of {name} is not valid\n"));
    }
    forge("somebody-1").await.expect(201);
    assert_eq!(node.narinfo("main", &sample).await.info.signatures.len(), 2);
}

/// A cache may demand a signature.
#[tokio::test]
async fn required_signatures() {
    let node = TestNode::start().await;
    let key = SecretKey::generate("trusted-1", [1; 32]).unwrap();
    let patch = json!({ "require_signed_by": [key.public().to_string()] });
    node.configure(&patch).await;
    let sample = SamplePath::file("sample", b"contents");
    node.put_nar(&sample).await.expect(201);
    node.put_narinfo(&sample).await.expect(400);
    put_signed(&node, &sample, &key).await.expect(201);
}

#[tokio::test]
async fn bad_nars_are_refused_and_leave_no_name() {
    let node = TestNode::start().await;
    let sample = SamplePath::noise("sample", 300_000);
    let good = compress(&sample.nar, Compression::Xz);
    let mut flipped = good.clone();
    flipped[150_000] ^= 1;
    let trailing = [sample.nar.clone(), vec![0; 8]].concat();
    let rows = [
        ("truncated xz", good[..good.len() / 2].to_vec(), ".xz"),
        ("flipped xz", flipped, ".xz"),
        ("garbage after xz", [&good[..], b"garbage"].concat(), ".xz"),
        ("truncated NAR", sample.nar[..1000].to_vec(), ""),
        ("trailing NAR", trailing, ""),
        ("not a NAR", b"hello".to_vec(), ""),
        ("empty", Vec::new(), ""),
        ("wrong suffix", sample.nar.clone(), ".zst"),
    ];
    for (what, file, suffix) in rows {
        let target = format!("/main/{}", upload_url(&file, suffix));
        let put = node.put(&target, file).await;
        assert_eq!(put.status, 400, "{what}: {}", put.text());
        assert_eq!(node.head(&target).await.status, 404, "{what}");
    }
    let target = format!("/main/{}", upload_url(b"other", ""));
    let reply = node.put(&target, sample.nar.clone()).await;
    assert_eq!(reply.status, 400, "wrong file name");
    for mark in [&b"LZIP\x01..."[..], b"\x04\x22\x4d\x18...."] {
        let target = format!("/main/{}", upload_url(mark, ""));
        node.put(&target, mark).await.expect(415);
    }
}

/// A small body that grows without end is cut at the limit.
#[tokio::test]
async fn a_decompression_bomb_returns_413() {
    let node = TestNode::with(&[("store.nar-size-max", "1 MiB")]).await;
    let sample = SamplePath::file("bomb", &vec![0; 50 << 20]);
    let file = compress(&sample.nar, Compression::Zstd);
    assert!(file.len() < 20_000);
    let target = format!("/main/{}", upload_url(&file, ".zst"));
    node.put(&target, file).await.expect(413);
    node.head(&target).await.expect(404);
}

#[tokio::test]
async fn content_encodings_of_small_objects_are_undone() {
    let node = TestNode::start().await;
    let target = format!("/main/log/{}", store_path("a.drv"));
    let text = b"some log, some log\n".repeat(100);
    let codings = [
        ("gzip", Compression::Gzip),
        ("br", Compression::Br),
        ("zstd", Compression::Zstd),
        ("xz", Compression::Xz),
        ("bzip2", Compression::Bzip2),
        ("identity", Compression::None),
        ("none", Compression::None),
    ];
    for (coding, compression) in codings {
        let put = put_encoded(&node, &target, coding, compress(&text, compression)).await;
        assert_eq!(put.status, 201, "{coding}");
        assert_eq!(node.get(&target).await.body, text, "{coding}");
    }
    for (coding, status) in [("compress", 415), ("gzip", 400)] {
        let put = put_encoded(&node, &target, coding, "not encoded").await;
        assert_eq!(put.status, status, "{coding}");
    }
}

/// Nix sends this header for uncompressed uploads.
#[tokio::test]
async fn a_nar_may_declare_that_it_has_no_content_encoding() {
    let node = TestNode::start().await;
    let sample = SamplePath::file("sample", b"contents");
    let target = sample.nar_target("");
    for (coding, status) in [("gzip", 415), ("none", 201), ("identity", 201)] {
        let put = put_encoded(&node, &target, coding, sample.nar.clone()).await;
        assert_eq!(put.status, status, "{coding}: {}", put.text());
    }
}

/// A narinfo that is a compression bomb is cut at its limit too.
#[tokio::test]
async fn a_small_object_may_not_grow_beyond_its_limit() {
    let node = TestNode::start().await;
    let target = format!("/main/{}", SamplePath::file("x", b"").narinfo_name());
    let bomb = compress(&vec![b'x'; 100 << 20], Compression::Gzip);
    put_encoded(&node, &target, "gzip", bomb).await.expect(413);
}

#[tokio::test]
async fn uploaded_listings_are_validated_but_not_used() {
    let sample = SamplePath::file("sample", b"0123456789");
    let node = TestNode::with_path(&sample).await;
    let target = format!("/main/{}.ls", sample.hash());
    let before = node.get(&target).await.body;
    let reply = node.put(&target, "{\"version\":1,\"root\":{}}").await;
    assert_eq!(reply.status, 201);
    assert_eq!(node.get(&target).await.body, before);
    node.put(&target, "not json").await.expect(400);
}

#[tokio::test]
async fn cache_info_and_foreign_names_are_not_writable() {
    let node = TestNode::start().await;
    let before = node.get("/main/nix-cache-info").await.body;
    let reply = node.put("/main/nix-cache-info", "StoreDir: /x\n").await;
    assert_eq!(reply.status, 405);
    assert_eq!(node.get("/main/nix-cache-info").await.body, before);
    for target in ["/main/x", "/main/../x", "/main/index.html", "/x"] {
        assert_eq!(node.put(target, "x").await.status, 404, "{target}");
    }
    node.put("/absent/nix-cache-info", "x").await.expect(404);
}

/// A PUT to a malformed name gets an explanation. A GET gets 404.
#[tokio::test]
async fn malformed_object_names_are_explained() {
    let node = TestNode::start().await;
    let digits = "1".repeat(52);
    let rows = [
        (
            format!("/main/nar/{digits}.nar.lz4"),
            415,
            "compression lz4 is not supported; zstd, xz, bzip2, br, gzip and none are\n",
        ),
        (
            format!("/main/nar/{}e.nar.xz", &digits[1..]),
            400,
            "a NAR's file is named by 52 digits of Nix's base 32 and .nar, .nar.zst, .nar.xz, \
             .nar.bz2 or .nar.br\n",
        ),
        (
            format!("/main/{}.narinfo", "e".repeat(32)),
            400,
            "the file is not named by 32 digits of Nix's base 32\n",
        ),
    ];
    for (target, status, message) in rows {
        let put = node.put(&target, "x").await;
        assert_eq!((put.status.as_u16(), &*put.text()), (status, message));
        assert_eq!(node.get(&target).await.status, 404, "{target}");
    }
}

/// An upload whose client goes away or stalls is invisible.
#[tokio::test]
async fn an_interrupted_upload_is_invisible() {
    let node = TestNode::with(&[("http.body-idle-timeout", "1s")]).await;
    let sample = SamplePath::noise("sample", 3_000_000);
    let target = sample.nar_target("");
    let bearer = node.bearer();
    let head = format!("PUT {target} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {bearer}");
    let part = &sample.nar[..2_000_000];
    for framing in [
        format!("Content-Length: {}\r\n", sample.nar.len()),
        format!("Transfer-Encoding: chunked\r\n\r\n{:x}", part.len()),
    ] {
        for goes_away in [true, false] {
            let mut stream = node.connect(&format!("{head}\r\n{framing}\r\n")).await;
            stream.write_all(part).await.unwrap();
            if goes_away {
                stream.shutdown().await.unwrap();
            }
            let response = read_until_closed(&mut stream).await;
            let is_refused = response.is_empty() || response.starts_with("HTTP/1.1 4");
            assert!(is_refused, "{response}");
            node.head(&target).await.expect(404);
        }
    }
    node.publish("main", &sample).await;
}

/// libcurl asks before it sends a large body.
#[tokio::test]
async fn expect_continue_gets_an_immediate_response() {
    let node = TestNode::start().await;
    let sample = SamplePath::file("sample", b"contents");
    let head = |authorization: &str| {
        let target = sample.url();
        let len = sample.nar.len();
        format!(
            "PUT /main/{target} HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\n\
             Content-Length: {len}\r\n{authorization}Connection: close\r\n\r\n"
        )
    };
    let authorized = head(&format!("Authorization: {}\r\n", node.bearer()));
    let mut stream = node.connect(&authorized).await;
    let mut interim = [0; 25];
    stream.read_exact(&mut interim).await.unwrap();
    assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
    stream.write_all(&sample.nar).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 201 "), "{response}");
    // An unauthorized client is refused before it sends the body.
    assert!(node.send_raw(&head("")).await.starts_with("HTTP/1.1 401 "));
}

/// An oversized `Content-Length` is refused immediately, without `100 Continue`.
#[tokio::test]
async fn an_announced_length_beyond_the_limit_returns_413_at_once() {
    let node = TestNode::with(&[("store.nar-size-max", "1 MiB")]).await;
    let sample = SamplePath::file("sample", b"contents");
    let rows = [
        ("PUT", sample.narinfo_target(), (1 << 20) + 1),
        ("PUT", sample.nar_target(""), (3 << 19) + 1),
        ("POST", "/_node/v1/caches".to_owned(), (1 << 20) + 1),
        ("POST", "/_node/v1/push".to_owned(), 1_u64 << 40),
    ];
    for (method, target, len) in &rows {
        let head = format!(
            "{method} {target} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {}\r\n\
             Connection: close\r\nContent-Length: {len}\r\n",
            node.bearer()
        );
        for (expect, sent) in [("Expect: 100-continue\r\n", ""), ("", "some of it")] {
            let response = node.send_raw(&format!("{head}{expect}\r\n{sent}")).await;
            assert!(
                response.starts_with("HTTP/1.1 413 "),
                "{target}: {response}"
            );
        }
    }
    node.publish("main", &sample).await;
}

#[tokio::test]
async fn bodies_may_be_chunked_but_not_endless() {
    let node = TestNode::start().await;
    let target = format!("/main/log/{}", store_path("a.drv"));
    let authorization = format!("Authorization: {}\r\n", node.bearer());
    let chunked = format!(
        "PUT {target} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n{authorization}\
         Connection: close\r\n\r\n5\r\nhello\r\n0\r\n\r\n"
    );
    assert!(node.send_raw(&chunked).await.starts_with("HTTP/1.1 201 "));
    assert_eq!(node.get(&target).await.body, "hello");
    let endless = format!("PUT {target} HTTP/1.1\r\nHost: localhost\r\n{authorization}\r\n");
    assert!(node.send_raw(&endless).await.starts_with("HTTP/1.1 411 "));
}

#[tokio::test]
async fn a_full_store_returns_507_and_still_serves_reads() {
    let node = TestNode::with(&[("store.size-cap", "4 MiB")]).await;
    let small = SamplePath::noise("small", 100_000);
    node.publish("main", &small).await;
    let pin = json!({ "path": small.path });
    let pin = node.api(Method::PUT, "caches/main/pins/kept").json(&pin);
    let _: PinView = pin.ok().await;
    let large = SamplePath::noise("large", 8_000_000);
    // Nix retries with only the unsent remainder, which is not a valid NAR, and shows the last
    // response.
    for sent in [0, 5_000_000] {
        let target = large.nar_target("");
        let put = node.put(&target, large.nar[sent..].to_vec()).await;
        let cause = "no space below the node's size cap of 4194304 bytes (store.size-cap)\n";
        assert_eq!(put.expect(507).text(), cause);
    }
    node.head(&large.nar_target("")).await.expect(404);
    node.assert_serves(&small).await;
}

/// A path is refused if a reference was evicted. References that were never stored are ignored.
/// `nix copy --to` of a closure larger than the cap used to succeed.
#[tokio::test]
async fn a_path_with_evicted_references_is_refused() {
    let node = TestNode::with(&[("store.size-cap", "16 MiB")]).await;
    let leaf = SamplePath::noise("leaf", 1000);
    let mut base = SamplePath::noise("base", 100_000).referring_to(&[&leaf]);
    base.references.insert(base.path.clone());
    node.publish("main", &leaf).await;
    node.publish("main", &base).await;
    let never = SamplePath::noise("never", 1000);
    // Overfill the cache; every upload succeeds. Poll the listing, since reading a path counts as a
    // use.
    let is_listed = async |sample: &SamplePath| {
        let page: PathPage = node.api(Method::GET, "caches/main/paths").ok().await;
        page.paths.iter().any(|row| row.info.path == sample.path)
    };
    let mut number = 0;
    while number < 40 || is_listed(&base).await {
        assert!(number < 1000, "it is never evicted");
        let filler = SamplePath::noise(&format!("filler-{number}"), 1 << 20);
        node.publish("main", &filler.referring_to(&[&never])).await;
        number += 1;
    }

    let later = SamplePath::noise("later", 2000).referring_to(&[&never, &base]);
    node.put_nar(&later).await.expect(201);
    let refused = node.put_narinfo(&later).await;
    let expected = format!(
        "no space: {} refers to {}, which was evicted to stay below the size cap of 16777216 bytes \
         (store.size-cap); to send it again, copy with --option narinfo-cache-positive-ttl 0, as Nix \
         remembers what it sent before\n",
        later.path, base.path
    );
    assert_eq!((refused.status.as_u16(), refused.text()), (507, expected));
    assert!(!node.has(&later).await);

    // Uploading in dependency order works, and a self-reference does not count as evicted.
    for sample in [&leaf, &base] {
        node.publish("main", sample).await;
    }
    node.put_narinfo(&later).await.expect(201);
    assert!(node.has(&later).await && node.has(&base).await);
}

#[tokio::test]
async fn five_hundred_concurrent_uploads() {
    let node = TestNode::start().await;
    let samples: Vec<_> = (0..500)
        .map(|n| SamplePath::noise(&format!("sample-{n}"), 2000))
        .collect();
    join_all(samples.iter().map(|sample| node.publish("main", sample))).await;
    let views = samples.iter().map(|sample| node.narinfo("main", sample));
    for (sample, narinfo) in samples.iter().zip(join_all(views).await) {
        assert_eq!(narinfo.info.nar_hash, sample.nar_hash());
        node.assert_serves(sample).await;
    }
}
