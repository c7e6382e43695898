//! Adds the service's account to Nix's `allowed-users`, if the Nix daemon admits only some users.
//! The line is in a marked block at the end of nix.conf, so that no other line of that file replaces the list.

use attic_node_core::config::nix_conf::assignments;

use crate::exit::{CliError, Result};
use crate::machine::changes::output_of;
use crate::machine::service::account;
use crate::nix::settings::NixSettings;
use crate::nix_conf::{NixConf, SettingsBlockKind};

/// Whether a daemon with these settings refuses connections from the service's account.
pub(super) fn is_service_excluded(settings: &NixSettings) -> bool {
    if settings.get(SETTING).is_none() {
        return false;
    }
    let mut entries = settings.list(SETTING).chain(settings.list("trusted-users"));
    !entries.any(|entry| match entry.strip_prefix('@') {
        Some(group) => output_of(&format!("id -Gn {}", account()))
            .is_some_and(|groups| groups.split(' ').any(|own| own == group)),
        None => entry == "*" || entry == account(),
    })
}

pub(super) fn add_service(conf: &mut NixConf) {
    conf.set_last_settings(&BLOCK, &format!("{LINE}{}\n", account()));
}

pub(super) fn has_service(conf: &NixConf) -> bool {
    !conf.settings(&BLOCK).is_empty()
}

pub(super) fn remove_service(conf: &mut NixConf) {
    conf.set_settings(&BLOCK, None);
}

/// Fails if the service is still excluded, because a file that Nix reads after ours replaces the list.
pub(crate) fn confirm() -> Result<()> {
    if !is_service_excluded(&NixSettings::of_system().map_err(CliError::NixSettings)?) {
        return Ok(());
    }
    let last = assignments(&[SETTING]).pop();
    let location = last.map_or("nix.conf".to_owned(), |last| last.location);
    Err(CliError::Incomplete(format!(
        "the Nix daemon does not let the service in: add {} to `{SETTING}` in {location}, and restart nix-daemon",
        account()
    )))
}

const SETTING: &str = "allowed-users";
const LINE: &str = "extra-allowed-users = ";
const BLOCK: SettingsBlockKind = SettingsBlockKind {
    name: "(user of the service)",
    is_ours: |line| line.strip_prefix(LINE) == Some(account()),
};
