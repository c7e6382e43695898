//! Clients cache a NAR's URL and compression for a month, so the URL must keep working.

use std::io::Read;

use attic_node_core::api::AtticNarCompressions;
use attic_node_core::sys::decode::decompress;
use attic_node_core::testing::TestResponse;
use attic_store::narinfo::Compression;
use attic_store::{NarHash, NarInfo, StoreDir};
use hyper::Method;

use crate::harness::{SamplePath, TestNode};
use crate::upload::suffix;
use crate::upstream::server::compress;

fn plain(reply: &TestResponse, compression: Compression) -> Vec<u8> {
    assert_eq!(reply.status, 200, "{compression}");
    assert!(reply.complete, "{compression}");
    let mut plain = Vec::new();
    let decoder = decompress(compression, &reply.body[..]);
    decoder.unwrap().read_to_end(&mut plain).unwrap();
    plain
}

#[tokio::test]
async fn a_nar_stays_readable_at_its_upload_url() {
    let mut node = TestNode::start().await;
    let samples = Compression::ALL.map(|form| (form, SamplePath::noise(form.as_str(), 700_000)));
    let mut targets = Vec::new();
    for (compression, sample) in &samples {
        let file = compress(&sample.nar, *compression);
        let narinfo = sample.narinfo_for(&file, suffix(*compression), *compression);
        let target = format!("/main/{}", narinfo.url);
        assert_eq!(node.put(&target, file).await.status, 201, "{compression}");
        node.put_printed(&narinfo).await.expect(201);
        targets.push(target);
    }
    node.restart().await;
    for ((compression, sample), target) in samples.iter().zip(&targets) {
        let reply = node.get(target).await;
        assert!(plain(&reply, *compression) == sample.nar, "{compression}");
        assert_eq!(node.head(target).await.status, 200, "{compression}");
    }
}

#[tokio::test]
async fn a_nar_of_attic_is_read_as_attic_compressed_it() {
    let node = TestNode::start().await;
    let forms = [
        Compression::None,
        Compression::Xz,
        Compression::Br,
        Compression::Zstd,
    ];
    let samples = forms.map(|form| (form, SamplePath::noise(form.as_str(), 700_000)));
    let mut nars = AtticNarCompressions::default();
    for (compression, sample) in &samples {
        node.publish("main", sample).await;
        nars.compressions.insert(sample.hash(), *compression);
    }
    nars.compressions
        .insert(SamplePath::file("absent", b"").hash(), Compression::Xz);
    let noted = node.api(Method::POST, "caches/main/attic-nars").json(&nars);
    noted.send().await.expect(204);
    for (compression, sample) in &samples {
        let target = format!("/main/nar/{}.nar", sample.hash());
        let reply = node.get(&target).await;
        assert!(plain(&reply, *compression) == sample.nar, "{compression}");
        assert_eq!(node.head(&target).await.status, 200, "{compression}");
    }
}

#[tokio::test]
async fn the_urls_of_harmonia_and_nix_serve_give_the_plain_nar() {
    let sample = SamplePath::noise("sample", 700_000);
    let node = TestNode::with_path(&sample).await;
    let path = sample.hash();
    let nar = NarHash::of(&sample.nar).nix32();
    for name in [
        format!("{nar}.nar?hash={path}"),
        format!("{path}-{nar}.nar"),
    ] {
        let reply = node.get(&format!("/main/nar/{name}")).await;
        assert!(plain(&reply, Compression::None) == sample.nar, "{name}");
    }
}

/// Nix 2.3 stops at a compression that it does not know.
#[tokio::test]
async fn a_client_that_reads_no_zstd_is_offered_the_plain_nar() {
    let sample = SamplePath::noise("sample", 700_000);
    let node = TestNode::with_path(&sample).await;
    let target = sample.narinfo_target();
    for (agent, compression) in [
        ("curl/7.71.1 Nix/2.3.16", Compression::None),
        ("curl/7.88.1 Nix/2.8.0", Compression::Zstd),
        ("curl/7.71.1 Nix/2.3.16", Compression::None),
    ] {
        let call = node.request(Method::GET, &target);
        let reply = call.header("user-agent", agent).send().await;
        let narinfo = NarInfo::parse(&reply.body, &StoreDir::default()).unwrap();
        assert_eq!(narinfo.compression, compression, "{agent}");
        let nar = node.get(&format!("/main/{}", narinfo.url)).await;
        assert!(plain(&nar, compression) == sample.nar, "{agent}");
    }
}
