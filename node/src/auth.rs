//! Authenticates callers by the admin token, which allows everything, or by a client token with rights on some caches.
//!
//! Authentication needs only the `Authorization` header and cluster membership. It runs before any lookup, so a
//! response to an unauthenticated caller cannot depend on stored data. `Services::rights` later resolves the rights.

use std::fmt::{Debug, Formatter, Result as FmtResult};
use std::path::Path;
use std::sync::Arc;

use attic_p2p::membership::scopes::CachePattern;
use data_encoding::{BASE64, HEXLOWER};
use parking_lot::RwLock;

use crate::auth::token::{AuthToken, TokenError, TokenKeys};
use crate::sys::file::{FileError, FileSecrecy, read_secret, replace_file};
use crate::sys::random::random;

pub(crate) mod key_files;
pub(crate) mod oidc;
pub(crate) mod pushers;
pub(crate) mod token;
pub(crate) mod token_store;

/// Turns a request's credentials into a [`Caller`], using the admin token and the keys that verify other tokens.
pub(crate) struct Authenticator {
    pub(crate) admin: AdminToken,
    pub(crate) keys: Arc<RwLock<TokenKeys>>,
}

/// The node's admin token, kept as a digest.
///
/// **Shape** of its file: 64 lower-case hexadecimal digits and a newline.
pub(crate) struct AdminToken(blake3::Hash);

/// The sender of a request, by its credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    Admin,
    /// A client token with a valid signature. Whether it was revoked is checked later.
    Token(Box<AuthToken>),
    Anonymous,
    Invalid(TokenError),
}

impl Caller {
    /// Whether the caller may create caches of any name. If not, the caches that it creates are a tenant's.
    pub(crate) fn may_create_any_name(&self) -> bool {
        match self {
            Self::Admin => true,
            Self::Token(token) => {
                token.caches.entries().iter().any(|(pattern, rights)| {
                    rights.create && CachePattern::any().is_within(pattern)
                })
            }
            Self::Anonymous | Self::Invalid(_) => false,
        }
    }

    /// Whether the caller is a tenant: its token may create caches, but only of some names.
    pub(crate) fn is_tenant(&self) -> bool {
        let Self::Token(token) = self else {
            return false;
        };
        let mut entries = token.caches.entries().iter();
        entries.any(|(_, rights)| rights.create) && !self.may_create_any_name()
    }
}

impl Authenticator {
    /// Authenticates an `Authorization` header: `Bearer <token>`, or `Basic` with the token as password.
    pub(crate) fn authenticate(&self, authorization: Option<&[u8]>) -> Caller {
        let Some(value) = authorization else {
            return Caller::Anonymous;
        };
        match strip_scheme(value, b"bearer") {
            Some(token) => self.identify(token),
            None => self.identify(&basic_password(value).unwrap_or_default()),
        }
    }

    pub(crate) fn identify(&self, token: &[u8]) -> Caller {
        if token.is_empty() {
            return Caller::Invalid(TokenError::Malformed);
        }
        if self.admin.matches(token) {
            return Caller::Admin;
        }
        let text = std::str::from_utf8(token);
        let token = text.map_err(|_| TokenError::Malformed);
        match token.and_then(|text| self.keys.read().verify(text)) {
            Ok(token) => Caller::Token(Box::new(token)),
            Err(error) => Caller::Invalid(error),
        }
    }
}

impl AdminToken {
    /// Reads the token in `file`, creating one if it is missing or damaged.
    ///
    /// **Errors**: a file that others may read, or that cannot be used.
    pub(crate) fn load_or_create(file: &Path) -> Result<Self, FileError> {
        let text = match read_secret(file) {
            Err(error) if error.is_not_found() => Self::create(file)?,
            Err(error) if error.is_damage() => Self::replace(file)?,
            Ok(text) if !is_header_safe(text.trim()) => Self::replace(file)?,
            read => read?,
        };
        Ok(Self::new(text.trim()))
    }

    fn replace(file: &Path) -> Result<String, FileError> {
        tracing::warn!(file = %file.display(), "admin token file is damaged, generating a new token");
        Self::create(file)
    }

    fn create(file: &Path) -> Result<String, FileError> {
        let token = HEXLOWER.encode(&random::<32>()) + "\n";
        replace_file(file, &token, FileSecrecy::Secret)?;
        Ok(token)
    }

    fn new(token: &str) -> Self {
        Self(blake3::hash(token.as_bytes()))
    }

    /// Whether `token` is the admin token, compared in constant time.
    fn matches(&self, token: &[u8]) -> bool {
        blake3::hash(token) == self.0
    }
}

impl Debug for AdminToken {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.write_str("AdminToken")
    }
}

fn is_header_safe(text: &str) -> bool {
    !text.is_empty() && !text.contains(char::is_control)
}

fn basic_password(value: &[u8]) -> Option<Vec<u8>> {
    let pair = BASE64.decode(strip_scheme(value, b"basic")?).ok()?;
    let colon = pair.iter().position(|byte| *byte == b':')?;
    Some(pair[colon + 1..].to_vec())
}

/// The credentials after the scheme `name`, which is matched case-insensitively.
fn strip_scheme<'a>(value: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (head, rest) = value.split_at_checked(name.len())?;
    let rest = rest.strip_prefix(b" ")?.trim_ascii();
    head.eq_ignore_ascii_case(name).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authenticator(token: &str) -> Authenticator {
        Authenticator {
            admin: AdminToken::new(token),
            keys: Arc::default(),
        }
    }

    #[test]
    fn a_token_is_made_once_and_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("admin-token");
        let first = AdminToken::load_or_create(&file).unwrap();
        let text = read_secret(&file).unwrap();
        assert_eq!(text.trim().len(), 64);
        let again = AdminToken::load_or_create(&file).unwrap();
        assert_eq!(first.0, again.0);
        assert!(again.matches(text.trim().as_bytes()));
        assert!(!format!("{first:?}").contains(text.trim()));
    }

    #[test]
    fn a_damaged_token_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("admin-token");
        for damaged in [&b""[..], b"\0\0\0\0", b"\xff\xfe\xfd"] {
            std::fs::remove_file(&file).ok();
            replace_file(&file, "", FileSecrecy::Secret).unwrap();
            std::fs::write(&file, damaged).unwrap();
            let made = AdminToken::load_or_create(&file).unwrap();
            assert!(made.matches(read_secret(&file).unwrap().trim().as_bytes()));
        }
    }

    #[test]
    fn authorization_forms() {
        let authenticator = authenticator("secret");
        let basic = |pair: &str| format!("Basic {}", BASE64.encode(pair.as_bytes()));
        let stranger = Caller::Invalid(TokenError::Malformed);
        let rows = [
            ("Bearer secret".to_owned(), Caller::Admin),
            ("bearer  secret ".to_owned(), Caller::Admin),
            (basic("anyone:secret"), Caller::Admin),
            (basic(":secret"), Caller::Admin),
            (basic("secret"), stranger.clone()),
            (basic("secret:"), stranger.clone()),
            (basic("a:b:secret"), stranger.clone()),
            ("Basic !!!".to_owned(), stranger.clone()),
            ("Bearer".to_owned(), stranger.clone()),
            ("Bearer ".to_owned(), stranger.clone()),
            ("Bearer secret2".to_owned(), stranger.clone()),
            ("Digest secret".to_owned(), stranger.clone()),
            (String::new(), stranger),
        ];
        for (value, caller) in rows {
            let found = authenticator.authenticate(Some(value.as_bytes()));
            assert_eq!(found, caller, "{value}");
        }
        assert_eq!(authenticator.authenticate(None), Caller::Anonymous);
    }

    #[test]
    fn an_empty_admin_token_never_matches() {
        let authenticator = authenticator("");
        for value in ["Bearer ", "Basic Og==", ""] {
            let caller = authenticator.authenticate(Some(value.as_bytes()));
            assert_eq!(caller, Caller::Invalid(TokenError::Malformed));
        }
    }
}
