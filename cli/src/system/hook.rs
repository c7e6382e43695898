//! The script that Nix runs after each build.

use std::fs;
use std::path::Path;

use crate::exit::{CliError, Result, fail_with};
use crate::nix::effect::Settings;
use crate::nix_conf::sources::assignments;
use crate::nix_conf::{NixConf, SettingsBlock};
use crate::shell::quote;
use crate::system::changes::Changes;
use crate::system::conf::ConfFile;
use crate::system::daemon;
use crate::ui::Ui;

pub(crate) const SETTING: &str = "post-build-hook";

/// A script that exits with 0 even if the program is gone, unless it goes on to a `next` hook.
pub(crate) fn script(program: &Path, queue: &Path, next: Option<&str>) -> String {
    let end = next.map_or("exit 0".to_owned(), |next| format!("exec {}", quote(next)));
    let [program, queue] = [program, queue].map(|path| quote(&path.display().to_string()));
    format!(
        "#!/bin/sh\n\
         # Queues what Nix built, for `attic-node queue run` to push. {SIGNATURE}\n\
         # Nix stops building when its hook fails, so this one never does.\n\
         {program} hook --queue {queue}\n\
         {end}\n"
    )
}

/// Fails if Nix has somebody else's hook, as it runs only one.
pub(crate) fn refuse_other() -> Result<()> {
    let settings = Settings::of_system().map_err(CliError::NixSettings)?;
    let other = settings
        .get(SETTING)
        .filter(|path| !path.is_empty() && !is_ours(path));
    fail_with(other.map(|path| format!(
        "Nix runs only one {SETTING}, and has {path}: remove that setting, or call the script of `attic-node queue hook` from it"
    )))
}

/// Has Nix queue every build in `queue`, once its daemon restarts. Returns whether nix.conf changed.
pub(crate) fn add(
    changes: &Changes,
    conf: &ConfFile,
    program: &Path,
    queue: &Path,
) -> Result<bool> {
    let (file, old) = (conf.beside(SCRIPT_NAME), in_use());
    changes.write(&file, script(program, queue, None).as_bytes(), 0o755)?;
    if old.as_ref() == Some(&file) {
        return Ok(false);
    }
    changes.edit(conf.path(), |conf| {
        if let Some(old) = &old {
            conf.remove_setting(SETTING, old);
        }
        conf.set_last_settings(&BLOCK, &format!("{SETTING} = {file}\n"));
    })
}

/// Takes our hook out of `conf`. Its script must stay until the daemon has restarted.
pub(crate) fn remove_setting(conf: &mut NixConf, script: Option<&str>) {
    conf.set_settings(&BLOCK, None);
    if let Some(script) = script {
        conf.remove_setting(SETTING, script);
    }
}

/// Deletes the script of [`add`], unless Nix would fail without it.
pub(crate) fn remove_script(changes: &Changes, conf: &ConfFile) -> Result<()> {
    let file = conf.beside(SCRIPT_NAME);
    if !changes.dry_run && in_use().as_ref() == Some(&file) {
        return Ok(());
    }
    daemon::remove_hook(changes, conf.path(), &file)
}

/// The path of the hook that Nix runs for all users, if it is such a script.
pub(crate) fn in_use() -> Option<String> {
    let path = Settings::of_system().ok()?.get(SETTING)?.to_owned();
    is_ours(&path).then_some(path)
}

pub(crate) fn is_ours(script: &str) -> bool {
    fs::read_to_string(script).is_ok_and(|text| text.contains(SIGNATURE))
}

/// For a hook that is set in a file which we do not edit.
pub(crate) fn warn_if_in_use(ui: &Ui) {
    if let Some((script, set)) = in_use().zip(assignments(&[SETTING]).pop()) {
        let place = set.place;
        ui.warn(format_args!(
            "Nix still runs {script} after each build: remove it from {place}"
        ));
    }
}

const SIGNATURE: &str = "Written by `attic-node queue hook`.";
const SCRIPT_NAME: &str = "attic-node-push-hook";
const BLOCK: SettingsBlock = SettingsBlock {
    name: "--push",
    is_ours: |line| line.starts_with(SETTING) && line.ends_with(SCRIPT_NAME),
};
