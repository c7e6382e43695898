//! Exchanges OpenID Connect tokens for short-lived node tokens.
//!
//! A build service gets a token from its identity provider, with claims such as the repository being built. The
//! configuration maps these claims to rights. A provider's keys are fetched when they are old or a token names an
//! unknown key, so that a rotation is noticed, but at most every [`FETCH_PAUSE`].

use std::time::Duration;

use attic_p2p::membership::scopes::glob;
use attic_store::http_client::ProxySettings;
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, DecodingKey, decode, decode_header};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use thiserror::Error;
use tokio::sync::Mutex;
use tokio::time::Instant;
use url::Url;

use crate::api::rights::CacheRights;
use crate::auth::token::{TokenError, claimed_issuer, time_validation, to_token_error};
use crate::config::OidcConfig;
use crate::sys::http_client::{DownloadClient, FetchError};
use crate::sys::tls::client_config;

pub(crate) struct OidcProviders {
    providers: Vec<OidcProvider>,
    client: DownloadClient,
}

struct OidcProvider {
    config: OidcConfig,
    /// Locked during a fetch.
    keys: Mutex<CachedKeySet>,
}

#[derive(Default)]
struct CachedKeySet {
    set: Vec<Jwk>,
    fetched_at: Option<Instant>,
    /// This is also set by a fetch that fails or is cancelled, so that callers cannot trigger unlimited fetches.
    attempted_at: Option<Instant>,
}

/// The identity and rights a provider's token grants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OidcGrant {
    pub(crate) subject: String,
    /// Seconds since 1970; 0 if the token has no `iat`.
    pub(crate) issued_at: u64,
    pub(crate) caches: CacheRights,
}

/// Why a provider's token was refused. Logged, but not disclosed to the caller.
#[derive(Debug, Error)]
pub(crate) enum OidcError {
    #[error("no provider is configured for this issuer")]
    Issuer,
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("claim {0} does not match")]
    Claim(String),
    #[error("fetch provider keys")]
    Fetch(#[from] FetchError),
    #[error("invalid discovery document or key set")]
    InvalidDocument,
}

impl OidcProviders {
    pub(crate) fn new(providers: &[OidcConfig], proxies: ProxySettings) -> Self {
        let provider = |config: &OidcConfig| OidcProvider {
            config: config.clone(),
            keys: Mutex::default(),
        };
        let tls = client_config(Vec::new());
        Self {
            providers: providers.iter().map(provider).collect(),
            client: DownloadClient::new(tls, proxies, FETCH_TIMEOUT, FETCH_TIMEOUT),
        }
    }

    /// Verifies a token with the first provider that matches its issuer and claims. Dropping the future cancels that.
    ///
    /// **Errors**: the refusal from the last provider tried.
    pub(crate) async fn verify(&self, token: &str) -> Result<OidcGrant, OidcError> {
        let issuer = claimed_issuer(token).ok_or(TokenError::Malformed)?;
        let mut refused = OidcError::Issuer;
        for provider in &self.providers {
            if provider.config.issuer != issuer {
                continue;
            }
            match provider.verify(token, &self.client).await {
                Ok(grant) => return Ok(grant),
                Err(error) => refused = error,
            }
        }
        Err(refused)
    }
}

impl OidcProvider {
    async fn verify(&self, token: &str, client: &DownloadClient) -> Result<OidcGrant, OidcError> {
        let header = decode_header(token).map_err(|_| TokenError::Malformed)?;
        let algorithm = header.alg;
        if !ALGORITHMS.contains(&algorithm) {
            return Err(TokenError::UnknownKey.into());
        }
        let key = self.key(header.kid.as_deref(), client).await?;
        let key = DecodingKey::from_jwk(&key).map_err(|_| OidcError::InvalidDocument)?;
        let mut validation = time_validation(algorithm);
        validation.set_issuer(&[&self.config.issuer]);
        validation.set_audience(&[&self.config.audience]);
        validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        let claims = decode::<Map<String, Value>>(token, &key, &validation)
            .map_err(|error| to_token_error(error.kind()))?
            .claims;
        let mut required = self.config.claims.iter();
        if let Some((name, _)) =
            required.find(|(name, pattern)| !claim_matches(&claims, name, pattern))
        {
            return Err(OidcError::Claim(name.clone()));
        }
        let subject = claims.get("sub").and_then(Value::as_str);
        Ok(OidcGrant {
            subject: subject.ok_or(TokenError::Malformed)?.to_owned(),
            issued_at: claims.get("iat").and_then(Value::as_u64).unwrap_or(0),
            caches: self.config.caches.clone(),
        })
    }

    /// The key that a token names, or the only one there is.
    async fn key(&self, id: Option<&str>, client: &DownloadClient) -> Result<Jwk, OidcError> {
        let mut keys = self.keys.lock().await;
        keys.find_or_fetch(id, self.fetch_keys(client)).await
    }

    /// Fetches the provider's discovery document, and then the key set that it links to.
    async fn fetch_keys(&self, client: &DownloadClient) -> Result<Vec<Jwk>, OidcError> {
        #[derive(Deserialize)]
        struct DiscoveryDocument {
            issuer: String,
            jwks_uri: String,
        }
        let issuer = &self.config.issuer;
        let parse = |url: &str| Url::parse(url).or(Err(OidcError::InvalidDocument));
        let base = issuer.trim_end_matches('/');
        let url = parse(&format!("{base}/.well-known/openid-configuration"))?;
        let discovery: DiscoveryDocument = fetch_json(client, &url).await?;
        let keys = parse(&discovery.jwks_uri)?;
        // Keys over plain HTTP could be forged, so they are accepted only if the issuer is configured with HTTP too.
        let is_safe = keys.scheme() == "https" || url.scheme() == "http";
        if discovery.issuer != *issuer || !is_safe {
            return Err(OidcError::InvalidDocument);
        }
        let set: JwkSet = fetch_json(client, &keys).await?;
        Ok(set.keys)
    }
}

impl CachedKeySet {
    async fn find_or_fetch(
        &mut self,
        id: Option<&str>,
        fetch: impl Future<Output = Result<Vec<Jwk>, OidcError>>,
    ) -> Result<Jwk, OidcError> {
        let is_paused = self
            .attempted_at
            .is_some_and(|at| at.elapsed() <= FETCH_PAUSE);
        if self.find(id).is_none() && !is_paused {
            self.attempted_at = Some(Instant::now());
            self.set = fetch.await?;
            self.fetched_at = self.attempted_at;
        }
        Ok(self.find(id).ok_or(TokenError::UnknownKey)?)
    }

    /// Old keys are ignored, so that a withdrawn one does not stay valid while the provider is unreachable.
    fn find(&self, id: Option<&str>) -> Option<Jwk> {
        if self.fetched_at?.elapsed() >= KEYS_AGE_MAX {
            return None;
        }
        let found = match (id, &self.set[..]) {
            (None, [only]) => Some(only),
            (None, _) => None,
            (Some(_), keys) => keys.iter().find(|key| key.common.key_id.as_deref() == id),
        };
        found.cloned()
    }
}

async fn fetch_json<T: DeserializeOwned>(
    client: &DownloadClient,
    url: &Url,
) -> Result<T, OidcError> {
    let text = client.fetch(url, DOCUMENT_LEN_MAX).await?;
    let text = text.ok_or(OidcError::InvalidDocument)?;
    serde_json::from_slice(&text).map_err(|_| OidcError::InvalidDocument)
}

/// Whether a claim matches the glob `pattern`; for a list, whether any item does.
fn claim_matches(claims: &Map<String, Value>, name: &str, pattern: &str) -> bool {
    let matches_pattern = |value: &Value| match value {
        Value::String(text) => glob(pattern.as_bytes(), text.as_bytes()),
        Value::Bool(_) | Value::Number(_) => glob(pattern.as_bytes(), value.to_string().as_bytes()),
        Value::Null | Value::Array(_) | Value::Object(_) => false,
    };
    match claims.get(name) {
        Some(Value::Array(items)) => items.iter().any(matches_pattern),
        value => value.is_some_and(matches_pattern),
    }
}

/// Only asymmetric algorithms are accepted, because a published key cannot be a shared secret.
const ALGORITHMS: &[Algorithm] = &[
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::ES256,
    Algorithm::ES384,
    Algorithm::EdDSA,
];
/// How long keys are cached, and so how long a withdrawn key stays valid.
const KEYS_AGE_MAX: Duration = Duration::from_mins(5);
const FETCH_PAUSE: Duration = Duration::from_secs(10);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const DOCUMENT_LEN_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failed_fetch_neither_shortens_nor_extends_the_life_of_known_keys() {
        let key: Jwk =
            serde_json::from_value(json!({"kty": "oct", "k": "AA", "kid": "known"})).unwrap();
        let outage = async || Err(OidcError::InvalidDocument);
        let mut keys = CachedKeySet::default();
        let fetched = keys.find_or_fetch(Some("known"), async { Ok(vec![key]) });
        fetched.await.unwrap();

        advance(KEYS_AGE_MAX - FETCH_PAUSE).await;
        let unknown = keys.find_or_fetch(Some("unknown"), outage()).await;
        assert!(matches!(unknown, Err(OidcError::InvalidDocument)));
        assert!(keys.find_or_fetch(Some("known"), outage()).await.is_ok());

        advance(FETCH_PAUSE).await;
        assert!(keys.find_or_fetch(Some("known"), outage()).await.is_err());
    }
}
