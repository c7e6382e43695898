//! API types for issuing, inspecting and revoking client tokens.

use std::fmt::{Debug, Display, Formatter, Result as FmtResult};

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

/// A cache's name in which `*` stands for anything.
pub use attic_p2p::membership::scopes::CachePattern;

pub use crate::api::rights::{CacheRights, Rights};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenCreateRequest {
    /// A human-readable name for the token's user; tokens can be revoked by subject.
    pub subject: String,
    pub validity_seconds: u64,
    pub caches: CacheRights,
}

/// A newly issued token. No other response includes its text.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenCreateReply {
    /// The bearer token. Anyone holding it has its rights.
    pub token: String,
    /// The stored metadata.
    #[serde(flatten)]
    pub view: TokenView,
}

/// A token that may only pull, and that becomes invalid with the token from which it was derived.
#[derive(Clone, Serialize, Deserialize)]
pub struct DerivedTokenReply {
    pub token: String,
}

/// The metadata a node stores for a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenView {
    pub id: TokenId,
    /// The name of the token's user.
    pub subject: String,
    /// Seconds since 1970.
    pub issued_at: u64,
    /// Seconds since 1970.
    pub expires_at: u64,
    pub caches: CacheRights,
    /// Time of revocation, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked_at: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenRevoke {
    Id(TokenId),
    /// All tokens issued to this subject so far, by any issuer.
    Subject(String),
}

/// Exchanges an OpenID Connect token, such as a CI job's, for a node token with the same issue time.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenExchangeRequest {
    /// The provider's token.
    pub token: String,
}

/// Checks a token's validity and rights on this node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenInspectRequest {
    /// Its text.
    pub token: String,
}

/// A token's validity and rights on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenReport {
    /// The token's id, for `revoke`.
    pub id: TokenId,
    /// Why the token is refused; absent if valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused_because: Option<String>,
    /// The name of the token's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// Seconds since 1970; never, if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<u64>,
    /// The rights the token claims.
    #[serde(default)]
    pub caches: CacheRights,
}

/// A non-secret token identifier: a prefix of the BLAKE3 hash of the token's text.
///
/// **Shape** as text: 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TokenId([u8; 16]);

impl TokenId {
    pub fn of(token: &str) -> Self {
        let hash = blake3::hash(token.trim().as_bytes());
        Self(*hash.as_bytes().first_chunk().expect("16 of 32 bytes"))
    }

    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl Display for TokenId {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl Debug for TokenId {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        Display::fmt(self, f)
    }
}

impl TryFrom<String> for TokenId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, &'static str> {
        let bytes = HEXLOWER.decode(text.as_bytes()).ok();
        let id = bytes.and_then(|bytes| bytes.try_into().ok()).map(Self);
        id.ok_or("not the id of a token: 32 hexadecimal digits")
    }
}

impl From<TokenId> for String {
    fn from(id: TokenId) -> String {
        id.to_string()
    }
}
