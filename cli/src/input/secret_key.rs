//! Reads a cache's secret signing key (`name:base64`) from a file.

use std::io;
use std::path::Path;

use attic_node_core::api::KeyImport;
use attic_node_core::config::pasted_secrets;

use crate::exit::{CliError, Result};

/// Reads a file, or standard input for `-`. Errors never include the key. The request keeps the old key for ever.
pub(crate) fn read_secret_key(path: &Path) -> Result<KeyImport> {
    let text = pasted_secrets::read(path).map_err(CliError::file("read key", path))?;
    let key = pasted_secrets::secret_key(&text)
        .map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))
        .map_err(CliError::file("read key", path))?;
    Ok(KeyImport {
        secret_key: key.to_text(),
        keep_old_seconds: None,
    })
}
