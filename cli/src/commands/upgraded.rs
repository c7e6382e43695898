//! `upgraded`, which the package runs as root after it has replaced an older version.

use crate::context::Context;
use crate::exit::Result;
use crate::system::changes::Changes;
use crate::system::conf::SystemConf;
use crate::system::{daemon, offline, service, substituters};

/// Brings the settings of `install` up to date. Starts nothing, and adds no cache.
pub(super) fn run(context: &Context) -> Result<()> {
    let SystemConf::File(file) = SystemConf::find() else {
        return Ok(());
    };
    if file.read().caches().is_empty() {
        return Ok(());
    }
    let changes = Changes::as_root(&context.ui, false)?;
    let was_offline = substituters::was_offline(&file);
    let is_offline = was_offline && offline::is_offline(&file, was_offline);
    if is_offline != was_offline {
        service::write_config(&changes, is_offline)?;
    }
    if !substituters::write(&changes, &file, is_offline, |_| {})? {
        return Ok(());
    }
    // A package manager must not wait for builds.
    if daemon::restart_ends_builds() {
        context.ui.warn(
            "restart nix-daemon after the running builds, so that it reads its configuration",
        );
        return Ok(());
    }
    daemon::restart(&changes)
}
