//! Reads a cache's secret signing key (`name:base64`) from a file, in which other pasted text may surround it.

use std::io;
use std::path::Path;

use attic_node_core::api::KeyImport;
use attic_node_core::config::pasted_secrets;

use crate::exit::{CliError, Result};
use crate::ui::Ui;

/// Reads a file, or standard input for `-`. Errors never include the key. The request keeps the old key for ever.
pub(crate) fn read_secret_key(ui: &Ui, path: &Path) -> Result<KeyImport> {
    let text = pasted_secrets::read(path).map_err(CliError::file("read key", path))?;
    let secret_key = pasted_secrets::secret_key(&text)
        .map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))
        .map_err(CliError::file("read key", path))?;
    let name = secret_key.split(':').next().unwrap_or_default();
    if pasted_secrets::has_text_before(name, &text) {
        ui.warn(format_args!(
            "the key's name is taken to be \"{name}\", without the text before it"
        ));
    }
    Ok(KeyImport {
        secret_key,
        keep_old_seconds: None,
    })
}
