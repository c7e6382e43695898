//! Token validity and permissions.

use std::fs;

use data_encoding::{BASE64, BASE64URL_NOPAD};
use serde_json::json;
use testnet::attic::CreateCacheRequest;
use testnet::http::Request;
use testnet::jwt::{AtticTokenClaims, RsaKeyFormat, TokenSigningKey, sign_with_secret};
use testnet::node::TestNode;
use testnet::seed::TestRng;
use testnet::sys::unix_time;

use super::{
    TokenAcceptingNode, assert_refused, config_accepting, config_request, missing_paths_request,
    user,
};

/// Status of a request for the settings of `nowhere`: 404 if the token is valid.
fn token_status(node: &TestNode, token: &str) -> u16 {
    node.send(config_request("nowhere").token(token)).status
}

/// Only one entry applies: the exact name, or else the token's first matching pattern.
#[test]
fn one_entry_of_a_token_decides() {
    let server = TokenAcceptingNode::start();
    server.create(&["team-x", "team-ci-x", "teams"]);
    // The entries of a token, a cache, and the statuses of a pull and a push.
    let rows = [
        (vec![("team-x", "r w")], "team-x", 200, 200),
        (vec![("team-x", "r")], "team-x", 200, 403),
        (vec![("team-x", "w")], "team-x", 403, 200),
        (vec![("team-x", "cq")], "team-x", 403, 403),
        (vec![("team-x", "")], "team-x", 401, 401),
        (vec![], "team-x", 401, 401),
        // Patterns.
        (vec![("*", "r")], "team-x", 200, 403),
        (vec![("team-*", "r")], "teams", 401, 401),
        (vec![("*-x", "r")], "team-ci-x", 200, 403),
        (vec![("t*ci*", "r")], "team-ci-x", 200, 403),
        (vec![("eam-*", "r")], "team-x", 401, 401),
        (vec![("Team-*", "r")], "team-x", 401, 401),
        // Order, whichever way the patterns would sort.
        (vec![("*", "r"), ("team-*", "w")], "team-x", 200, 403),
        (vec![("team-*", "w"), ("*", "r")], "team-x", 403, 200),
        (
            vec![("team-*", "r"), ("team-ci-*", "w")],
            "team-ci-x",
            200,
            403,
        ),
        (
            vec![("team-ci-*", "w"), ("team-*", "r")],
            "team-ci-x",
            403,
            200,
        ),
        // An exact name overrides all patterns, even if it allows nothing.
        (vec![("*", "r"), ("team-x", "w")], "team-x", 403, 200),
        (vec![("*", "r w"), ("team-x", "")], "team-x", 401, 401),
    ];
    for (entries, cache, pull, push) in rows {
        let mut claims = AtticTokenClaims::new("tester");
        for (pattern, rights) in &entries {
            claims = claims.allow(pattern, rights);
        }
        let requests = [config_request(cache), missing_paths_request(cache, &[])];
        let statuses = requests.map(|request| server.status(request, &claims));
        assert_eq!(statuses, [pull, push], "{cache}: {entries:?}");
    }
}

#[test]
fn rights_are_separate() {
    let server = TokenAcceptingNode::start();
    server.create(&["test"]);
    let config = "/_api/v1/cache-config/test";
    let create = Request::json("POST", config, &CreateCacheRequest::default());
    let patch = |body| Request::json("PATCH", config, &body);
    let retention = json!({ "retention_period": { "Period": 0 } });
    let requests = [
        ("r", config_request("test"), 200),
        ("w", missing_paths_request("test", &[]), 200),
        // The cache already exists.
        ("cc", create, 400),
        ("cr", patch(json!({ "priority": 40 })), 200),
        ("cr cq", patch(retention), 200),
        ("cd", Request::new("DELETE", config), 200),
    ];
    for (right, request, _) in &requests {
        let others = ["r", "w", "d", "cc", "cr", "cq", "cd"];
        for other in others.into_iter().filter(|other| other != right) {
            let claims = AtticTokenClaims::new("tester").allow("test", other);
            let status = server.status(request.clone(), &claims);
            assert_eq!(status, 403, "{other} for what takes {right}");
        }
    }
    for (right, request, status) in requests {
        let claims = AtticTokenClaims::new("tester").allow("test", right);
        assert_eq!(server.status(request, &claims), status, "{right}");
    }
}

#[test]
fn token_validity_period_is_enforced() {
    let server = TokenAcceptingNode::start();
    let claims = |nbf: Option<u64>, exp: Option<u64>| AtticTokenClaims {
        nbf,
        exp,
        ..AtticTokenClaims::all("tester")
    };
    let now = unix_time().as_secs();
    let hour = 3600;
    let rows = [
        (claims(Some(now), Some(now + hour)), 404),
        (claims(None, Some(now + hour)), 404),
        // Attic accepts tokens without an expiry.
        (claims(Some(now), None), 404),
        (claims(Some(now - 2 * hour), Some(now - hour)), 401),
        (claims(Some(now + hour), Some(now + 2 * hour)), 401),
        (claims(Some(now + hour), None), 401),
    ];
    for (claims, status) in rows {
        let token = server.key.sign(&claims);
        assert_eq!(token_status(&server.node, &token), status, "{claims:?}");
    }
}

#[test]
fn token_issuer_and_audience_are_enforced() {
    let key = TokenSigningKey::hs256(&mut TestRng::for_test("tester_iss"));
    let free = TestNode::with_config(&config_accepting(&[&key]));
    let bound = "token-issuer = \"https://id.example\"\ntoken-audiences = [\"cache\", \"ci\"]\n";
    let bound = TestNode::with_config(&(config_accepting(&[&key]) + bound));
    let claims = |iss: Option<&str>, aud| AtticTokenClaims {
        iss: iss.map(str::to_owned),
        aud,
        ..AtticTokenClaims::all("tester")
    };
    let issuer = Some("https://id.example");
    let rows = [
        (claims(issuer, Some(json!(["cache"]))), 404),
        (claims(issuer, Some(json!(["else", "ci"]))), 404),
        (claims(issuer, Some(json!("cache"))), 404),
        (claims(issuer, Some(json!(["else"]))), 401),
        (claims(issuer, Some(json!([]))), 401),
        (claims(issuer, None), 401),
        (claims(Some("https://id.example/"), Some(json!("ci"))), 401),
        (claims(None, Some(json!("ci"))), 401),
        (claims(None, None), 401),
    ];
    for (claims, status) in rows {
        let token = key.sign(&claims);
        assert_eq!(token_status(&bound, &token), status, "{claims:?}");
        assert_eq!(token_status(&free, &token), 404, "{claims:?}");
    }
}

/// Both key types, in every format that attic supports, are accepted together, which allows
/// rotation.
#[test]
fn several_keys_are_accepted_at_once() {
    let seed = &mut TestRng::for_test("tester_keys");
    let keys = [
        TokenSigningKey::hs256(seed),
        TokenSigningKey::hs256(seed),
        TokenSigningKey::rs256(RsaKeyFormat::Private),
        TokenSigningKey::rs256(RsaKeyFormat::PrivatePem),
        TokenSigningKey::rs256(RsaKeyFormat::Public),
        TokenSigningKey::rs256(RsaKeyFormat::PublicPem),
    ];
    let others = [
        TokenSigningKey::hs256(seed),
        TokenSigningKey::rs256(RsaKeyFormat::Private),
    ];
    let node = TestNode::with_config(&config_accepting(&keys.each_ref()));
    let token_status =
        |key: &TokenSigningKey| token_status(&node, &key.sign(&AtticTokenClaims::all("tester")));
    assert_eq!(keys.each_ref().map(token_status), [404; 6]);
    assert_eq!(others.each_ref().map(token_status), [401; 2]);
    let attic = user(&node, Some(&keys[4].sign(&AtticTokenClaims::all("tester"))));
    assert_refused(attic.info("nowhere"), 404, "NoSuchCache");
}

/// Unsigned tokens and tokens that use the public key as an HMAC secret are refused.
#[test]
fn a_token_cannot_choose_how_it_is_verified() {
    let rsa = TokenSigningKey::rs256(RsaKeyFormat::PublicPem);
    let hmac = TokenSigningKey::hs256(&mut TestRng::for_test("tester_confused"));
    let node = TestNode::with_config(&config_accepting(&[&rsa, &hmac]));
    let claims = AtticTokenClaims::all("tester");
    let good = rsa.sign(&claims);
    assert_eq!(token_status(&node, &good), 404);

    let pem = fs::read_to_string(rsa.file()).expect("read a key");
    let lines = pem.lines().filter(|line| !line.starts_with('-'));
    let inner = lines.collect::<String>();
    let der = BASE64.decode(inner.as_bytes()).expect("a PEM holds base64");
    let secrets = [
        pem.as_bytes(),
        pem.trim().as_bytes(),
        inner.as_bytes(),
        &der,
        &BASE64.encode(pem.as_bytes()).into_bytes(),
    ];
    for secret in secrets {
        let token = sign_with_secret(&claims, secret);
        assert_eq!(token_status(&node, &token), 401, "signed with {secret:?}");
    }

    let unsigned = claims.unsigned();
    let [head, body, signature] = parts(&good);
    let more =
        BASE64URL_NOPAD.encode(&serde_json::to_vec(&AtticTokenClaims::all("more")).expect("JSON"));
    let other_head = BASE64URL_NOPAD.encode(br#"{"alg":"HS256","typ":"JWT"}"#);
    let forged = [
        unsigned.clone(),
        unsigned.trim_end_matches('.').to_owned(),
        format!("{unsigned}{signature}"),
        format!("{head}.{body}."),
        format!("{head}.{body}"),
        format!("{head}.{more}.{signature}"),
        format!("{other_head}.{body}.{signature}"),
        format!("{good}."),
    ];
    for token in forged {
        assert_eq!(token_status(&node, &token), 401, "{token}");
    }
}

/// Nix sends one token per host regardless of its scope, so a public cache must stay readable.
#[test]
fn a_bad_token_does_not_close_a_public_cache() {
    let server = TokenAcceptingNode::start();
    let expired = AtticTokenClaims {
        exp: Some(unix_time().as_secs() - 3600),
        nbf: None,
        ..AtticTokenClaims::all("tester")
    };
    for claims in [expired, AtticTokenClaims::new("tester").allow("else", "r")] {
        for request in [Request::get("/main/nix-cache-info"), config_request("main")] {
            assert_eq!(server.status(request, &claims), 200, "{claims:?}");
        }
    }
}

fn parts(token: &str) -> [&str; 3] {
    let parts: Vec<&str> = token.split('.').collect();
    parts.try_into().expect("a token has three parts")
}
