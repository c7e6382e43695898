//! Request and response types for client tokens.

use serde::{Deserialize, Serialize};

/// A cache's name in which `*` stands for anything.
pub use attic_p2p::membership::scopes::Pattern as CachePattern;

pub use crate::auth::rights::{CacheRights, Rights};
pub use crate::auth::token::TokenId;

/// Issues a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenCreate {
    /// Human-readable name of the holder; tokens can be revoked by subject.
    pub subject: String,
    /// Lifetime in seconds.
    pub validity_seconds: u64,
    /// The rights granted.
    pub caches: CacheRights,
}

/// A newly issued token. No other response includes its text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenCreated {
    /// The bearer token. Anyone holding it has its rights.
    pub token: String,
    /// The stored metadata.
    #[serde(flatten)]
    pub view: TokenView,
}

/// The metadata a node stores for a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenView {
    /// The token's id.
    pub id: TokenId,
    /// The holder's name.
    pub subject: String,
    /// Seconds since 1970.
    pub issued_at: u64,
    /// Seconds since 1970.
    pub expires_at: u64,
    /// The rights granted.
    pub caches: CacheRights,
    /// Time of revocation, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked_at: Option<u64>,
}

/// The target of a revocation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenRevoke {
    /// The token with this id.
    Id(TokenId),
    /// All tokens issued to this subject so far, by any issuer.
    Subject(String),
}

/// Exchanges an identity provider's token for a node token with the same issue time. Needs no other
/// token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenExchange {
    /// The provider's token.
    pub token: String,
}

/// Checks a token's validity and rights on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenInspect {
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
    /// The holder's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// Seconds since 1970; never, if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<u64>,
    /// The rights the token claims.
    #[serde(default)]
    pub caches: CacheRights,
}
