//! The script that Nix runs after each build.

use std::fs;
use std::path::Path;

use crate::nix::effect::Settings;
use crate::nix_conf::sources::assignments;
use crate::shell::quote;
use crate::ui::Ui;

pub(crate) const SETTING: &str = "post-build-hook";

/// A script that exits with 0 even if the program is gone.
pub(crate) fn script(program: &Path, queue: &Path) -> String {
    let [program, queue] = [program, queue].map(|path| quote(&path.display().to_string()));
    format!(
        "#!/bin/sh\n\
         # Queues what Nix built, for `attic-node queue run` to push. {SIGNATURE}\n\
         # Nix stops building when its hook fails, so this one never does.\n\
         {program} hook --queue {queue}\n\
         exit 0\n"
    )
}

/// The path of the hook that Nix runs for all users, if it is such a script.
pub(crate) fn in_use() -> Option<String> {
    let path = Settings::of_system().ok()?.get(SETTING)?.to_owned();
    let is_ours = fs::read_to_string(&path).ok()?.contains(SIGNATURE);
    is_ours.then_some(path)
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
