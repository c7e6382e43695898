//! Tests that responses to unauthorized clients reveal nothing about a private cache, not even its existence.

use serde_json::json;
use testnet::attic::{AtticApiClient, CreateCacheRequest, UploadNarInfo};
use testnet::http::{Request, Response};
use testnet::jwt::{AtticTokenClaims, TokenSigningKey};
use testnet::nar::NarNode;
use testnet::seed::TestRng;
use testnet::sys::unix_time;
use testnet::upload::SyntheticUpload;

use super::lies::{info_of, put};
use super::{TokenAcceptingNode, assert_refused, config_request, missing_paths_request};
use crate::support::without_date;

/// A private cache with one path, and the hash part of another.
struct PrivateCacheFixture {
    server: TokenAcceptingNode,
    path: SyntheticUpload,
    /// `nar/…` of the path.
    url: String,
    absent: SyntheticUpload,
}

impl PrivateCacheFixture {
    fn new(test: &str) -> PrivateCacheFixture {
        let server = TokenAcceptingNode::start();
        server.create(&["vault"]);
        let mut seed = TestRng::for_test(test);
        let path = SyntheticUpload::random(&mut seed, "secret", 100_000);
        let absent = SyntheticUpload::random(&mut seed, "secret", 100_000);
        put(&server, &info_of(&path, "vault"), &path.nar).expect("uploaded");
        let narinfo = Request::get(&path.narinfo_target("vault"));
        let narinfo = server
            .node
            .send(narinfo.token(&server.key.sign(&AtticTokenClaims::all("root"))));
        let url = narinfo.fields()["URL"].clone();
        PrivateCacheFixture {
            server,
            path,
            url,
            absent,
        }
    }

    /// Tokens that grant no access to the cache.
    fn strangers(&self) -> Vec<(&'static str, Option<String>)> {
        let key = &self.server.key;
        let other = TokenSigningKey::hs256(&mut TestRng::for_test("another key"));
        let all = AtticTokenClaims::all("root");
        let expired = AtticTokenClaims {
            exp: Some(unix_time().as_secs() - 3600),
            nbf: Some(unix_time().as_secs() - 7200),
            ..all.clone()
        };
        let elsewhere = AtticTokenClaims::new("neighbour").allow("other", "r w cc cr cq cd");
        vec![
            ("nobody", None),
            ("a neighbour", Some(key.sign(&elsewhere))),
            ("one whose time is over", Some(key.sign(&expired))),
            ("one with another key", Some(other.sign(&all))),
            ("one with no token", Some("eyJ".to_owned())),
        ]
    }

    /// The response without its `Date` header.
    fn undated_response(&self, request: Request, token: Option<&str>) -> Response {
        let request = match token {
            Some(token) => request.token(token),
            None => request,
        };
        without_date(self.server.node.send(request))
    }

    /// Checks that every stranger gets the same answer to each of `requests`, with this status.
    #[track_caller]
    fn assert_same_responses(&self, what: &str, status: u16, requests: &[Request]) {
        for (who, token) in self.strangers() {
            let responses: Vec<Response> = requests
                .iter()
                .map(|request| self.undated_response(request.clone(), token.as_deref()))
                .collect();
            assert_eq!(responses[0].status, status, "{what}, asked by {who}");
            for response in &responses {
                assert_eq!(response, &responses[0], "{what}, asked by {who}");
            }
        }
    }
}

#[test]
fn a_private_cache_looks_absent_to_strangers() {
    let vault = PrivateCacheFixture::new("secrecy_read");
    let PrivateCacheFixture { path, absent, .. } = &vault;
    let hashes = [path, absent].map(|upload| upload.nar_hash().nix32());
    let other_nar = vault.url.replace(&hashes[0], &hashes[1]);
    assert_ne!(other_nar, vault.url, "the URL holds the hash of the NAR");
    let files = |ending| [path, absent].map(|upload| format!("{}.{ending}", upload.hash));
    let nars = [vault.url.clone(), other_nar];
    for [present, absent] in &[files("narinfo"), nars, files("ls")] {
        let targets = [("vault", present), ("vault", absent), ("nowhere", present)];
        for method in ["GET", "HEAD"] {
            let request = |(cache, file)| Request::new(method, &format!("/{cache}/{file}"));
            vault.assert_same_responses(present, 404, &targets.map(request));
        }
    }
    let info = ["/vault/nix-cache-info", "/nowhere/nix-cache-info"];
    vault.assert_same_responses("nix-cache-info", 404, &info.map(Request::get));
}

#[test]
fn the_attic_api_reveals_nothing_to_strangers() {
    let vault = PrivateCacheFixture::new("secrecy_api");
    let present = vault.path.hash.as_str();
    let absent = vault.absent.hash.as_str();
    let caches = ["vault", "nowhere"];
    vault.assert_same_responses("settings", 401, &caches.map(config_request));
    let missing = [
        missing_paths_request("vault", &[present]),
        missing_paths_request("vault", &[absent]),
        missing_paths_request("nowhere", &[present]),
    ];
    vault.assert_same_responses("missing paths", 401, &missing);
    let config = |cache: &str| format!("/_api/v1/cache-config/{cache}");
    let change = |cache| Request::json("PATCH", &config(cache), &json!({ "is_public": true }));
    vault.assert_same_responses("a change", 401, &caches.map(change));
    let destroy = |cache| Request::new("DELETE", &config(cache));
    vault.assert_same_responses("destroying", 401, &caches.map(destroy));
    let create = |cache| Request::json("POST", &config(cache), &CreateCacheRequest::default());
    vault.assert_same_responses("making one", 401, &caches.map(create));
    let upload = |upload: &SyntheticUpload, cache| {
        let info = serde_json::to_string(&info_of(upload, cache)).expect("JSON");
        let request = Request::put("/_api/v1/upload-path", upload.nar.clone());
        request.header("x-attic-nar-info", &info)
    };
    let uploads = [
        upload(&vault.path, "vault"),
        upload(&vault.absent, "vault"),
        upload(&vault.path, "nowhere"),
    ];
    vault.assert_same_responses("an upload", 401, &uploads);

    // None of the requests took effect.
    let root = vault.server.root();
    let config = root.info("vault").expect("it is there");
    assert_eq!(config.is_public, Some(false));
    assert_refused(root.info("nowhere"), 404, "NoSuchCache");
}

/// A path's name and NAR hash are not enough to add it to another cache.
#[test]
fn a_hash_is_no_proof_of_possession() {
    let vault = PrivateCacheFixture::new("secrecy_possession");
    vault.server.create(&["other"]);
    let PrivateCacheFixture { server, path, .. } = &vault;
    let token = server
        .key
        .sign(&AtticTokenClaims::new("thief").allow("other", "r w"));
    let endpoint = format!("http://{}", server.node.address());
    let api = AtticApiClient::new(&endpoint, Some(&token)).expect("a URL");
    let info = info_of(path, "other");
    let put = |info: &UploadNarInfo, nar: &[u8]| api.upload_path(info, nar, false);
    let alike = NarNode::file(vec![0; 100_000]).to_nar();
    assert_eq!(alike.len(), path.nar.len());
    for nar in [&[], alike.as_slice(), &path.nar[..path.nar.len() - 8]] {
        assert_refused(put(&info, nar), 400, "RequestError");
        let hash = path.hash.parse().expect("a hash");
        let missing = api.missing_paths("other", vec![hash]).expect("an answer");
        assert_eq!(missing, [hash]);
    }
    let read = |cache: &str| {
        let narinfo = Request::get(&path.narinfo_target(cache));
        server.node.send(narinfo.token(&token)).status
    };
    assert_eq!((read("vault"), read("other")), (404, 404));
    put(&info, &path.nar).expect("the bytes prove possession");
    assert_eq!((read("vault"), read("other")), (404, 200));
}
