//! The switch that lets other members fetch from this machine's Nix store. It combines the configuration, the choices
//! that `attic-node share` saves in a file, and the command `nix-store.pause-when`. Blocks on the disk.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{RwLock, RwLockUpgradableReadGuard};
use serde::{Deserialize, Serialize};

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::api::sharing::{ShareChange, ShareState};
use crate::config::NixStoreConfig;
use crate::sys::clock::unix_now;
use crate::sys::file::{FileSecrecy, read_file, replace_file};

pub(crate) struct SharingSwitch {
    file: PathBuf,
    /// `nix-store.share`, which overrides the saved choice.
    configured: Option<bool>,
    /// `nix-store.share-local-builds`, which overrides the saved choice to share this machine's own builds too.
    always_shares_builds: bool,
    saved: RwLock<SavedSharingChoice>,
    paused_by_hook: AtomicBool,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct SavedSharingChoice {
    share: Option<bool>,
    #[serde(default)]
    builds: Option<bool>,
    paused: bool,
    /// When the pause ends, in seconds since 1970. `None` means that it lasts until the operator resumes.
    until: Option<u64>,
}

impl SharingSwitch {
    /// Loads the saved choice. A damaged file counts as no choice, which shares nothing.
    pub(super) fn open(file: PathBuf, config: &NixStoreConfig) -> Self {
        let text = read_file(&file).unwrap_or_default();
        Self {
            file,
            configured: config.share,
            always_shares_builds: config.share_local_builds,
            saved: RwLock::new(serde_json::from_str(&text).unwrap_or_default()),
            paused_by_hook: AtomicBool::new(false),
        }
    }

    pub(crate) fn state(&self) -> ShareState {
        let saved = *self.saved.read();
        match self.configured.or(saved.share) {
            None => ShareState::Undecided,
            Some(false) => ShareState::Off,
            Some(true) => self.pause().unwrap_or(ShareState::On),
        }
    }

    /// The pause that is in force, whether or not the store is shared.
    pub(crate) fn pause(&self) -> Option<ShareState> {
        let saved = *self.saved.read();
        if saved.paused && saved.until.is_none_or(|until| unix_now() < until) {
            return Some(ShareState::Paused { until: saved.until });
        }
        let is_paused = self.paused_by_hook.load(Ordering::Relaxed);
        is_paused.then_some(ShareState::PausedByHook)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.pause().is_some()
    }

    /// Whether local builds are shared too; `None` if the operator has not decided yet.
    pub(crate) fn shares_builds(&self) -> Option<bool> {
        self.always_shares_builds
            .then_some(true)
            .or(self.saved.read().builds)
    }

    pub(crate) fn change(&self, change: ShareChange) -> Result<(), Failure> {
        let saved = self.saved.upgradable_read();
        let mut next = *saved;
        match change {
            ShareChange::Share(share) if self.configured == Some(!share) => {
                let setting = format!("nix-store.share = {}", !share);
                let message = format!("the configuration sets {setting}: change it there");
                return Err(Failure::new(ErrorKind::Conflict, message));
            }
            ShareChange::Share(share) => next.share = Some(share),
            ShareChange::Builds(false) if self.always_shares_builds => {
                let message =
                    "the configuration sets nix-store.share-local-builds = true: change it there";
                return Err(Failure::new(ErrorKind::Conflict, message));
            }
            ShareChange::Builds(builds) => next.builds = Some(builds),
            ShareChange::Pause { seconds } => {
                next.paused = true;
                next.until = seconds.map(|seconds| unix_now().saturating_add(seconds));
            }
            ShareChange::Resume => next.paused = false,
        }
        let text = serde_json::to_string(&next).map_err(Failure::internal)?;
        replace_file(&self.file, &text, FileSecrecy::Public).map_err(Failure::internal)?;
        *RwLockUpgradableReadGuard::upgrade(saved) = next;
        Ok(())
    }

    /// Runs `nix-store.pause-when`, which may test for battery power, for example. Exit code 0 pauses. So does any
    /// result but 1, such as a timeout, so that a broken command does not drain a battery unnoticed.
    pub(super) fn run_pause_command(&self, command: &str) {
        self.paused_by_hook
            .store(exit_code(command) != Some(1), Ordering::Relaxed);
    }
}

fn exit_code(command: &str) -> Option<i32> {
    let mut child = Command::new("/bin/sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .ok()?;
    let started = Instant::now();
    while matches!(child.try_wait(), Ok(None)) && started.elapsed() < HOOK_TIME_MAX {
        std::thread::sleep(Duration::from_millis(10));
    }
    let _ = child.kill();
    child.wait().ok()?.code()
}

const HOOK_TIME_MAX: Duration = Duration::from_secs(5);
