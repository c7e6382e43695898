//! The program that runs the services of this machine.

use std::path::Path;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Manager {
    Systemd,
    Launchd,
}

impl Manager {
    pub(crate) fn find() -> Option<Manager> {
        match cfg!(target_os = "macos") {
            true => Some(Manager::Launchd),
            false => Path::new("/run/systemd/system")
                .exists()
                .then_some(Manager::Systemd),
        }
    }
}
