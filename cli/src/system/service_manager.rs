//! The program that runs the services of this machine.

use std::path::Path;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServiceManager {
    Systemd,
    Launchd,
}

impl ServiceManager {
    pub(crate) fn find() -> Option<ServiceManager> {
        if cfg!(target_os = "macos") {
            Some(ServiceManager::Launchd)
        } else {
            Path::new("/run/systemd/system")
                .exists()
                .then_some(ServiceManager::Systemd)
        }
    }
}
