//! `PUT`: uploads from plain `nix copy`, and rejection of invalid ones.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use attic_store::NarHash;
use testnet::http::{Connection, Request, Response};
use testnet::nar::{NarNode, stream_file, tokens};
use testnet::node::TestNode;
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;
use zstd::zstd_safe::CParameter;

use crate::support::{assert_memory_below, assert_serves, assert_within, narinfo_status};

fn put(node: &TestNode, target: &str, body: impl Into<Vec<u8>>) -> Response {
    node.send_as_admin(Request::put(target, body))
}

fn put_nar(node: &TestNode, upload: &SyntheticUpload) -> Response {
    node.send_as_admin(upload.put_nar("main"))
}

fn put_narinfo(node: &TestNode, upload: &SyntheticUpload, narinfo: &str) -> Response {
    put(node, &upload.narinfo_target("main"), narinfo)
}

/// Sends the head of a NAR upload, with these header lines.
fn begin_put(node: &TestNode, upload: &SyntheticUpload, headers: &str) -> Connection {
    let mut connection = node.connect();
    let url = upload.url();
    let token = node.token();
    let head = format!(
        "PUT /main/{url} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n{headers}\r\n"
    );
    connection.send_raw(head.as_bytes()).expect("send");
    connection
}

/// Checks that the narinfo of a refused NAR is refused too, and that neither can be seen.
#[track_caller]
fn assert_unpublishable(node: &TestNode, upload: &SyntheticUpload, what: &str) {
    assert_unpublishable_as(node, upload, &upload.narinfo(), upload.nar_hash(), what);
}

/// The same for an upload whose NAR is too large to be held in it.
#[track_caller]
fn assert_unpublishable_as(
    node: &TestNode,
    upload: &SyntheticUpload,
    narinfo: &str,
    nar_hash: NarHash,
    what: &str,
) {
    put_narinfo(node, upload, narinfo).assert_refused(what);
    assert_eq!(narinfo_status(node, &upload.hash), 404, "narinfo of {what}");
    let nar = format!("/main/nar/{}.nar.zst", nar_hash.nix32());
    assert_eq!(node.get(&nar).status, 404, "NAR of {what}");
}

/// HEAD finds a NAR once uploaded; the path is served once its narinfo is too.
#[test]
fn an_upload_becomes_visible_with_its_narinfo() {
    let node = &TestNode::start();
    let mut seed = TestRng::for_test("copying");
    for upload in [
        SyntheticUpload::file(&mut seed, "plain", "plain"),
        SyntheticUpload::file(&mut seed, "empty", "").zstd(),
        SyntheticUpload::random(&mut seed, "name+-._?=", 700_000).zstd(),
    ] {
        let url = format!("/main/{}", upload.url());
        assert_eq!(node.send(Request::head(&url)).status, 404);
        put_nar(node, &upload).assert_accepted();
        let head = node.send(Request::head(&url));
        assert_eq!(head.status, 200, "HEAD must answer for an uploaded NAR");
        assert_eq!(narinfo_status(node, &upload.hash), 404);
        let own_name = format!("/main/nar/{}.nar.zst", upload.nar_hash().nix32());
        let unread = || {
            assert_eq!(
                (node.get(&url).status, node.get(&own_name).status),
                (404, 404)
            );
        };
        unread();
        let lie = upload.narinfo().replace("NarSize: ", "NarSize: 1");
        assert_eq!(put_narinfo(node, &upload, &lie).status, 400);
        unread();
        put_narinfo(node, &upload, &upload.narinfo()).assert_accepted();
        assert_eq!(node.get(&url).status, 200);
        assert_serves(node, &upload);
    }
}

/// A NAR that Nix would not unpack is refused whole.
#[test]
fn invalid_nars_are_refused_and_leave_nothing() {
    let node = &TestNode::with_config("[store]\nnar-size-max = \"64 MiB\"\n");
    let mut seed = TestRng::for_test("lying_nars");
    let file = NarNode::file(seed.bytes(300_000));
    let good = file.to_nar();
    let mut wrong_magic = good.clone();
    wrong_magic[12] ^= 1;
    let mut padding = NarNode::file(*b"abc").to_nar();
    let contents = padding.windows(3).position(|w| w == b"abc");
    padding[contents.expect("the contents are there") + 3] = 1;
    let mut huge_length = good[..96].to_vec();
    huge_length.extend_from_slice(&u64::MAX.to_le_bytes());
    let pair = |a, b| NarNode::directory([(a, file.clone()), (b, file.clone())]).to_nar();
    // The double space stands for the empty string that follows `executable`.
    let executable_directory = tokens("nix-archive-1 ( type directory executable  )");
    let named = |name: &'static str| NarNode::directory([(name, file.clone())]).to_nar();
    let rows = [
        ("empty", Vec::new()),
        ("not a NAR", b"<html>It works!</html>".to_vec()),
        ("truncated", good[..good.len() - 8].to_vec()),
        ("truncated in a file", good[..good.len() / 2].to_vec()),
        ("trailing bytes", [good.as_slice(), &[0; 8]].concat()),
        ("two NARs", [good.as_slice(), good.as_slice()].concat()),
        ("wrong magic", wrong_magic),
        ("padding that is not zero", padding),
        ("a length of 2^64 - 1", huge_length),
        ("members out of order", pair("b", "a")),
        ("a member twice", pair("a", "a")),
        ("a member called ..", named("..")),
        ("a member called .", named(".")),
        ("a member without a name", named("")),
        ("a member with a slash", named("a/b")),
        ("a member with a NUL", named("a\0b")),
        ("an unknown type", tokens("nix-archive-1 ( type socket )")),
        ("executable out of place", executable_directory),
        ("too deep", deeply_nested_nar(100_000)),
    ];
    for (what, nar) in rows {
        for upload in [
            SyntheticUpload::of_nar(&mut seed, "lie", nar.clone()),
            SyntheticUpload::of_nar(&mut seed, "lie", nar).zstd(),
        ] {
            put_nar(node, &upload).assert_refused(what);
            assert_unpublishable(node, &upload, what);
        }
    }
    assert_nothing_left(node);
}

#[test]
fn a_decompression_bomb_is_refused_and_leaves_nothing() {
    let node = &TestNode::with_config("[store]\nnar-size-max = \"64 MiB\"\n");
    let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
    let zeros = stream_file(1024, |_| {}, |bytes| encoder.write_all(bytes));
    let (nar_hash, nar_size) = zeros.unwrap();
    let mut bomb = SyntheticUpload::file(&mut TestRng::for_test("bomb"), "bomb", "").zstd();
    bomb.file = encoder.finish().unwrap();

    let started = Instant::now();
    assert_eq!(put_nar(node, &bomb).status, 413);
    assert_within(started, Duration::from_secs(30), "a bomb");
    let truthful = bomb.narinfo_with("NarSize", &nar_size.to_string());
    let truthful = truthful.replace(&bomb.nar_hash().to_string(), &nar_hash.to_string());
    assert_unpublishable_as(node, &bomb, &truthful, nar_hash, "a bomb");
    assert_memory_below(node, 256 << 20);
    assert_nothing_left(node);
}

#[test]
fn invalid_compression_is_refused_and_leaves_nothing() {
    let node = &TestNode::start();
    let mut seed = TestRng::for_test("lying_compression");
    let honest = SyntheticUpload::random(&mut seed, "lie", 300_000).zstd();
    let with_file = |file: Vec<u8>| SyntheticUpload {
        file,
        ..honest.clone()
    };
    let mut flipped = compress(&honest.nar, CParameter::ChecksumFlag(true));
    let middle = flipped.len() / 2;
    flipped[middle] ^= 0x55;
    let truncated = honest.file[..honest.file.len() - 3].to_vec();
    let extended = [honest.file.as_slice(), b"garbage"].concat();
    let wide = compress(&honest.nar, CParameter::WindowLog(31));
    let rows = [
        ("not compressed", with_file(honest.nar.clone())),
        ("truncated", with_file(truncated)),
        ("flipped", with_file(flipped)),
        ("garbage behind", with_file(extended)),
        ("a window of 2 GiB", with_file(wide)),
    ];
    for (what, upload) in rows {
        let started = Instant::now();
        put_nar(node, &upload).assert_refused(what);
        assert_within(started, Duration::from_secs(30), what);
        assert_unpublishable(node, &upload, what);
    }
    for extension in ["nar.lzip", "nar.zip", "tar", "nar.zst.zst", ""] {
        let target = format!("/main/nar/{}.{extension}", honest.file_hash().nix32());
        put(node, &target, honest.file.clone()).assert_refused(extension);
    }
    assert_memory_below(node, 256 << 20);
    assert_nothing_left(node);
}

#[test]
fn bodies_are_framed_or_refused() {
    let node = &TestNode::start();
    let upload = SyntheticUpload::file(&mut TestRng::for_test("framing"), "framing", "framing");
    let len = upload.file.len();
    for framing in [
        "",
        &format!("Content-Length: {len}\r\nContent-Length: 7\r\n"),
        "Content-Length: -1\r\n",
        "Content-Length: all\r\n",
        // With an empty chunked body.
        &format!("Content-Length: {len}\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n"),
        "Transfer-Encoding: rot13\r\n",
    ] {
        let mut connection = begin_put(node, &upload, framing);
        connection.finish_sending();
        if let Ok(response) = connection.read_response(false) {
            response.assert_refused(framing);
        }
        let nar = node.get(&format!("/main/{}", upload.url()));
        assert_eq!(nar.status, 404, "{framing:?}");
    }
}

/// Newer Nix versions may compress narinfos. The compressed body must never be stored as is.
#[test]
fn content_encoding_on_a_narinfo_is_decoded_or_refused() {
    let node = &TestNode::start();
    let upload = SyntheticUpload::file(&mut TestRng::for_test("encoding"), "encoding", "x");
    put_nar(node, &upload);
    let body = zstd::encode_all(upload.narinfo().as_bytes(), 1).expect("compress");
    let request = Request::put(&upload.narinfo_target("main"), body)
        .token(&node.token())
        .header("Content-Encoding", "zstd");
    match node.send(request).status {
        200 | 201 | 204 => {
            assert_serves(node, &upload);
        }
        status => {
            assert!((400..500).contains(&status), "{status}");
            assert_eq!(narinfo_status(node, &upload.hash), 404);
        }
    }
}

/// Collects everything and checks that refused uploads left no bytes.
#[track_caller]
fn assert_nothing_left(node: &TestNode) {
    let gc = node.api("gc", Some("{\"full\":true}"));
    assert_eq!(gc.status, 200, "{}", gc.text());
    let left = node.pack_bytes();
    assert!(left < 64 << 10, "{left} bytes are left after collection");
}

/// Directories in directories, written without recursion.
fn deeply_nested_nar(depth: usize) -> Vec<u8> {
    let open = "( type directory entry ( name d node ".repeat(depth);
    let close = " ) )".repeat(depth);
    tokens(&format!("nix-archive-1 {open}( type directory ){close}"))
}

fn compress(bytes: &[u8], parameter: CParameter) -> Vec<u8> {
    let mut encoder = zstd::Encoder::new(Vec::new(), 1).expect("an encoder");
    encoder.set_parameter(parameter).expect("a valid parameter");
    io::copy(&mut &*bytes, &mut encoder).expect("compress");
    encoder.finish().expect("finish")
}
