//! Keeps root out of the home of the user who ran sudo.
//!
//! On macOS, and with `-E`, sudo keeps `HOME` and the XDG variables. Root would then talk to that user's
//! node instead of the service. So on a machine with a service, a default path in another user's directory is replaced
//! by root's own. Paths that the user names explicitly stay, and so do the tokens stored by `attic-node login`.

use std::env;
use std::path::{Path, PathBuf};

use attic_node_core::config::nix_conf::user_files;
use attic_node_core::config::{ConfigSources, XdgBaseDir};

use crate::files::{is_foreign_to_root, root_home};
use crate::machine::service::{home_of, is_set_up};

/// Corrects where `sources` look for the default configuration and data.
pub(crate) fn use_own_defaults(sources: &mut ConfigSources) {
    for base in XdgBaseDir::ALL {
        if let Some(home) = sources.own_dir(base).and_then(|dir| home_instead_of(&dir)) {
            let dir = home.join(base.in_home);
            sources.env.insert(base.variable.into(), dir.into());
        }
    }
}

/// The user's `nix.conf` with the highest precedence.
pub(crate) fn nix_conf() -> Option<PathBuf> {
    let file = user_files().into_iter().next()?;
    if env::var_os("NIX_USER_CONF_FILES").is_some() || env::var_os("NIX_CONFIG_HOME").is_some() {
        return Some(file);
    }
    Some(home_instead_of(&file).map_or(file, |home| home.join(".config/nix/nix.conf")))
}

/// Root's home, if this process is root, another user controls the path `default`, and the service is set up.
fn home_instead_of(default: &Path) -> Option<PathBuf> {
    if !is_foreign_to_root(default) || !is_set_up() {
        return None;
    }
    Some(home_of("root").unwrap_or_else(|| root_home().to_owned()))
}
