//! Reads the keys that verify tokens from the files in `auth.token-keys`, and retries the unreadable files.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use zeroize::Zeroizing;

use crate::auth::token::TokenKeys;
use crate::config::AuthConfig;
use crate::sys::file::read_file;
use crate::sys::log::chain;
use crate::sys::task::blocking;
use crate::sys::worker::{UNTIL_WOKEN, Worker};

/// A worker that adds the key of each configured file to `keys`, and sleeps once it has read them all.
#[derive(Clone)]
pub(crate) struct KeyFileReader {
    pub(crate) keys: Arc<RwLock<TokenKeys>>,
    config: AuthConfig,
    unread: Vec<PathBuf>,
}

impl KeyFileReader {
    /// Reads the files for the first time. Blocks on the disk.
    pub(crate) fn new(config: &AuthConfig) -> Self {
        let reader = Self {
            keys: Arc::default(),
            config: config.clone(),
            unread: config.token_keys.clone(),
        };
        reader.read_unread()
    }

    fn read_unread(mut self) -> Self {
        self.unread
            .retain(|file| add_key(&self.keys, &self.config, file).is_err());
        self
    }
}

impl Worker for KeyFileReader {
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "reader of token keys"
    }

    async fn step(&mut self) -> Result<Duration, Infallible> {
        if self.unread.is_empty() {
            return Ok(UNTIL_WOKEN);
        }
        let reader = self.clone();
        *self = blocking(move || reader.read_unread()).await;
        Ok(RETRY_INTERVAL)
    }
}

/// Reads the key in `file` into `keys`. Blocks on the disk. The error names the file and the cause.
pub(crate) fn add_key(
    keys: &RwLock<TokenKeys>,
    config: &AuthConfig,
    file: &Path,
) -> Result<(), String> {
    let text = Zeroizing::new(read_file(file).map_err(|error| chain(&error))?);
    let issuer = config.token_issuer.as_deref();
    keys.write()
        .add(&text, issuer, &config.token_audiences)
        .map_err(|error| format!("key for tokens in {}: {error}", file.display()))
}

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
