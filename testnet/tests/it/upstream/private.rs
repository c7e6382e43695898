//! Tests upstreams that require credentials, and upstreams behind proxies.

use std::fs;
use std::net::IpAddr;

use attic_store::bucket::Bucket;
use testnet::certificate::SelfSignedCertificate;
use testnet::garage::GarageServer;
use testnet::http::{Request, serve_http};
use testnet::netns::NetnsHandle;
use testnet::nginx::NginxServer;
use testnet::nix::{NixClient, NixKeyPair, random_path};
use testnet::node::TestNode;
use testnet::program::until;
use testnet::sys::{files_below, hash_part, temp_dir, write_private};
use testnet::tinyproxy::TinyproxyServer;

use super::upstream_with;
use crate::support::narinfo_status;

/// A private cache `team`, which an upstream with these further `keys` serves.
fn config(url: &str, public_key: &str, keys: &str) -> String {
    format!(
        "[[cache]]\nname = \"team\"\npublic = false\n\
         [[upstream]]\nurl = {url:?}\npublic-keys = [{public_key:?}]\ncaches = [\"team\", \"main\"]\n{keys}\n"
    )
}

fn nix(node: &TestNode, public_key: &str) -> NixClient {
    NixClient::empty()
        .substituter(&node.url("team"))
        .trusting(public_key)
        .authorised(node)
}

#[test]
fn a_password_passes_a_proxy_and_follows_its_file() {
    let (upstream, path) = upstream_with("private-netrc", 100_000, "zstd");
    let dir = temp_dir();
    let certificate = SelfSignedCertificate::generate(LOOPBACK);
    let proxy = TinyproxyServer::start(LOOPBACK);
    let users = write_private(&dir.path().join("users"), "me:{PLAIN}secondsecret\n");
    let directives = format!("auth_basic cache; auth_basic_user_file {users};");
    let nginx = NginxServer::start(
        LOOPBACK,
        upstream.directory(),
        Some(&certificate),
        &directives,
    );
    let set_password = |password: &str| {
        write_private(
            &dir.path().join("netrc"),
            &format!("machine 127.0.0.1\r\n  login me password {password}\r\n"),
        )
    };
    let keys = format!(
        "netrc-file = {:?}\n[pull-through]\nproxy = {:?}",
        set_password("firstsecret"),
        proxy.url()
    );
    let config = config(&nginx.url(), &upstream.key.public, &keys);
    let node = TestNode::on_host(NetnsHandle::machine(), &config, &certificate.trusting_env());
    let request = || {
        node.send_as_admin(Request::get(&format!("/team/{}.narinfo", hash_part(&path))))
            .status
    };
    assert_eq!(request(), 404);
    let status = node.run_ok(&["status"]).prints("401");

    set_password("secondsecret");
    until("the new password to count", || request() == 200);
    nix(&node, &upstream.key.public)
        .realise(&[&path])
        .succeeds();
    assert!(
        proxy
            .log()
            .contains(&format!("CONNECT {}", nginx.address()))
    );
    assert_eq!(narinfo_status(&node, &path), 404, "the public cache");
    node.run_ok(&["status"])
        .prints("A private upstream is not used for a public cache");
    let metrics = String::from_utf8(node.get("/metrics").body.to_vec()).unwrap();
    assert!(metrics.contains("url=\"private-1\""), "{metrics}");
    assert!(!metrics.contains(&nginx.url()), "{metrics}");
    let printed = [
        status.stdout,
        node.run_ok(&["config", "show"]).stdout,
        node.log(),
    ]
    .concat();
    for secret in ["firstsecret", "secondsecret", TinyproxyServer::PASSWORD] {
        assert!(!printed.contains(secret), "{printed}");
    }
}

#[test]
fn a_token_does_not_follow_a_redirect_to_another_server() {
    let (upstream, path) = upstream_with("private-redirect", 100_000, "zstd");
    let nar = fs::read(upstream.nar_file(&path)).unwrap();
    let other = serve_http(move |head, _| {
        let has_token = head.to_lowercase().contains("authorization");
        (
            if has_token {
                "400 Bad Request"
            } else {
                "200 OK"
            }
            .to_owned(),
            nar.clone(),
        )
    });
    let directives = format!(
        "if ($http_authorization != 'Bearer letmein') {{ return 401; }} location /nar/ {{ return 302 http://{other}/nar; }}"
    );
    let nginx = NginxServer::start(LOOPBACK, upstream.directory(), None, &directives);
    let dir = temp_dir();
    let token = write_private(&dir.path().join("token"), "\u{feff}letmein\r\n");
    let proxy = TinyproxyServer::start(LOOPBACK);
    let keys = format!(
        "token-file = {token:?}\n[pull-through]\nproxy = {:?}\nno-proxy = [\"127.0.0.1\"]",
        proxy.url()
    );
    let node = TestNode::with_config(&config(&nginx.url(), &upstream.key.public, &keys));
    nix(&node, &upstream.key.public)
        .realise(&[&path])
        .succeeds();
    assert!(!proxy.log().contains("GET"), "{}", proxy.log());
}

#[test]
fn a_private_cache_of_another_node_is_an_upstream() {
    let other = TestNode::start();
    let dir = temp_dir();
    let path = random_path("private-node", 100_000);
    other.run_ok(&["cache", "create", "theirs", "--private"]);
    other.run_ok(&["push", "theirs", &path]);
    let token = write_private(
        &dir.path().join("token"),
        &other.issue_token("us", &["--pull", "theirs"]),
    );
    let key = other.public_key("theirs");
    let keys = format!("token-file = {token:?}\nallow-public = true");
    let node = TestNode::with_config(&config(&other.url("theirs"), &key, &keys));
    nix(&node, &key).realise(&[&path]).succeeds();
    assert_eq!(narinfo_status(&node, &path), 200);
}

#[test]
fn a_bucket_that_nix_wrote_is_an_upstream_with_garage() {
    let garage = GarageServer::start();
    let dir = temp_dir();
    let key = NixKeyPair::generate("bucket-1");
    let access = garage.access();
    let path = random_path("private-bucket", 100_000);
    let url = format!(
        "s3://{}?endpoint={}&scheme=http&region={}",
        access.bucket,
        access.address(),
        access.region
    );
    let written = dir.path().join("written");
    NixClient::host()
        .copy_to(
            &format!(
                "file://{}?secret-key={}",
                written.display(),
                key.secret_file()
            ),
            &[&path],
        )
        .succeeds();
    // Debian's Nix is built without S3. It has the same layout there as in a directory.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let bucket = access.client();
    for file in files_below(&written) {
        let name = file.strip_prefix(&written).unwrap().to_str().unwrap();
        runtime
            .block_on(bucket.put(name, fs::read(&file).unwrap().into()))
            .unwrap();
    }
    let [id, secret] = [("id", &access.key_id), ("secret", &access.secret)]
        .map(|(name, text)| write_private(&dir.path().join(name), text));
    let keys = format!("access-key-id-file = {id:?}\nsecret-access-key-file = {secret:?}");
    let node = TestNode::with_config(&config(&url, &key.public, &keys));
    nix(&node, &key.public).realise(&[&path]).succeeds();
}

#[test]
fn a_private_upstream_must_name_its_caches() {
    let node = TestNode::start();
    let key = NixKeyPair::generate("upstream-1").public;
    node.configure(&format!("[[upstream]]\nurl = \"http://127.0.0.1:9\"\npublic-keys = [{key:?}]\ntoken-file = \"/token\""));
    node.run(&["config", "check"])
        .exits_with(2)
        .prints("upstream.caches");
}

#[test]
fn a_node_that_refuses_the_token_with_404_is_reported() {
    let vendor = TestNode::start();
    vendor.run_ok(&["cache", "create", "vendor", "--private"]);
    let dir = temp_dir();
    let token = vendor.issue_token("customer", &["--pull", "vendor"]);
    let file = write_private(&dir.path().join("token"), &token);
    let keys = format!("token-file = {file:?}\npriority = 10");
    let config = config(&vendor.url("vendor"), &vendor.public_key("vendor"), &keys);
    let mut node = TestNode::with_config(&config);
    let is_healthy_after_a_miss = |node: &TestNode| {
        let miss = Request::get(&format!("/team/{}.narinfo", "0".repeat(32)));
        assert_eq!(node.send_as_admin(miss).status, 404);
        node.status().upstreams[0].healthy
    };
    assert!(is_healthy_after_a_miss(&node));

    vendor.run_ok(&["token", "revoke", "--sub", "customer", "--no-confirm"]);
    node.crash_and_restart();
    until("the refusal to show", || !is_healthy_after_a_miss(&node));
    node.run(&["status"])
        .prints("Check its URL, and the credentials");
}

const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
