//! Tokens in the format of `atticadm make-token`, both valid and invalid.

use std::fs;
use std::process::Command;

use data_encoding::{BASE64, BASE64URL_NOPAD};
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
use serde::{Serialize, Serializer};
use serde_json::Value;
use tempfile::TempDir;

use crate::program;
use crate::seed::TestRng;
use crate::sys::{temp_dir, unix_time, write_private};

/// The claims of a token.
#[derive(Clone, Debug, Serialize)]
pub struct AtticTokenClaims {
    /// Expiry, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exp: Option<u64>,
    /// Start of validity, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nbf: Option<u64>,
    /// The issuer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iss: Option<String>,
    /// The subject.
    pub sub: String,
    /// The audience: a name or a list of names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aud: Option<Value>,
    /// The granted permissions.
    #[serde(rename = "https://jwt.attic.rs/v1")]
    pub access: TokenPermissions,
}

/// The permissions of a token.
#[derive(Clone, Debug, Default, Serialize)]
pub struct TokenPermissions {
    /// Patterns of names, in order, and the rights in the caches that each matches: `r` (pull), `w`
    /// (push), `d` (delete), `cc`, `cr`, `cq` and `cd` (create, configure, configure its retention,
    /// destroy), with spaces between.
    #[serde(serialize_with = "caches")]
    pub caches: Vec<(String, String)>,
}

impl AtticTokenClaims {
    /// Claims for `sub`, valid for a month from now, with no permissions.
    pub fn new(sub: &str) -> AtticTokenClaims {
        let now = unix_time().as_secs();
        AtticTokenClaims {
            exp: Some(now + 30 * 24 * 3600),
            nbf: Some(now),
            iss: None,
            sub: sub.to_owned(),
            aud: None,
            access: TokenPermissions::default(),
        }
    }

    /// Claims with all permissions on all caches.
    pub fn all(sub: &str) -> AtticTokenClaims {
        AtticTokenClaims::new(sub).allow("*", "r w d cc cr cq cd")
    }

    /// Appends [`rights`](TokenPermissions::caches) for the caches matching `pattern`.
    pub fn allow(mut self, pattern: &str, rights: &str) -> AtticTokenClaims {
        let entry = (pattern.to_owned(), rights.to_owned());
        self.access.caches.push(entry);
        self
    }

    /// Encodes the claims as an unsigned token.
    pub fn unsigned(&self) -> String {
        let claims = serde_json::to_vec(self).expect("claims are JSON");
        let header = BASE64URL_NOPAD.encode(br#"{"alg":"none","typ":"JWT"}"#);
        format!("{header}.{}.", BASE64URL_NOPAD.encode(&claims))
    }
}

/// An object with the patterns in their order.
fn caches<S: Serializer>(caches: &[(String, String)], serializer: S) -> Result<S::Ok, S::Error> {
    let entry =
        |(pattern, rights): &'_ (String, String)| (pattern.clone(), RightFlags(rights.clone()));
    serializer.collect_map(caches.iter().map(entry))
}

struct RightFlags(String);

impl Serialize for RightFlags {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.split_whitespace().map(|right| (right, 1)))
    }
}

/// A token signing key, and the key file for nodes.
#[derive(Debug)]
pub struct TokenSigningKey {
    dir: TempDir,
    algorithm: Algorithm,
    key: EncodingKey,
}

/// The format of an RSA key file.
#[derive(Clone, Copy, Debug)]
pub enum RsaKeyFormat {
    /// The private key as attic takes it, from `openssl genrsa -traditional | base64`.
    Private,
    /// The private key as PKCS #8 PEM.
    PrivatePem,
    /// The public half, in base64.
    Public,
    /// The public half.
    PublicPem,
}

impl TokenSigningKey {
    /// A secret of 64 bytes, which the node has as well.
    pub fn hs256(seed: &mut TestRng) -> TokenSigningKey {
        let secret = seed.bytes(64);
        let key = EncodingKey::from_secret(&secret).expect("it is not empty");
        TokenSigningKey::new(temp_dir(), Algorithm::HS256, key, &BASE64.encode(&secret))
    }

    /// An RSA key, of which the node has the file `kind`.
    #[track_caller]
    pub fn rs256(kind: RsaKeyFormat) -> TokenSigningKey {
        let dir = temp_dir();
        let file = dir.path().join("private.pem").display().to_string();
        openssl(&["genrsa", "-traditional", "-out", &file, "2048"]);
        let private = fs::read_to_string(&file).expect("openssl wrote a key");
        let key = EncodingKey::from_rsa_pem(private.as_bytes()).expect("it is a key");
        let public = || openssl(&["rsa", "-pubout", "-in", &file]);
        let text = match kind {
            RsaKeyFormat::Private => BASE64.encode(private.as_bytes()),
            RsaKeyFormat::PrivatePem => openssl(&["pkcs8", "-topk8", "-nocrypt", "-in", &file]),
            RsaKeyFormat::Public => BASE64.encode(public().as_bytes()),
            RsaKeyFormat::PublicPem => public(),
        };
        TokenSigningKey::new(dir, Algorithm::RS256, key, &text)
    }

    fn new(dir: TempDir, algorithm: Algorithm, key: EncodingKey, text: &str) -> TokenSigningKey {
        write_private(&dir.path().join("token-key"), text);
        TokenSigningKey {
            dir,
            algorithm,
            key,
        }
    }

    /// The path of the key file for nodes.
    pub fn file(&self) -> String {
        self.dir.path().join("token-key").display().to_string()
    }

    /// Encodes `claims` as a signed token.
    #[track_caller]
    pub fn sign(&self, claims: &AtticTokenClaims) -> String {
        encode(&Header::new(self.algorithm), claims, &self.key).expect("claims are JSON")
    }
}

/// A token signed with any bytes as the secret.
#[track_caller]
pub fn sign_with_secret(claims: &AtticTokenClaims, secret: &[u8]) -> String {
    let key = EncodingKey::from_secret(secret).expect("a secret is not empty");
    encode(&Header::new(Algorithm::HS256), claims, &key).expect("claims are JSON")
}

#[track_caller]
fn openssl(args: &[&str]) -> String {
    let mut command = Command::new("openssl");
    program::run(command.args(args)).succeeds().stdout
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_are_what_atticadm_writes() {
        let claims = AtticTokenClaims {
            exp: Some(2),
            nbf: Some(1),
            ..AtticTokenClaims::new("alice")
        };
        let claims = claims.allow("dev-*", "r w").allow("Prod", "r");
        let expected = r#"{"exp":2,"nbf":1,"sub":"alice","https://jwt.attic.rs/v1":{"caches":{"dev-*":{"r":1,"w":1},"Prod":{"r":1}}}}"#;
        assert_eq!(serde_json::to_string(&claims).expect("JSON"), expected);
        let key = TokenSigningKey::hs256(&mut TestRng::new(1));
        let token = key.sign(&claims);
        let parts: Vec<&str> = token.split('.').collect();
        let part = |number: usize| BASE64URL_NOPAD.decode(parts[number].as_bytes());
        assert_eq!(part(1).expect("base64"), expected.as_bytes());
        let header: Value = serde_json::from_slice(&part(0).expect("base64")).expect("JSON");
        assert_eq!(header, serde_json::json!({ "alg": "HS256", "typ": "JWT" }));
    }
}
