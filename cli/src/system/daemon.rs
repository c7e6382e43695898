//! The Nix daemon, which reads its configuration only when it starts.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use crate::exit::Result;
use crate::files::is_locked;
use crate::nix::effect::Settings;
use crate::nix::program::RunError;
use crate::system::changes::{Changes, output_of};
use crate::system::service_manager::ServiceManager;

pub(crate) fn socket() -> PathBuf {
    let socket = env::var_os("NIX_DAEMON_SOCKET_PATH").filter(|path| !path.is_empty());
    socket.map_or_else(|| SOCKET.into(), PathBuf::from)
}

pub(crate) fn is_there() -> bool {
    // An error means that this user may not enter the socket's directory.
    socket().try_exists().unwrap_or(true)
}

/// A property of the daemon's systemd unit.
pub(crate) fn property(name: &str) -> Option<String> {
    ServiceManager::find().filter(|manager| *manager == ServiceManager::Systemd)?;
    output_of(&format!(
        "systemctl show --value --property {name} nix-daemon.service"
    ))
}

/// Whether the daemon is known to have started before `conf` was last changed.
pub(crate) fn predates(conf: &Path) -> bool {
    let compare = || {
        property("ActiveState").filter(|state| state == "active")?;
        let started = property("ExecMainStartTimestampMonotonic")?.parse().ok()?;
        let now = Duration::try_from(clock_gettime(ClockId::Monotonic)).ok()?;
        let age = now.checked_sub(Duration::from_micros(started))?;
        Some(conf.metadata().ok()?.modified().ok()?.elapsed().ok()? < age)
    };
    compare() == Some(true)
}

/// The daemon's job in launchd.
pub(crate) fn launchd_job() -> &'static str {
    if Path::new("/Library/LaunchDaemons/systems.determinate.nix-daemon.plist").exists() {
        "system/systems.determinate.nix-daemon"
    } else {
        "system/org.nixos.nix-daemon"
    }
}

pub(crate) fn restart_command() -> Option<String> {
    Some(match ServiceManager::find()? {
        ServiceManager::Systemd => "systemctl restart nix-daemon".to_owned(),
        ServiceManager::Launchd => format!("launchctl kickstart -k {}", launchd_job()),
    })
}

/// Whether [`restart`] leaves no daemon with old settings.
pub(crate) fn is_restarted_for_us() -> bool {
    !is_there()
        || restart_command().is_some()
            && property("LoadState").is_none_or(|state| state == "loaded")
}

/// Whether a restart now would end a build.
pub(crate) fn restart_ends_builds() -> bool {
    // In this mode, which Nix's own unit has, builds outlive the daemon.
    property("KillMode").as_deref() != Some("process") && is_building()
}

/// Restarts a running daemon, after the builds that this would end.
pub(crate) fn restart(changes: &Changes) -> Result<()> {
    let has_unit = property("LoadState").is_none_or(|state| state == "loaded");
    if !is_there() || has_unit && property("ActiveState").is_some_and(|state| state != "active") {
        return Ok(());
    }
    let Some(command) = restart_command().filter(|_| has_unit) else {
        changes
            .ui
            .warn("stop nix-daemon and start it again, so that it reads its configuration");
        return Ok(());
    };
    if let Err(error @ RunError::Failed(_)) = Settings::of_system() {
        let ui = changes.ui;
        ui.warn(format_args!(
            "the Nix daemon was not restarted, as it would not start again: {error}"
        ));
        return Ok(());
    }
    if restart_ends_builds()
        && changes.step("wait for the running Nix builds, which a restart of the daemon would end")
    {
        // Two quiet looks in a row, since one build may follow another.
        let mut quiet = 0;
        while quiet < 2 {
            std::thread::sleep(Duration::from_secs(1));
            quiet = if is_building() { 0 } else { quiet + 1 };
        }
    }
    // Past its limit of starts, systemd would stop the daemon and not start it again.
    if ServiceManager::find() == Some(ServiceManager::Systemd) {
        changes.run("systemctl reset-failed nix-daemon")?;
    }
    changes.run(&command)
}

/// Nix locks `PATH.lock` while it builds or fetches a path. **Source**: `pathlocks.cc` of Nix.
pub(crate) fn is_building() -> bool {
    let entries = fs::read_dir("/nix/store").into_iter().flatten().flatten();
    let mut locks = entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|end| end == "lock"));
    locks.any(|lock| is_locked(&lock))
}

/// Deletes a hook's script once `conf` no longer names it. It stays for a daemon or a command
/// that began earlier, whose builds would fail without it.
pub(crate) fn remove_hook(changes: &Changes, conf: &Path, script: &str) -> Result<()> {
    if !Path::new(script).exists() {
        return Ok(());
    }
    if changes.dry_run || is_restarted_for_us() && !predates(conf) && await_no_commands(changes) {
        return changes.remove(script);
    }
    changes.ui.warn(format_args!(
        "{script} stays for the Nix commands that are running, and does no harm; repeat this command later, or purge the package, to remove it"
    ));
    Ok(())
}

/// Waits only for as long as the node itself keeps a connection to the daemon.
///
/// **Source**: every process that has the store open shares `big-lock`; see `local-store.cc` of Nix.
fn await_no_commands(changes: &Changes) -> bool {
    let is_in_use = || File::open(BIG_LOCK).is_ok_and(|lock| lock.try_lock().is_err());
    let (started, mut has_said) = (Instant::now(), false);
    while is_in_use() {
        if is_building() || started.elapsed() > Duration::from_secs(12) {
            return false;
        }
        if started.elapsed() > Duration::from_secs(1) && !std::mem::replace(&mut has_said, true) {
            changes.step("wait a few seconds for the Nix commands that are running");
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    true
}

const SOCKET: &str = "/nix/var/nix/daemon-socket/socket";
const BIG_LOCK: &str = "/nix/var/nix/db/big-lock";
