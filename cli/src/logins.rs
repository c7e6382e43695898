//! The user's stored logins. A *login* is the endpoint and token of a remote node, which `attic-node login` stores
//! under a name. An argument `NAME:CACHE` refers to it.
//!
//! **Shape** of `logins.toml`: an optional `default`, and a table `[logins.NAME]` for each login.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use attic_node_core::sys::file::read_secret;
use attic_node_core::sys::text::invisible_space_hint;
use serde::{Deserialize, Serialize};

use crate::client::Endpoint;
use crate::exit::{CliError, Result};
use crate::files::{self, SecretReaders};

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct LoginsFile {
    /// The login that is used for a cache name without `NAME:`.
    pub(crate) default: Option<LoginName>,
    pub(crate) logins: BTreeMap<LoginName, Login>,
}

/// The endpoint and credentials of one node. It contains a secret, so it does not implement `Debug`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Login {
    pub(crate) endpoint: Endpoint,
    pub(crate) token: Option<String>,
    pub(crate) ca_file: Option<PathBuf>,
}

/// Where a command's login is stored, so that it can be read again.
#[derive(Clone, Debug)]
pub(crate) struct StoredLoginRef {
    pub(crate) dir: PathBuf,
    pub(crate) name: LoginName,
    /// The value of `--ca-file`, which overrides the login's.
    pub(crate) ca_file: Option<PathBuf>,
}

impl LoginsFile {
    pub(crate) fn exist_in(dir: &Path) -> bool {
        dir.join(FILE).exists()
    }

    /// Reads the logins in `dir`. A file that this user cannot reach, as in another's home, counts as missing.
    pub(crate) fn read(dir: &Path) -> Result<Self> {
        if !Self::exist_in(dir) {
            return Ok(Self::default());
        }
        let file = dir.join(FILE);
        let text = read_secret(&file)?;
        // The parser's own error text is not shown, since it quotes the faulty line, which may contain a token.
        toml::from_str(&text).map_err(|error| {
            let offset = error.span().unwrap_or_default().start;
            let before = text.bytes().take(offset);
            let line = 1 + before.filter(|byte| *byte == b'\n').count();
            CliError::Usage(format!(
                "{}:{line}: {}; correct that line, or delete the file and log in again",
                file.display(),
                invisible_space_hint(&text, offset).unwrap_or(error.message())
            ))
        })
    }

    /// Reads the logins under a lock, applies `change`, and saves the result unless `change` fails.
    pub(crate) fn change(dir: &Path, change: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        fs::create_dir_all(dir).map_err(CliError::file("create", dir))?;
        let lock = File::open(dir).map_err(CliError::file("open", dir))?;
        // Some network file systems have no locks.
        let _ = lock.lock();
        let mut logins = Self::read(dir)?;
        change(&mut logins)?;
        let text = toml::to_string(&logins).map_err(|error| CliError::Usage(error.to_string()))?;
        let file = dir.join(FILE);
        files::write_secret(&file, text.as_bytes(), SecretReaders::Owner)
            .map_err(CliError::file("write", &file))
    }

    pub(crate) fn remove(&mut self, name: &LoginName) -> Result<Login> {
        self.default.take_if(|default| default == name);
        self.logins.remove(name).ok_or_else(|| {
            CliError::Usage(format!(
                "there is no login \"{name}\": `attic-node login` lists them, and `attic-node login {name} ENDPOINT TOKEN` adds it"
            ))
        })
    }
}

/// The part of `NAME:CACHE` before the colon.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LoginName(String);

impl FromStr for LoginName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '+' | '.');
        if text.len() <= NAME_LEN_MAX
            && text.starts_with(char::is_alphanumeric)
            && text.chars().all(is_allowed)
        {
            return Ok(Self(text.to_owned()));
        }
        Err(
            "a login's name has up to 64 letters, digits, -, _, + or ., and begins with a letter or digit",
        )
    }
}

attic_store::serde_as_text!(LoginName, "a string");

impl Display for LoginName {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

const FILE: &str = "logins.toml";
const NAME_LEN_MAX: usize = 64;
