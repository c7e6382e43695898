//! Reads the keys that verify tokens from the files in `auth.token-keys`, and follows changes to these files.

use std::collections::BTreeMap;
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

/// A worker that keeps `keys` equal to the configured files. A file may appear late, or be half written when it is read.
#[derive(Clone)]
pub(crate) struct KeyFileReader {
    pub(crate) keys: Arc<RwLock<TokenKeys>>,
    config: AuthConfig,
    /// The last valid key of each file, which stays in use while the file is unreadable.
    by_file: BTreeMap<PathBuf, TokenKeys>,
}

impl KeyFileReader {
    /// Reads the files for the first time. Blocks on the disk.
    pub(crate) fn new(config: &AuthConfig) -> Self {
        let reader = Self {
            keys: Arc::default(),
            config: config.clone(),
            by_file: BTreeMap::new(),
        };
        reader.read_all()
    }

    fn read_all(mut self) -> Self {
        for file in &self.config.token_keys {
            if let Ok(key) = read_key_file(&self.config, file) {
                self.by_file.insert(file.clone(), key);
            }
        }
        *self.keys.write() = TokenKeys::union(self.by_file.values());
        self
    }
}

impl Worker for KeyFileReader {
    type Error = !;

    fn name(&self) -> &'static str {
        "reader of token keys"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        if self.config.token_keys.is_empty() {
            return Ok(UNTIL_WOKEN);
        }
        let reader = self.clone();
        *self = blocking(move || reader.read_all()).await;
        Ok(READ_INTERVAL)
    }
}

/// Reads the key in `file`. Blocks on the disk. The error names the file and the cause.
pub(crate) fn read_key_file(config: &AuthConfig, file: &Path) -> Result<TokenKeys, String> {
    let text = Zeroizing::new(read_file(file).map_err(|error| chain(&error))?);
    let mut keys = TokenKeys::default();
    keys.add(
        &text,
        config.token_issuer.as_deref(),
        &config.token_audiences,
    )
    .map_err(|error| format!("key for tokens in {}: {error}", file.display()))?;
    Ok(keys)
}

const READ_INTERVAL: Duration = Duration::from_secs(2);
