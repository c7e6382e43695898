//! Issues and verifies client tokens, which are JSON Web Tokens that carry their rights in attic's claim.
//!
//! Three kinds are accepted: tokens signed with a configured key (attic's HS256 secrets and RS256 keys), with this
//! node's key, or with another member's. Nodes sign with EdDSA, and can delegate only the rights that they have.
//!
//! A *derived* token is made from another one, its *parent*. It may only pull, and becomes invalid with its parent. Its
//! rights are in a separate claim, so that no verifier grants them without also checking the parent.

use std::collections::HashMap;
use std::fmt::{Debug, Formatter, Result as FmtResult};
use std::sync::Arc;

use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use data_encoding::{BASE64, BASE64URL_NOPAD};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Validation, decode, decode_header,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use zeroize::Zeroizing;

use crate::api::rights::CacheRights;
use crate::api::token::TokenId;
use crate::sys::clock::unix_now;
use crate::sys::random::random;

/// The text of a token: a bearer secret.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct TokenText(String);

impl TokenText {
    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl From<&str> for TokenText {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl Debug for TokenText {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.write_str("TokenText")
    }
}

/// A token whose signature and times were verified. It may still be revoked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AuthToken {
    pub(crate) id: TokenId,
    pub(crate) text: TokenText,
    pub(crate) subject: Option<String>,
    /// Seconds since 1970.
    pub(crate) issued_at: Option<u64>,
    /// Seconds since 1970; never, if absent.
    pub(crate) expires_at: Option<u64>,
    pub(crate) caches: CacheRights,
    pub(crate) issuer: TokenIssuer,
    pub(crate) parent: Option<ParentToken>,
}

/// The token that another one was derived from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ParentToken {
    pub(crate) id: TokenId,
    pub(crate) issuer: TokenIssuer,
}

/// The key that has signed a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TokenIssuer {
    /// A configured key, by a hash of its text.
    Configured(u32),
    /// The key of this node id. Anybody can make such a key, so the caller must check that the node is a member.
    Node(#[serde(with = "crate::api::text")] NodeId),
}

/// The claims this node uses. Others are ignored.
#[derive(Deserialize)]
struct TokenClaims {
    sub: Option<String>,
    iat: Option<f64>,
    nbf: Option<f64>,
    exp: Option<f64>,
    #[serde(rename = "https://jwt.attic.rs/v1")]
    attic: Option<AtticClaim>,
    #[serde(rename = "attic-node/derived")]
    derived: Option<DerivationClaim>,
}

/// The claim that marks a token as derived: its parent, and its own rights.
#[derive(Serialize, Deserialize)]
struct DerivationClaim {
    parent: ParentToken,
    caches: CacheRights,
}

#[derive(Serialize, Deserialize)]
struct AtticClaim<Caches = CacheRights> {
    caches: Caches,
}

/// Claims of a token that this node issues or derives. Not a JSON map, which would reorder the caches.
#[derive(Serialize)]
struct IssuedClaims<'a> {
    iss: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    sub: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    iat: Option<u64>,
    exp: u64,
    /// Keeps a token apart from a revoked one whose other claims are the same.
    #[serde(skip_serializing_if = "Option::is_none")]
    jti: Option<String>,
    #[serde(rename = "https://jwt.attic.rs/v1")]
    #[serde(skip_serializing_if = "Option::is_none")]
    attic: Option<AtticClaim<&'a CacheRights>>,
    #[serde(rename = "attic-node/derived")]
    #[serde(skip_serializing_if = "Option::is_none")]
    derived: Option<DerivationClaim>,
}

/// The configured keys and their validation rules.
#[derive(Clone, Default)]
pub(crate) struct TokenKeys {
    keys: Vec<(TokenIssuer, DecodingKey, Validation)>,
    verified: Arc<Mutex<VerifiedTokens>>,
}

/// Valid tokens without their secret text, by its hash and the second of the check. Emptied when it is full.
type VerifiedTokens = HashMap<(blake3::Hash, u64), AuthToken>;

impl TokenKeys {
    pub(crate) fn union<'a>(sets: impl Iterator<Item = &'a Self>) -> Self {
        let keys = sets.flat_map(|set| set.keys.clone()).collect();
        Self {
            keys,
            ..Self::default()
        }
    }

    /// Adds a key in a format of [`read_key`]. Its tokens must match `issuer` and one of `audiences`, if given.
    pub(crate) fn add(
        &mut self,
        text: &str,
        issuer: Option<&str>,
        audiences: &[String],
    ) -> Result<(), TokenKeyError> {
        let key = read_key(text)?;
        let validation = validation(&key, issuer, audiences);
        let hash = blake3::derive_key("attic-node token key 1", text.trim().as_bytes());
        let tag = u32::from_le_bytes(*hash.first_chunk().expect("4 of 32 bytes"));
        self.keys
            .push((TokenIssuer::Configured(tag), key, validation));
        Ok(())
    }

    /// Verifies that a token is signed by one of these keys or by a node, and is currently valid.
    pub(crate) fn verify(&self, text: &str) -> Result<AuthToken, TokenError> {
        self.verify_cached(text, unix_now())
    }

    /// Nix sends its token with several requests for each path. A token's times are compared in whole seconds, so the
    /// result cannot change within one.
    fn verify_cached(&self, text: &str, now: u64) -> Result<AuthToken, TokenError> {
        let key = (blake3::hash(text.as_bytes()), now);
        if let Some(token) = self.verified.lock().get(&key) {
            return Ok(AuthToken {
                text: text.into(),
                ..token.clone()
            });
        }
        let token = self.verify_uncached(text)?;
        let mut verified = self.verified.lock();
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        let text = TokenText::default();
        verified.insert(
            key,
            AuthToken {
                text,
                ..token.clone()
            },
        );
        Ok(token)
    }

    fn verify_uncached(&self, text: &str) -> Result<AuthToken, TokenError> {
        let header = decode_header(text).map_err(|_| TokenError::Malformed)?;
        if header.alg == Algorithm::EdDSA {
            let token = verify_issued(text)?;
            // A derived token becomes invalid when its parent's key is removed from the configuration.
            if !token.issuers().all(|issuer| self.is_known_issuer(issuer)) {
                return Err(TokenError::UnknownKey);
            }
            return Ok(token);
        }
        let mut reason = TokenError::UnknownKey;
        for (issuer, key, validation) in &self.keys {
            if !validation.algorithms.contains(&header.alg) {
                continue;
            }
            match decode::<TokenClaims>(text, key, validation) {
                Ok(data) => return Ok(AuthToken::new(text, data.claims, *issuer)),
                Err(error) => match to_token_error(error.kind()) {
                    TokenError::UnknownKey => {}
                    // Unlike a wrong key, this says why the token itself is refused, so it is the better error.
                    other => reason = other,
                },
            }
        }
        Err(reason)
    }

    fn is_known_issuer(&self, issuer: TokenIssuer) -> bool {
        matches!(issuer, TokenIssuer::Node(_))
            || self.keys.iter().any(|(known, ..)| *known == issuer)
    }
}

impl AuthToken {
    fn new(text: &str, claims: TokenClaims, issuer: TokenIssuer) -> Self {
        let seconds = |time: f64| time as u64;
        let (caches, parent) = match (claims.derived, claims.attic) {
            (Some(derived), _) => (derived.caches.only_pull(), Some(derived.parent)),
            (None, Some(attic)) => (attic.caches, None),
            (None, None) => (CacheRights::default(), None),
        };
        Self {
            id: TokenId::of(text),
            text: text.into(),
            subject: claims.sub,
            // Attic's tokens have `nbf` but no `iat`.
            issued_at: claims.iat.or(claims.nbf).map(seconds),
            expires_at: claims.exp.map(seconds),
            caches,
            issuer,
            parent,
        }
    }

    /// Returns the issuers of the token and of its parent. The token allows no more than each of them may.
    pub(crate) fn issuers(&self) -> impl Iterator<Item = TokenIssuer> + use<> {
        let parent = self.parent.map(|parent| parent.issuer);
        [self.issuer].into_iter().chain(parent)
    }

    /// Returns the ids of the token and of its parent. Revoking either one invalidates the token.
    pub(crate) fn ids(&self) -> impl Iterator<Item = TokenId> + use<> {
        let parent = self.parent.map(|parent| parent.id);
        [self.id].into_iter().chain(parent)
    }

    pub(crate) fn is_issued_by(&self, node: NodeId) -> bool {
        self.issuers()
            .any(|issuer| issuer == TokenIssuer::Node(node))
    }
}

/// Issues a token signed by this node, valid across its cluster until `expires_at`, in seconds since 1970.
pub(crate) fn issue(
    identity: &Identity,
    subject: &str,
    caches: &CacheRights,
    (issued_at, expires_at): (u64, u64),
) -> Result<String, TokenSigningError> {
    let claims = IssuedClaims {
        iss: identity.node_id().to_string(),
        sub: Some(subject),
        iat: Some(issued_at),
        exp: expires_at,
        jti: Some(BASE64URL_NOPAD.encode(&random::<9>())),
        attic: Some(AtticClaim { caches }),
        derived: None,
    };
    sign(identity, &claims)
}

/// Derives a token that may only pull from `token`'s caches. `serial` starts at 0; raise it if the result was revoked.
pub(crate) fn derive_pull_only(
    identity: &Identity,
    token: &AuthToken,
    serial: u8,
) -> Result<String, TokenSigningError> {
    // A token names only one parent, so a second derivation would outlive the revocation of the original.
    if token.parent.is_some() {
        return Ok(token.text.0.clone());
    }
    // No claim is random, so deriving twice gives the same token.
    let claims = IssuedClaims {
        iss: identity.node_id().to_string(),
        sub: token.subject.as_deref(),
        iat: token.issued_at,
        exp: token.expires_at.unwrap_or(NEVER),
        jti: (serial > 0).then(|| serial.to_string()),
        attic: None,
        derived: Some(DerivationClaim {
            parent: ParentToken {
                id: token.id,
                issuer: token.issuer,
            },
            caches: token.caches.only_pull(),
        }),
    };
    sign(identity, &claims)
}

fn sign(identity: &Identity, claims: &impl Serialize) -> Result<String, TokenSigningError> {
    let part = |json: &str| BASE64URL_NOPAD.encode(json.as_bytes());
    let claims = serde_json::to_string(claims).expect("plain data");
    let message = format!("{}.{}", part(HEADER), part(&claims));
    let signature = identity
        .keypair()
        .sign(message.as_bytes())
        .map_err(|_| TokenSigningError)?;
    Ok(format!("{message}.{}", BASE64URL_NOPAD.encode(&signature)))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("this node's key cannot sign tokens")]
pub(crate) struct TokenSigningError;

/// Verifies a token against the key of the node that it names as issuer. A node's id is its Ed25519 public key.
fn verify_issued(text: &str) -> Result<AuthToken, TokenError> {
    let issuer = claimed_issuer(text)
        .and_then(|issuer| issuer.parse::<NodeId>().ok())
        .ok_or(TokenError::UnknownKey)?;
    let key = DecodingKey::from_ed_der(issuer.as_bytes());
    let mut validation = validation(&key, None, &[]);
    validation.set_required_spec_claims(&["exp"]);
    let data = decode::<TokenClaims>(text, &key, &validation)
        .map_err(|error| to_token_error(error.kind()))?;
    Ok(AuthToken::new(text, data.claims, TokenIssuer::Node(issuer)))
}

/// The token's claimed issuer, unverified.
pub(crate) fn claimed_issuer(text: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct IssuerClaim {
        iss: String,
    }
    let payload = text.split('.').nth(1)?;
    let payload = BASE64URL_NOPAD.decode(payload.as_bytes()).ok()?;
    let claim: IssuerClaim = serde_json::from_slice(&payload).ok()?;
    Some(claim.iss)
}

/// Parses a key in the format of attic's environment variables: an HS256 secret in base64, or a
/// private or public RSA key as PEM or base64-encoded PEM.
///
/// An RSA key is never used as an HMAC secret, whatever algorithm a token claims.
fn read_key(text: &str) -> Result<DecodingKey, TokenKeyError> {
    let text = text.trim();
    if text.starts_with(PEM) {
        return read_rsa(text.as_bytes());
    }
    let joined: Zeroizing<String> = Zeroizing::new(text.split_whitespace().collect());
    let decoded = BASE64.decode(joined.as_bytes());
    let decoded = Zeroizing::new(decoded.or(Err(TokenKeyError::Base64))?);
    if decoded.trim_ascii_start().starts_with(PEM.as_bytes()) {
        return read_rsa(&decoded);
    }
    if decoded.len() < SECRET_LEN_MIN {
        return Err(TokenKeyError::Short);
    }
    DecodingKey::from_secret(&decoded).map_err(|_| TokenKeyError::Short)
}

/// The public half of an RSA key in PEM.
fn read_rsa(pem: &[u8]) -> Result<DecodingKey, TokenKeyError> {
    let key = if pem.windows(PRIVATE.len()).any(|part| part == PRIVATE) {
        EncodingKey::from_rsa_pem(pem)
            .and_then(|key| Jwk::from_encoding_key(&key, Algorithm::RS256))
            .and_then(|public| DecodingKey::from_jwk(&public))
    } else {
        DecodingKey::from_rsa_pem(pem)
    };
    key.map_err(|_| TokenKeyError::Rsa)
}

fn validation(key: &DecodingKey, issuer: Option<&str>, audiences: &[String]) -> Validation {
    let algorithm = match key.family() {
        AlgorithmFamily::Hmac => Algorithm::HS256,
        AlgorithmFamily::Ed => Algorithm::EdDSA,
        _ => Algorithm::RS256,
    };
    let mut validation = time_validation(algorithm);
    validation.validate_aud = !audiences.is_empty();
    let mut required = Vec::new();
    if !audiences.is_empty() {
        validation.set_audience(audiences);
        required.push("aud");
    }
    if let Some(issuer) = issuer {
        validation.set_issuer(&[issuer]);
        required.push("iss");
    }
    // Attic accepts tokens without an expiry.
    validation.set_required_spec_claims(&required);
    validation
}

/// Validates times, with leeway for clock skew on `nbf` but none on `exp`.
pub(crate) fn time_validation(algorithm: Algorithm) -> Validation {
    let mut validation = Validation::new(algorithm);
    validation.validate_nbf = true;
    // The library applies its leeway to `exp` too. Requiring that much remaining time cancels it.
    validation.reject_tokens_expiring_in_less_than = validation.leeway + 1;
    validation
}

pub(crate) fn to_token_error(error: &ErrorKind) -> TokenError {
    match error {
        ErrorKind::ExpiredSignature => TokenError::Expired,
        ErrorKind::ImmatureSignature => TokenError::NotYetValid,
        ErrorKind::InvalidIssuer | ErrorKind::InvalidAudience => TokenError::WrongAudience,
        ErrorKind::MissingRequiredClaim(_) => TokenError::WrongAudience,
        ErrorKind::InvalidSignature => TokenError::UnknownKey,
        _ => TokenError::Malformed,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum TokenError {
    /// Not a token, or its claims cannot be parsed.
    #[error("it is malformed")]
    Malformed,
    /// Signed with a key that is not known here, or with none.
    #[error("it is not signed by a known key")]
    UnknownKey,
    #[error("it has expired")]
    Expired,
    #[error("it is not valid yet")]
    NotYetValid,
    /// The issuer or audience is wrong, or a required claim is missing.
    #[error("it is from another issuer or for another audience")]
    WrongAudience,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum TokenKeyError {
    #[error("neither PEM nor base64")]
    Base64,
    #[error("not an RSA key")]
    Rsa,
    /// A secret that could be guessed.
    #[error("a secret of fewer than {SECRET_LEN_MIN} bytes")]
    Short,
}

const HEADER: &str = r#"{"typ":"JWT","alg":"EdDSA"}"#;
/// The end of the year 9999. Tokens of nodes must have an expiry.
const NEVER: u64 = 253_402_300_799;
const PEM: &str = "-----BEGIN";
const PRIVATE: &[u8] = b"PRIVATE KEY-----";
/// The output length of HS256.
const SECRET_LEN_MIN: usize = 32;
const VERIFIED_MAX: usize = 64;

#[cfg(test)]
mod tests;
