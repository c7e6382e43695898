//! Lists the tokens that this node has issued at its admin's request, and those that it has revoked. Tokens that were
//! exchanged for an identity provider's are not listed, because any CI job could then fill the store.
//!
//! A revocation names one token, or a subject and so all tokens issued to it until then. In a cluster it is also
//! announced to the other members; `Services::rights` decides where it applies.
//!
//! **Shape** of the file: one JSON object. It holds token metadata, never a token's text.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::api::token::{TokenId, TokenRevoke, TokenView};
use crate::auth::token::AuthToken;
use crate::sys::file::{FileError, FileSecrecy, read_list, replace_file};

/// The list of issued and revoked tokens, in memory and in one file. Writes block on the disk; reads do not.
pub(crate) struct TokenStore {
    file: PathBuf,
    /// Why the file could not be parsed. If set, the revocations are unknown.
    damage: Option<String>,
    contents: RwLock<Arc<TokenStoreContents>>,
    /// Held while writing the file and replacing `contents`.
    writer: Mutex<()>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct TokenStoreContents {
    /// In the order in which they were issued.
    issued: Vec<TokenView>,
    /// The time of each revocation, in seconds since 1970. The key is a token's id, or a [`subject_id`].
    revoked: BTreeMap<TokenId, u64>,
}

impl TokenStore {
    /// Reads the store in `file`, which may be missing. If it is damaged, every token is treated as revoked.
    pub(crate) fn open(file: PathBuf) -> Result<Self, TokenStoreError> {
        let read = match read_list(&file) {
            Ok(text) => serde_json::from_str(&text).map_err(|error| error.to_string()),
            Err(error) if error.is_not_found() => Ok(TokenStoreContents::default()),
            Err(error) if error.is_damage() => Err(error.to_string()),
            Err(error) => return Err(error.into()),
        };
        let damage = read.as_ref().err().cloned();
        if let Some(damage) = damage.clone() {
            let error = TokenStoreError::Damaged(file.clone(), damage);
            tracing::error!(%error, "refusing all tokens except the admin token");
        }
        Ok(Self {
            file,
            damage,
            contents: RwLock::new(Arc::new(read.unwrap_or_default())),
            writer: Mutex::default(),
        })
    }

    /// Records a token before it is handed out, and drops tokens expired at `now`.
    ///
    /// **Errors**: the store cannot be written, or is full; then the token must not be handed out.
    pub(crate) fn issue(&self, token: TokenView, now: u64) -> Result<(), TokenStoreError> {
        self.update(|contents| {
            contents.issued.retain(|issued| issued.expires_at > now);
            if contents.issued.len() >= ISSUED_MAX {
                return Err(TokenStoreError::Full(ISSUED_MAX));
            }
            contents.issued.push(token);
            Ok(())
        })
    }

    /// Revokes one token, or all tokens issued to a subject up to `now`.
    ///
    /// **Errors**: the store cannot be written, or is full; nothing is revoked then.
    pub(crate) fn revoke(&self, target: &TokenRevoke, now: u64) -> Result<(), TokenStoreError> {
        self.update(|contents| {
            if contents.revoked.len() >= REVOKED_MAX {
                return Err(TokenStoreError::Full(REVOKED_MAX));
            }
            let id = match target {
                TokenRevoke::Id(id) => *id,
                TokenRevoke::Subject(subject) => subject_id(subject),
            };
            contents.revoked.insert(id, now);
            Ok(())
        })
    }

    /// Whether a token was revoked here. Always true if the file is damaged, because the revocations are then unknown.
    pub(crate) fn has_revoked(&self, token: &AuthToken) -> bool {
        let contents = self.contents();
        let revoked_at = |id| contents.revoked.get(&id).copied();
        self.damage.is_some()
            || revocation_ids(token)
                .any(|id| revoked_at(id).is_some_and(|at| revocation_covers(token, id, at)))
    }

    pub(crate) fn subject_revoked_at(&self, subject: &str) -> Option<u64> {
        self.contents().revoked.get(&subject_id(subject)).copied()
    }

    /// Tokens issued here and unexpired at `now`, including revoked ones.
    pub(crate) fn list(&self, now: u64) -> Vec<TokenView> {
        let contents = self.contents();
        let mut tokens = contents.issued.clone();
        tokens.retain(|token| token.expires_at > now);
        for token in &mut tokens {
            let subject_revoked_at = contents.revoked.get(&subject_id(&token.subject));
            let of_subject = subject_revoked_at.filter(|at| token.issued_at <= **at);
            token.revoked_at = contents.revoked.get(&token.id).or(of_subject).copied();
        }
        tokens
    }

    pub(crate) fn revocations(&self) -> Vec<(TokenId, u64)> {
        self.contents().revoked.clone().into_iter().collect()
    }

    /// Changes a copy and saves it before readers see it. A damaged file is never overwritten.
    fn update(
        &self,
        change: impl FnOnce(&mut TokenStoreContents) -> Result<(), TokenStoreError>,
    ) -> Result<(), TokenStoreError> {
        if let Some(damage) = &self.damage {
            return Err(TokenStoreError::Damaged(self.file.clone(), damage.clone()));
        }
        let _writing = self.writer.lock();
        let mut changed = TokenStoreContents::clone(&self.contents());
        change(&mut changed)?;
        let text = serde_json::to_string_pretty(&changed).expect("plain data") + "\n";
        replace_file(&self.file, &text, FileSecrecy::Secret)?;
        *self.contents.write() = Arc::new(changed);
        Ok(())
    }

    /// The current snapshot. Never waits for a writer.
    fn contents(&self) -> Arc<TokenStoreContents> {
        Arc::clone(&self.contents.read())
    }
}

/// The ids under which `token` can be revoked: its own, that of a token it was derived from, and its subject's.
pub(crate) fn revocation_ids(token: &AuthToken) -> impl Iterator<Item = TokenId> {
    let subject = token.subject.as_deref().map(subject_id);
    token.ids().chain(subject)
}

/// Whether revoking `id` at time `at` covers `token`. Revoking a subject does not cover tokens issued later.
pub(crate) fn revocation_covers(token: &AuthToken, id: TokenId, at: u64) -> bool {
    token.ids().any(|own| own == id) || token.issued_at.is_none_or(|issued_at| issued_at <= at)
}

/// The id under which a subject is revoked.
pub(crate) fn subject_id(subject: &str) -> TokenId {
    let hash = blake3::derive_key("attic-node subject of tokens 1", subject.as_bytes());
    TokenId::from_bytes(*hash.first_chunk().expect("16 of 32 bytes"))
}

#[derive(Debug, Error)]
pub enum TokenStoreError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(
        "token revocation list {} is damaged ({}): restore it from a backup, or delete it \
         to drop its revocations, then restart the node",
        .0.display(), .1
    )]
    Damaged(PathBuf, String),
    #[error("the token store already has {0} entries")]
    Full(usize),
}

/// Most unexpired tokens issued by one node.
const ISSUED_MAX: usize = 16_384;
/// Most revocations. They are never dropped, because any of them may be for a token that never expires.
const REVOKED_MAX: usize = 65_536;

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use super::*;
    use crate::api::rights::CacheRights;
    use crate::auth::token::TokenIssuer;

    fn token(text: &str, subject: &str, issued_at: u64) -> AuthToken {
        AuthToken {
            id: TokenId::of(text),
            text: text.into(),
            subject: Some(subject.to_owned()),
            issued_at: Some(issued_at),
            expires_at: Some(1000),
            caches: CacheRights::default(),
            issuer: TokenIssuer::Configured(0),
            parent: None,
        }
    }

    #[test]
    fn revocations_persist_and_spare_later_tokens_of_a_subject() {
        let dir = tempfile::tempdir().unwrap();
        let open = || TokenStore::open(dir.path().join("tokens.json")).unwrap();
        let store = open();
        let first = token("a", "ci", 5);
        let second = token("b", "ci", 5);
        assert!(!store.has_revoked(&first));
        store.revoke(&TokenRevoke::Id(first.id), 10).unwrap();
        assert!(open().has_revoked(&first) && !open().has_revoked(&second));
        store
            .revoke(&TokenRevoke::Subject("ci".to_owned()), 10)
            .unwrap();
        let store = open();
        assert!(store.has_revoked(&second));
        assert!(!store.has_revoked(&token("c", "ci", 11)));
        assert!(!store.has_revoked(&token("d", "other", 5)));
        let undated = AuthToken {
            issued_at: None,
            ..token("e", "ci", 0)
        };
        assert!(store.has_revoked(&undated), "its issue time is unknown");
    }

    /// Issuing and revoking block on the disk, which must not delay token checks.
    #[test]
    fn token_checks_do_not_wait_for_writes() {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(TokenStore::open(dir.path().join("tokens.json")).unwrap());
        let reader = Arc::clone(&store);
        let (sender, receiver) = mpsc::channel();
        let mut result = None;
        let change = store.update(|_| {
            thread::spawn(move || sender.send(reader.has_revoked(&token("a", "ci", 5))));
            result = receiver.recv_timeout(Duration::from_secs(10)).ok();
            Ok(())
        });
        change.unwrap();
        assert_eq!(result, Some(false));
    }

    /// With a damaged file the node still serves, but refuses any token it may have revoked.
    #[test]
    fn a_damaged_file_refuses_all_tokens_and_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("tokens.json");
        for damaged in [&b"{\"issued\": 1}"[..], b"{\"issued\": [], \"rev", b"\xff"] {
            std::fs::write(&file, damaged).unwrap();
            let store = TokenStore::open(file.clone()).unwrap();
            assert!(store.has_revoked(&token("a", "ci", 5)));
            let revoked = store.revoke(&TokenRevoke::Subject("ci".to_owned()), 10);
            let error = revoked.unwrap_err().to_string();
            assert!(
                error.contains("tokens.json") && error.contains("delete"),
                "{error}"
            );
            assert_eq!(std::fs::read(&file).unwrap(), damaged);
        }
    }

    #[test]
    fn a_long_file_is_read_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let open = || TokenStore::open(dir.path().join("tokens.json")).unwrap();
        let revoked = (0..10_000).map(|number| (TokenId::of(&number.to_string()), 10));
        let written = open().update(|contents| {
            contents.revoked.extend(revoked);
            Ok(())
        });
        written.unwrap();
        let store = open();
        assert!(store.has_revoked(&token("9999", "ci", 5)));
        assert!(!store.has_revoked(&token("other", "ci", 5)));
    }
}
