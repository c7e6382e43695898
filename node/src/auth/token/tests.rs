use jsonwebtoken::{Header, encode};
use serde_json::{Value, json};

use super::TokenError::{Expired, NotYetValid, UnknownKey, WrongAudience};
use super::*;

const CLAIM: &str = "https://jwt.attic.rs/v1";
const SECRET: &[u8] = &[7; 64];
/// Generated for this test; the private key was discarded.
const PUBLIC_KEY: &str = "\
-----BEGIN PUBLIC KEY-----\n\
MIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEAwI6LRgFRMe7CB6jhv927\n\
12mJXCL6NFG1fnSwMiJMIuhcUZRd86QMz1oIBqB3Y1GNBwwH7SWPh7xkfT66SMar\n\
+oVyOewYRE86D10tAQxKt3h/2XL5etH4bjnw2kfmJRKFGFwYs1J3YUEf2fUgFH8d\n\
Bz4qEIa9Rwd+XXjK0XFtd08l6HnTlRTWIpzlh8nx3RuLI46YOkqU48Cfofe53I2f\n\
KWHFLQ0LpdYpwabx+R6Rwyp7h2OwbQwFR4UWa+1wqTk4CQcvwa5fNW3ZvIYSvCdj\n\
LHUHwvxXEksMuUgbq4Pd0HOmEjRmNKqm3IOTGkwGcdCON1GFG4F6dmv+JJNSGp73\n\
kQIDAQAB\n\
-----END PUBLIC KEY-----\n\
";

fn keys(texts: &[&str]) -> TokenKeys {
    let mut keys = TokenKeys::default();
    for text in texts {
        keys.add(text, None, &[]).unwrap();
    }
    keys
}

fn signed(algorithm: Algorithm, key: &EncodingKey, claims: &Value) -> String {
    encode(&Header::new(algorithm), claims, key).unwrap()
}

fn secret(bytes: &[u8]) -> (String, EncodingKey) {
    let key = EncodingKey::from_secret(bytes).unwrap();
    (BASE64.encode(bytes), key)
}

fn claims(change: Value) -> Value {
    let mut claims =
        json!({"sub": "ci", "exp": 4_000_000_000_u64, CLAIM: {"caches": {"a": {"r": 1}}}});
    let changes = change.as_object().unwrap().clone();
    claims.as_object_mut().unwrap().extend(changes);
    claims
}

#[test]
fn a_token_is_verified_once_in_each_second() {
    let (text, key) = secret(SECRET);
    let mut keys = keys(&[&text]);
    let token = signed(Algorithm::HS256, &key, &claims(json!({})));
    let first = keys.verify_cached(&token, 1).unwrap();
    // From here on, a real check fails.
    keys.keys.clear();
    assert_eq!(keys.verify_cached(&token, 1), Ok(first));
    assert_eq!(keys.verify_cached(&format!("{token} "), 1).ok(), None);
    assert_eq!(keys.verify_cached(&token, 2), Err(UnknownKey));
}

#[test]
fn times_issuer_and_audience_are_checked() {
    let (text, key) = secret(SECRET);
    let any = keys(&[&text]);
    let mut bound = TokenKeys::default();
    bound.add(&text, Some("us"), &["cache".to_owned()]).unwrap();
    let rows = [
        (json!({}), Ok(()), Err(WrongAudience)),
        (json!({"exp": 1000}), Err(Expired), Err(WrongAudience)),
        (
            json!({"nbf": 3_900_000_000_u64, "iss": "us", "aud": "cache"}),
            Err(NotYetValid),
            Err(NotYetValid),
        ),
        (json!({"iss": "us", "aud": ["x", "cache"]}), Ok(()), Ok(())),
        (json!({"iss": "us"}), Ok(()), Err(WrongAudience)),
        (
            json!({"iss": "them", "aud": "cache"}),
            Ok(()),
            Err(WrongAudience),
        ),
        (
            json!({"iss": "us", "aud": "other"}),
            Ok(()),
            Err(WrongAudience),
        ),
    ];
    for (change, expected, if_bound) in rows {
        let token = signed(Algorithm::HS256, &key, &claims(change.clone()));
        assert_eq!(any.verify(&token).map(drop), expected, "{change}");
        assert_eq!(bound.verify(&token).map(drop), if_bound, "{change}");
    }
}

/// The issue time decides whether a subject revocation applies. Attic's tokens only have `nbf`.
#[test]
fn issue_time_comes_from_iat_or_nbf() {
    let (text, key) = secret(SECRET);
    let keys = keys(&[&text]);
    for (change, expected) in [
        (json!({"iat": 7}), Some(7)),
        (json!({"nbf": 5}), Some(5)),
        (json!({"iat": 7, "nbf": 5}), Some(7)),
        (json!({}), None),
    ] {
        let token = signed(Algorithm::HS256, &key, &claims(change.clone()));
        assert_eq!(keys.verify(&token).unwrap().issued_at, expected, "{change}");
    }
}

#[test]
fn only_configured_keys_are_accepted() {
    let (one, first) = secret(&[1; 32]);
    let (two, second) = secret(&[2; 32]);
    let (_, third) = secret(&[3; 32]);
    let keys = keys(&[&one, &two]);
    let by = |key| signed(Algorithm::HS256, key, &claims(json!({})));
    assert!(keys.verify(&by(&first)).is_ok());
    let token = keys.verify(&by(&second)).unwrap();
    assert_eq!(token.subject.as_deref(), Some("ci"));
    assert!(matches!(token.issuer, TokenIssuer::Configured(_)));
    assert!(token.caches.for_cache(&"a".parse().unwrap()).pull);
    assert_eq!(keys.verify(&by(&third)), Err(UnknownKey));
    let longer = signed(Algorithm::HS512, &first, &claims(json!({})));
    assert_eq!(keys.verify(&longer), Err(UnknownKey), "another algorithm");
}

/// A public key must not verify a token that used its text as an HMAC secret.
#[test]
fn algorithm_confusion_and_unsigned_tokens_are_refused() {
    let forms = [PUBLIC_KEY.to_owned(), BASE64.encode(PUBLIC_KEY.as_bytes())];
    for form in &forms {
        let keys = keys(&[form]);
        for guess in [
            PUBLIC_KEY.as_bytes(),
            PUBLIC_KEY.trim().as_bytes(),
            form.as_bytes(),
        ] {
            let (_, key) = secret(guess);
            let forged = signed(Algorithm::HS256, &key, &claims(json!({})));
            assert_eq!(keys.verify(&forged), Err(UnknownKey));
        }
    }
    let part = |json: Value| BASE64URL_NOPAD.encode(json.to_string().as_bytes());
    let unsigned = format!(
        "{}.{}.",
        part(json!({"alg": "none"})),
        part(claims(json!({})))
    );
    let (text, key) = secret(SECRET);
    let keys = keys(&[&text, PUBLIC_KEY]);
    let genuine = signed(Algorithm::HS256, &key, &claims(json!({})));
    assert!(keys.verify(&genuine).is_ok());
    assert!(keys.verify(&unsigned).is_err());
    let (message, _) = genuine.rsplit_once('.').unwrap();
    assert!(keys.verify(&format!("{message}.")).is_err());
}

#[test]
fn a_node_token_needs_its_issuers_signature() {
    let one = Identity::from_seed([1; 32]);
    let two = Identity::from_seed([2; 32]);
    let caches: CacheRights = serde_json::from_str(r#"{"team-*":{"w":1},"*":{"r":1}}"#).unwrap();
    let until = 4_000_000_000;
    let token = issue(&one, "ci", &caches, (5, until)).unwrap();
    let read = keys(&[]).verify(&token).unwrap();
    let expected = AuthToken {
        id: TokenId::of(&token),
        text: token.as_str().into(),
        subject: Some("ci".to_owned()),
        issued_at: Some(5),
        expires_at: Some(until),
        caches: caches.clone(),
        issuer: TokenIssuer::Node(one.node_id()),
        parent: None,
    };
    assert_eq!(read, expected);
    let other = issue(&two, "ci", &caches, (5, until)).unwrap();
    let (message, _) = token.rsplit_once('.').unwrap();
    let (_, signature) = other.rsplit_once('.').unwrap();
    let forged = format!("{message}.{signature}");
    assert_eq!(keys(&[]).verify(&forged), Err(UnknownKey));
}

#[test]
fn leeway_applies_to_nbf_but_not_exp() {
    let (text, key) = secret(&[1; 32]);
    let now = crate::sys::clock::unix_now();
    let verify = |times: Value| {
        let token = signed(Algorithm::HS256, &key, &claims(times));
        keys(&[&text]).verify(&token).map(drop)
    };
    assert_eq!(verify(json!({"exp": now})), Err(Expired));
    assert_eq!(verify(json!({"exp": now + 100})), Ok(()));
    assert_eq!(verify(json!({"nbf": now + 20, "exp": now + 100})), Ok(()));
    assert_eq!(verify(json!({"nbf": now + 200})), Err(NotYetValid));
    let one = Identity::from_seed([1; 32]);
    let caches = CacheRights::default();
    let issued = issue(&one, "ci", &caches, (now - 5, now)).unwrap();
    assert_eq!(keys(&[]).verify(&issued), Err(Expired));
}

#[test]
fn invalid_keys_are_refused() {
    let rows = [
        ("not base64!", TokenKeyError::Base64),
        ("c2hvcnQ=", TokenKeyError::Short),
        ("", TokenKeyError::Short),
        (
            "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
            TokenKeyError::Rsa,
        ),
    ];
    for (text, expected) in rows {
        let refused = TokenKeys::default().add(text, None, &[]);
        assert_eq!(refused, Err(expected), "{text}");
    }
}

#[test]
fn a_derived_token_ends_with_its_parents_key_and_has_no_claim_for_older_members() {
    let (old, key) = secret(&[1; 32]);
    let (new, _) = secret(&[2; 32]);
    let parent = signed(Algorithm::HS256, &key, &claims(json!({})));
    let parent = keys(&[&old]).verify(&parent).unwrap();
    let text = super::derive_pull_only(&Identity::from_seed([1; 32]), &parent, 0).unwrap();
    let derived = keys(&[&new, &old]).verify(&text).unwrap();
    assert!(derived.caches.for_cache(&"a".parse().unwrap()).pull);
    assert_eq!(keys(&[&new]).verify(&text), Err(UnknownKey));

    let payload = text.split('.').nth(1).unwrap().as_bytes();
    let payload = data_encoding::BASE64URL_NOPAD.decode(payload).unwrap();
    assert!(!String::from_utf8(payload).unwrap().contains("jwt.attic.rs"));
}
