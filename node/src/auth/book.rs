//! Tokens this node issued at its admin's request, and tokens it revoked. Exchanged tokens are not
//! recorded: any build job at the provider could fill the book.
//!
//! In a cluster, a revocation is also written to the node's log; see
//! `Services::rights` for where it applies.
//!
//! **Shape** of the file: one JSON object. It holds token metadata, never a token's text.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::api::token::{TokenId, TokenRevoke, TokenView};
use crate::auth::token::Token;
use crate::sys::data_dir::{FileError, Secrecy, read_list, replace_file};

/// Writes block on the disk; reads do not.
pub(crate) struct TokenBook {
    file: PathBuf,
    /// Why the file could not be parsed. If set, the revocations are unknown.
    damage: Option<String>,
    pages: RwLock<Arc<Pages>>,
    /// Held while writing the file and replacing `pages`.
    writer: Mutex<()>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Pages {
    /// In the order in which they were issued.
    issued: Vec<TokenView>,
    /// Revocation times, in seconds since 1970.
    revoked: BTreeMap<TokenId, u64>,
}

impl TokenBook {
    /// Reads the book in `file`, which may be missing. If it is damaged, every token is treated as
    /// revoked.
    pub(crate) fn open(file: PathBuf) -> Result<TokenBook, BookError> {
        let read = match read_list(&file) {
            Ok(text) => serde_json::from_str(&text).map_err(|error| error.to_string()),
            Err(error) if error.is_not_found() => Ok(Pages::default()),
            Err(error) if error.is_damage() => Err(error.to_string()),
            Err(error) => return Err(error.into()),
        };
        let damage = read.as_ref().err().cloned();
        if let Some(damage) = damage.clone() {
            let error = BookError::Damaged(file.clone(), damage);
            tracing::error!(%error, "refusing all tokens except the admin token");
        }
        Ok(TokenBook {
            file,
            damage,
            pages: RwLock::new(Arc::new(read.unwrap_or_default())),
            writer: Mutex::default(),
        })
    }

    /// Records a token before it is handed out, and drops tokens expired at `now`.
    ///
    /// **Errors**: the book cannot be written, or is full; then the token must not be handed out.
    pub(crate) fn issue(&self, token: TokenView, now: u64) -> Result<(), BookError> {
        self.change(|pages| {
            pages.issued.retain(|issued| issued.expires_at > now);
            if pages.issued.len() >= ISSUED_MAX {
                return Err(BookError::Full(ISSUED_MAX));
            }
            pages.issued.push(token);
            Ok(())
        })
    }

    /// Revokes one token, or all tokens issued to a subject up to `now`.
    ///
    /// **Errors**: the book cannot be written, or is full; nothing is revoked then.
    pub(crate) fn revoke(&self, target: &TokenRevoke, now: u64) -> Result<(), BookError> {
        self.change(|pages| {
            if pages.revoked.len() >= REVOKED_MAX {
                return Err(BookError::Full(REVOKED_MAX));
            }
            let mark = match target {
                TokenRevoke::Id(id) => *id,
                TokenRevoke::Subject(subject) => mark_of_subject(subject),
            };
            pages.revoked.insert(mark, now);
            Ok(())
        })
    }

    /// Whether a token was revoked here, or may have been.
    pub(crate) fn has_revoked(&self, token: &Token) -> bool {
        let pages = self.pages();
        let since = |mark| pages.revoked.get(&mark).copied();
        self.damage.is_some()
            || marks_of(token).any(|mark| since(mark).is_some_and(|at| counts_for(token, mark, at)))
    }

    /// When a subject was revoked here last.
    pub(crate) fn subject_revoked_at(&self, subject: &str) -> Option<u64> {
        self.pages().revoked.get(&mark_of_subject(subject)).copied()
    }

    /// Tokens issued here and unexpired at `now`, including revoked ones.
    pub(crate) fn list(&self, now: u64) -> Vec<TokenView> {
        let pages = self.pages();
        let mut tokens = pages.issued.clone();
        tokens.retain(|token| token.expires_at > now);
        for token in &mut tokens {
            let of_subject = pages.revoked.get(&mark_of_subject(&token.subject));
            let of_subject = of_subject.filter(|at| token.issued_at <= **at);
            token.revoked_at = pages.revoked.get(&token.id).or(of_subject).copied();
        }
        tokens
    }

    /// All local revocations.
    pub(crate) fn revoked(&self) -> Vec<(TokenId, u64)> {
        self.pages().revoked.clone().into_iter().collect()
    }

    fn change(
        &self,
        change: impl FnOnce(&mut Pages) -> Result<(), BookError>,
    ) -> Result<(), BookError> {
        if let Some(damage) = &self.damage {
            return Err(BookError::Damaged(self.file.clone(), damage.clone()));
        }
        let _writing = self.writer.lock();
        let mut changed = Pages::clone(&self.pages());
        change(&mut changed)?;
        let text = serde_json::to_string_pretty(&changed).expect("plain data") + "\n";
        replace_file(&self.file, &text, Secrecy::Secret)?;
        *self.pages.write() = Arc::new(changed);
        Ok(())
    }

    /// The current snapshot. Never waits for a writer.
    fn pages(&self) -> Arc<Pages> {
        Arc::clone(&self.pages.read())
    }
}

/// The ids under which `token` can be revoked: its own and its subject's.
pub(crate) fn marks_of(token: &Token) -> impl Iterator<Item = TokenId> {
    let subject = token.subject.as_deref().map(mark_of_subject);
    [token.id].into_iter().chain(subject)
}

/// Whether revoking `mark` at time `at` covers `token`. Revoking a subject does not cover tokens
/// issued later.
pub(crate) fn counts_for(token: &Token, mark: TokenId, at: u64) -> bool {
    mark == token.id || token.issued_at.is_none_or(|issued_at| issued_at <= at)
}

/// The id under which a subject is revoked.
pub(crate) fn mark_of_subject(subject: &str) -> TokenId {
    let hash = blake3::derive_key("attic-node subject of tokens 1", subject.as_bytes());
    TokenId::from_bytes(*hash.first_chunk().expect("16 of 32 bytes"))
}

/// An error from the token book.
#[derive(Debug, Error)]
pub enum BookError {
    /// The file cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The file is damaged, with the cause.
    #[error(
        "token revocation list {} is damaged ({}): restore it from a backup, or delete it \
         to drop its revocations, then restart the node",
        .0.display(), .1
    )]
    Damaged(PathBuf, String),
    /// The entry limit is reached.
    #[error("the token book already has {0} entries")]
    Full(usize),
}

/// Most unexpired tokens issued by one node.
const ISSUED_MAX: usize = 16_384;
/// Most revocations. Any of them may be for a token that never expires.
const REVOKED_MAX: usize = 65_536;

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use super::*;
    use crate::api::rights::CacheRights;
    use crate::auth::token::Issuer;

    fn token(text: &str, subject: &str, issued_at: u64) -> Token {
        Token {
            id: TokenId::of(text),
            text: text.into(),
            subject: Some(subject.to_owned()),
            issued_at: Some(issued_at),
            expires_at: Some(1000),
            caches: CacheRights::default(),
            issuer: Issuer::Configured,
        }
    }

    #[test]
    fn c12_revocations_persist_and_spare_later_tokens_of_a_subject() {
        let dir = tempfile::tempdir().unwrap();
        let open = || TokenBook::open(dir.path().join("tokens.json")).unwrap();
        let book = open();
        let (first, second) = (token("a", "ci", 5), token("b", "ci", 5));
        assert!(!book.has_revoked(&first));
        book.revoke(&TokenRevoke::Id(first.id), 10).unwrap();
        assert!(open().has_revoked(&first) && !open().has_revoked(&second));
        book.revoke(&TokenRevoke::Subject("ci".to_owned()), 10)
            .unwrap();
        let book = open();
        assert!(book.has_revoked(&second));
        assert!(!book.has_revoked(&token("c", "ci", 11)));
        assert!(!book.has_revoked(&token("d", "other", 5)));
        let undated = Token {
            issued_at: None,
            ..token("e", "ci", 0)
        };
        assert!(book.has_revoked(&undated), "its issue time is unknown");
    }

    /// Issuing and revoking block on the disk, which must not delay token checks.
    #[test]
    fn c12_token_checks_do_not_wait_for_writes() {
        let dir = tempfile::tempdir().unwrap();
        let book = Arc::new(TokenBook::open(dir.path().join("tokens.json")).unwrap());
        let asked = Arc::clone(&book);
        let (sender, receiver) = mpsc::channel();
        let mut answer = None;
        let change = book.change(|_| {
            thread::spawn(move || sender.send(asked.has_revoked(&token("a", "ci", 5))));
            answer = receiver.recv_timeout(Duration::from_secs(10)).ok();
            Ok(())
        });
        change.unwrap();
        assert_eq!(answer, Some(false));
    }

    /// With a damaged book the node still serves, but refuses any token it may have revoked.
    #[test]
    fn c12_a_damaged_book_refuses_all_tokens_and_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("tokens.json");
        for damaged in [&b"{\"issued\": 1}"[..], b"{\"issued\": [], \"rev", b"\xff"] {
            std::fs::write(&file, damaged).unwrap();
            let book = TokenBook::open(file.clone()).unwrap();
            assert!(book.has_revoked(&token("a", "ci", 5)));
            let revoked = book.revoke(&TokenRevoke::Subject("ci".to_owned()), 10);
            let error = revoked.unwrap_err().to_string();
            assert!(
                error.contains("tokens.json") && error.contains("delete"),
                "{error}"
            );
            assert_eq!(std::fs::read(&file).unwrap(), damaged);
        }
    }

    #[test]
    fn c12_a_long_book_is_read_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let open = || TokenBook::open(dir.path().join("tokens.json")).unwrap();
        let revoked = (0..10_000).map(|number| (TokenId::of(&number.to_string()), 10));
        let written = open().change(|pages| {
            pages.revoked.extend(revoked);
            Ok(())
        });
        written.unwrap();
        let book = open();
        assert!(book.has_revoked(&token("9999", "ci", 5)));
        assert!(!book.has_revoked(&token("other", "ci", 5)));
    }
}
