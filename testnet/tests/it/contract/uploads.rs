//! `PUT`: uploads from plain `nix copy`, and rejection of invalid ones.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use attic_store::NarHash;
use testnet::http::{Connection, Request, Response};
use testnet::nar::{Node, stream_file, tokens};
use testnet::node::TestNode;
use testnet::seed::Seed;
use testnet::served::Served;
use testnet::sys::in_parallel;
use testnet::upload::Upload;
use zstd::zstd_safe::CParameter;

use crate::support::{assert_memory_below, assert_serves, assert_within, narinfo_status};

fn put(node: &TestNode, target: &str, body: impl Into<Vec<u8>>) -> Response {
    node.send_as_admin(Request::put(target, body))
}

fn put_nar(node: &TestNode, upload: &Upload) -> Response {
    node.send_as_admin(upload.put_nar("main"))
}

fn put_narinfo(node: &TestNode, upload: &Upload, narinfo: &str) -> Response {
    put(node, &upload.narinfo_target("main"), narinfo)
}

/// Sends the head of a NAR upload, with these header lines.
fn begin_put(node: &TestNode, upload: &Upload, headers: &str) -> Connection {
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
fn assert_unpublishable(node: &TestNode, upload: &Upload, what: &str) {
    assert_unpublishable_as(node, upload, &upload.narinfo(), upload.nar_hash(), what);
}

/// The same for an upload whose NAR is too large to be held in it.
#[track_caller]
fn assert_unpublishable_as(
    node: &TestNode,
    upload: &Upload,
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
    let mut seed = Seed::for_test("copying");
    for upload in [
        Upload::file(&mut seed, "plain", "plain"),
        Upload::file(&mut seed, "empty", "").zstd(),
        Upload::random(&mut seed, "name+-._?=", 700_000).zstd(),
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

/// Writes need the token, as Basic auth (netrc) or as a bearer token.
#[test]
fn without_the_token_nothing_is_written() {
    let node = &TestNode::start();
    let upload = Upload::file(&mut Seed::for_test("token"), "token", "token");
    let target = format!("/main/{}", upload.url());
    let put = || Request::put(&target, upload.file.clone());
    let basic = |user: &str, password: &str| {
        let credentials = base64(format!("{user}:{password}").as_bytes());
        put().header("Authorization", &format!("Basic {credentials}"))
    };
    let refused = [
        put(),
        put().token("wrong"),
        put().token(""),
        basic("", "wrong"),
        basic(&node.token(), ""),
        put().header("Authorization", "Basic ###"),
        put().header("Authorization", &node.token()),
    ];
    for request in refused {
        let status = node.send(request.clone()).status;
        assert!(matches!(status, 401 | 403), "{request:?}: {status}");
        assert_eq!(node.get(&target).status, 404);
    }
    node.send(basic("anyone", &node.token())).assert_accepted();
}

/// A NAR that Nix would not unpack is refused whole.
#[test]
fn invalid_nars_are_refused_and_leave_nothing() {
    let node = &TestNode::with_config("[store]\nnar-size-max = \"64 MiB\"\n");
    let mut seed = Seed::for_test("lying_nars");
    let file = Node::file(seed.bytes(300_000));
    let good = file.to_nar();
    let mut wrong_magic = good.clone();
    wrong_magic[12] ^= 1;
    let mut padding = Node::file(*b"abc").to_nar();
    let contents = padding.windows(3).position(|w| w == b"abc");
    padding[contents.expect("the contents are there") + 3] = 1;
    let mut huge_length = good[..96].to_vec();
    huge_length.extend_from_slice(&u64::MAX.to_le_bytes());
    let pair = |a, b| Node::directory([(a, file.clone()), (b, file.clone())]).to_nar();
    // The double space stands for the empty string that follows `executable`.
    let executable_directory = tokens("nix-archive-1 ( type directory executable  )");
    let named = |name: &'static str| Node::directory([(name, file.clone())]).to_nar();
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
        ("too deep", deep(100_000)),
    ];
    for (what, nar) in rows {
        for upload in [
            Upload::of_nar(&mut seed, "lie", nar.clone()),
            Upload::of_nar(&mut seed, "lie", nar).zstd(),
        ] {
            put_nar(node, &upload).assert_refused(what);
            assert_unpublishable(node, &upload, what);
        }
    }
    leaves_nothing(node);
}

#[test]
fn a_decompression_bomb_is_refused_and_leaves_nothing() {
    let node = &TestNode::with_config("[store]\nnar-size-max = \"64 MiB\"\n");
    let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
    let zeros = stream_file(1024, |_| {}, |bytes| encoder.write_all(bytes));
    let (nar_hash, nar_size) = zeros.unwrap();
    let mut bomb = Upload::file(&mut Seed::for_test("bomb"), "bomb", "").zstd();
    bomb.file = encoder.finish().unwrap();

    let started = Instant::now();
    assert_eq!(put_nar(node, &bomb).status, 413);
    assert_within(started, Duration::from_secs(30), "a bomb");
    let truthful = bomb.narinfo_with("NarSize", &nar_size.to_string());
    let truthful = truthful.replace(&bomb.nar_hash().to_string(), &nar_hash.to_string());
    assert_unpublishable_as(node, &bomb, &truthful, nar_hash, "a bomb");
    assert_memory_below(node, 256 << 20);
    leaves_nothing(node);
}

#[test]
fn invalid_compression_is_refused_and_leaves_nothing() {
    let node = &TestNode::start();
    let mut seed = Seed::for_test("lying_compression");
    let honest = Upload::random(&mut seed, "lie", 300_000).zstd();
    let with_file = |file: Vec<u8>| Upload {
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
    leaves_nothing(node);
}

/// A narinfo is refused if it is wrong or some Nix version cannot parse it.
#[test]
fn invalid_narinfos_are_refused() {
    let node = &TestNode::start();
    let mut seed = Seed::for_test("lying_narinfos");
    let honest = Upload::random(&mut seed, "honest", 50_000).zstd();
    let other = Upload::file(&mut seed, "other", "other");
    put_nar(node, &honest).assert_accepted();
    put_nar(node, &other).assert_accepted();
    let narinfo = honest.narinfo();
    let path = honest.path();
    let base = honest.base_name();
    let long_name = format!("/nix/store/{}-{}", honest.hash, "n".repeat(212));
    let refuses = |narinfo: &str| {
        let response = put_narinfo(node, &honest, narinfo);
        response.assert_refused(narinfo);
        // Nix shows only short reasons.
        assert!(response.body.len() < 1024, "{narinfo}");
        assert_eq!(narinfo_status(node, &honest.hash), 404);
    };
    refuses("");
    refuses("<html>");
    refuses(&narinfo.replace('\n', "\r\n"));
    refuses(narinfo.trim_end());
    for field in ["StorePath", "URL", "NarHash", "NarSize"] {
        refuses(&honest.narinfo_without(field));
    }
    let ca = "text:sha256:1b8m03r63zqhnjf7l5wnldhh7c134ap5vpj0850ymkq1iyzicy5s";
    for (field, value) in [
        ("StorePath", other.path().as_str()),
        ("StorePath", &path.replace("/nix/store", "/gnu/store")),
        ("StorePath", &format!("/nix/store/../{base}")),
        ("StorePath", &format!("{path}/x")),
        ("StorePath", &format!("/nix/store/{}", honest.hash)),
        ("StorePath", &long_name),
        ("NarHash", &other.nar_hash().to_string()),
        ("NarHash", &honest.nar_hash().to_string()[..58]),
        ("NarHash", "md5:00000000000000000000000000"),
        ("NarSize", "0"),
        ("NarSize", "50001"),
        ("NarSize", "18446744073709551616"),
        ("NarSize", "-1"),
        ("FileHash", &other.file_hash().to_string()),
        ("FileHash", "sha256:xyz"),
        ("FileSize", "7"),
        ("FileSize", "many"),
        ("Compression", "rot13"),
        ("URL", &format!("nar/{}.nar.zst", "0".repeat(52))),
        ("URL", &other.url()),
        ("URL", "nar/../../etc/passwd"),
        ("URL", "file:///etc/passwd"),
        ("URL", "http://example.org/x.nar.zst"),
        ("References", &other.path()),
        ("References", "not a reference"),
        ("Deriver", "../x.drv"),
        ("Sig", "garbage"),
        ("Sig", &format!("key:{}", "#".repeat(88))),
        ("CA", "garbage"),
        ("CA", "fixed:r:md9:00000000000000000000000000000000"),
        ("CA", &format!("{ca}\nCA: {ca}")),
    ] {
        refuses(&honest.narinfo_with(field, value));
    }
    let binary = put(node, &honest.narinfo_target("main"), seed.bytes(1000));
    binary.assert_refused("binary");
    for len in [(1 << 20) + 1, 64 << 20] {
        let big = narinfo.clone() + &"X: y\n".repeat(len / 5);
        let response = put_narinfo(node, &honest, &big);
        assert_eq!(response.status, 413, "{len} bytes");
    }
    assert_eq!(narinfo_status(node, &honest.hash), 404);
    put_narinfo(node, &honest, &narinfo).assert_accepted();
    assert_eq!(node.read(&path), Served::Whole(honest.nar.clone()));
}

#[test]
fn a_narinfo_without_its_nar_is_refused() {
    let node = &TestNode::start();
    let upload = Upload::file(&mut Seed::for_test("no_nar"), "no-nar", "x");
    let response = put_narinfo(node, &upload, &upload.narinfo());
    response.assert_refused("the upload");
    assert_eq!(narinfo_status(node, &upload.hash), 404);
}

#[test]
fn an_interrupted_upload_is_invisible() {
    let node = &TestNode::with_config("[http]\nbody-idle-timeout = \"1s\"\n");
    let mut seed = Seed::for_test("interrupted");
    let upload = Upload::random(&mut seed, "interrupted", 2_000_000);
    let half = &upload.file[..upload.file.len() / 2];
    let with_length = format!("Content-Length: {}\r\n", upload.file.len());
    let chunked = format!("Transfer-Encoding: chunked\r\n\r\n{:x}", half.len());
    for framing in [&with_length, &chunked] {
        for ends in [true, false] {
            let mut connection = begin_put(node, &upload, framing);
            connection.send_raw(half).expect("send");
            if ends {
                connection.finish_sending();
            }
            // Expect a prompt 4xx or a closed connection.
            let started = Instant::now();
            if let Ok(response) = connection.read_response(false) {
                response.assert_refused("the upload");
            }
            assert_within(started, Duration::from_secs(20), "the request");
            assert_eq!(node.get(&format!("/main/{}", upload.url())).status, 404);
        }
    }
}

#[test]
fn bodies_are_framed_or_refused() {
    let node = &TestNode::start();
    let upload = Upload::file(&mut Seed::for_test("framing"), "framing", "framing");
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

/// libcurl asks before it sends a large body, and waits a second for the answer.
#[test]
fn expect_is_answered_before_the_body_is_sent() {
    let node = &TestNode::start();
    let upload = Upload::file(&mut Seed::for_test("expect"), "expect", "expect");
    let len = upload.file.len();
    let headers = format!("Content-Length: {len}\r\nExpect: 100-continue\r\n");
    let mut connection = begin_put(node, &upload, &headers);
    assert_eq!(connection.read_head().expect("an answer").status, 100);
    connection.send_raw(&upload.file).expect("send");
    let response = connection.read_response(false).expect("an answer");
    response.assert_accepted();
}

#[test]
fn published_things_cannot_be_overwritten() {
    let node = &TestNode::start();
    let mut seed = Seed::for_test("immutable");
    let upload = Upload::file(&mut seed, "first", "first");
    node.publish("main", &upload);
    let before = node.get(&upload.narinfo_target("main")).text();

    let second = Upload {
        hash: upload.hash.clone(),
        ..Upload::file(&mut seed, "first", "second")
    };
    put_nar(node, &second).assert_accepted();
    let refused = put_narinfo(node, &second, &second.narinfo());
    refused.assert_refused("another NAR");
    let after = node.get(&upload.narinfo_target("main")).text();
    assert_eq!(before, after);

    let cache_info = put(
        node,
        "/main/nix-cache-info",
        b"StoreDir: /gnu/store\n".as_slice(),
    );
    cache_info.assert_refused("nix-cache-info");
    let text = node.get("/main/nix-cache-info").text();
    assert!(text.starts_with("StoreDir: /nix/store\n"), "{text}");
    assert_serves(node, &upload);
}

/// `nix store sign` uploads a narinfo again: its signatures are added, none is lost.
#[test]
fn signatures_are_merged() {
    let node = &TestNode::start();
    let upload = Upload::file(&mut Seed::for_test("signatures"), "signatures", "x");
    let sig = |name: &str, byte: u8| format!("{name}:{}", base64(&[byte; 64]));
    put_nar(node, &upload);
    for signature in [sig("one", 1), sig("two", 2), sig("one", 1)] {
        let narinfo = upload.narinfo_with("Sig", &signature);
        put_narinfo(node, &upload, &narinfo).assert_accepted();
    }
    let narinfo = node.narinfo("main", &upload.hash);
    let signatures = &narinfo.fields()["Sig"];
    for signature in [sig("one", 1), sig("two", 2)] {
        assert_eq!(signatures.matches(&signature).count(), 1, "{signatures}");
    }
    // The third is the node's own.
    assert_eq!(signatures.split(' ').count(), 3, "{signatures}");
}

/// Newer Nix versions may compress narinfos. The compressed body must never be stored as is.
#[test]
fn content_encoding_on_a_narinfo_is_decoded_or_refused() {
    let node = &TestNode::start();
    let upload = Upload::file(&mut Seed::for_test("encoding"), "encoding", "x");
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

/// No client has to retry.
#[test]
fn five_hundred_concurrent_uploads_all_succeed() {
    let node = &TestNode::start();
    let mut seed = Seed::for_test("crash");
    let uploads = Upload::many(&mut seed, "small", 500, 9000);
    in_parallel(0..uploads.len(), |n| node.publish("main", &uploads[n]));
    for upload in &uploads {
        assert_serves(node, upload);
    }
}

/// Collects everything and checks that refused uploads left no bytes.
#[track_caller]
fn leaves_nothing(node: &TestNode) {
    let gc = node.api("gc", Some("{\"full\":true}"));
    assert_eq!(gc.status, 200, "{}", gc.text());
    let left = node.pack_bytes();
    assert!(left < 64 << 10, "{left} bytes are left after collection");
}

/// Directories in directories, written without recursion.
fn deep(depth: usize) -> Vec<u8> {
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

fn base64(bytes: &[u8]) -> String {
    data_encoding::BASE64.encode(bytes)
}
