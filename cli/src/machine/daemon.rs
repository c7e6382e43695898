//! Finds the Nix daemon, how to restart it, and whether it is busy. The daemon reads nix.conf only when it starts, so
//! the commands that edit that file restart it, and wait for a moment at which that ends no build.

use std::env;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use attic_node_core::config::nix_conf::system_conf_dir;

use crate::files::{is_locked, is_newer};
use crate::machine::changes::ChangeReporter;
use crate::machine::service_manager::{
    ServiceManager, job_started_at, unit_property, unit_started_at,
};
use crate::nix::program::{NixRunError, QUERY_TIMEOUT, nix, output_within};

pub(super) struct RunningDaemon {
    /// `None` if no service manager runs it.
    pub(super) restart_command: Option<String>,
    pub(super) started: Option<SystemTime>,
}

impl RunningDaemon {
    /// Returns `None` if no daemon runs, even if its first client would start one.
    pub(super) fn find() -> Option<Self> {
        if !is_there() {
            return None;
        }
        let managed = |started| Self {
            restart_command: restart_command(),
            started,
        };
        match ServiceManager::find() {
            Some(ServiceManager::Launchd) => return Some(managed(job_started_at(launchd_job()))),
            Some(ServiceManager::Systemd) if has_unit() => {
                if property("ActiveState").is_none_or(|state| state == "active") {
                    return Some(managed(unit_started_at(UNIT)));
                }
                // The service is inactive, but its socket unit would start a new daemon, so connecting must be avoided.
                if unit_property("nix-daemon.socket", "ActiveState")? == "active" {
                    return None;
                }
            }
            Some(ServiceManager::Systemd) | None => {}
        }
        // A daemon that was stopped leaves its socket behind. One that starts creates it anew, which dates the start.
        UnixStream::connect(socket()).ok()?;
        Some(Self {
            restart_command: None,
            started: socket().metadata().and_then(|file| file.modified()).ok(),
        })
    }

    /// Whether it is known to have started before `file` was last changed.
    pub(super) fn predates(&self, file: &Path) -> bool {
        self.started.is_some_and(|started| is_newer(file, started))
    }
}

pub(crate) fn socket() -> PathBuf {
    let socket = env::var_os("NIX_DAEMON_SOCKET_PATH").filter(|path| !path.is_empty());
    socket.map_or_else(|| SOCKET.into(), PathBuf::from)
}

pub(crate) fn is_there() -> bool {
    // An error means that this user may not enter the socket's directory.
    socket().try_exists().unwrap_or(true)
}

/// A daemon that was stopped leaves its socket behind, so this connects to it.
pub(crate) fn accepts_clients() -> bool {
    UnixStream::connect(socket()).is_ok()
}

/// Whether a daemon runs that is known to have started before `conf` was last changed.
pub(crate) fn predates(conf: &Path) -> bool {
    RunningDaemon::find().is_some_and(|daemon| daemon.predates(conf))
}

/// Whether a daemon runs that no service manager can restart.
pub(crate) fn is_run_by_hand() -> bool {
    RunningDaemon::find().is_some_and(|daemon| daemon.restart_command.is_none())
}

/// Whether the daemon runs outside this container, and so reads another nix.conf. Only root can find that out.
pub(crate) async fn is_outside_container() -> bool {
    if !is_run_by_hand() {
        return false;
    }
    let Ok(stream) = tokio::net::UnixStream::connect(socket()).await else {
        return false;
    };
    // A process that this one cannot see has the id 0, which is not in `/proc`.
    let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
    let conf_dir = system_conf_dir();
    let Some(dir) = conf_dir.ancestors().find(|dir| dir.exists()) else {
        return false;
    };
    let of_daemon = format!("/proc/{}/root{}", pid.unwrap_or(0), dir.display());
    let identity = |dir: &Path| dir.metadata().ok().map(|dir| (dir.dev(), dir.ino()));
    identity(Path::new(&of_daemon)) != identity(dir)
}

/// A property of the daemon's systemd unit.
pub(super) fn property(name: &str) -> Option<String> {
    unit_property(UNIT, name)
}

fn has_unit() -> bool {
    property("LoadState").is_none_or(|state| state == "loaded")
}

pub(super) fn launchd_job() -> &'static str {
    if Path::new("/Library/LaunchDaemons/systems.determinate.nix-daemon.plist").exists() {
        "systems.determinate.nix-daemon"
    } else {
        "org.nixos.nix-daemon"
    }
}

/// `None` if no service manager knows the daemon.
pub(super) fn restart_command() -> Option<String> {
    match ServiceManager::find()? {
        ServiceManager::Systemd => has_unit().then(|| "systemctl restart nix-daemon".to_owned()),
        ServiceManager::Launchd => Some(format!("launchctl kickstart -k system/{}", launchd_job())),
    }
}

/// Whether a restart now would end a build.
pub(super) fn would_restart_end_builds() -> bool {
    // In this mode, which Nix's own unit has, builds outlive the daemon.
    property("KillMode").as_deref() != Some("process") && is_building()
}

pub(super) fn await_no_builds() {
    // Two idle checks in a row are required, since one build may follow another.
    let mut quiet = 0;
    while quiet < 2 {
        sleep(Duration::from_secs(1));
        quiet = if is_building() { 0 } else { quiet + 1 };
    }
}

/// Returns whether the daemon responds in time. Service managers return before it has created its socket.
pub(super) fn await_response() -> bool {
    let started = Instant::now();
    loop {
        let mut ping = nix("nix-command");
        ping.args(["store", "ping", "--store", "daemon"]);
        match output_within(&mut ping, QUERY_TIMEOUT) {
            // If `nix` cannot be started, there is no client that needs the daemon.
            Ok(_) | Err(NixRunError::Start(_)) => return true,
            Err(_) if started.elapsed() > START_MAX => return false,
            Err(_) => sleep(Duration::from_millis(50)),
        }
    }
}

/// Nix locks `PATH.lock` while it builds or fetches a path. **Source**: `pathlocks.cc` of Nix.
fn is_building() -> bool {
    let entries = fs::read_dir("/nix/store").into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|end| end == "lock"))
        .any(|lock| is_locked(&lock))
}

/// Waits until no Nix command is running, and returns whether that happened. It gives up at once during a build, and
/// otherwise after 12 seconds, which covers the time for which the node stays connected to the daemon.
///
/// **Source**: every process that has the store open shares `big-lock`; see `local-store.cc` of Nix.
pub(super) fn await_no_commands(changes: ChangeReporter) -> bool {
    let started = Instant::now();
    let mut has_said = false;
    while File::open(BIG_LOCK).is_ok_and(|lock| lock.try_lock().is_err()) {
        if is_building() || started.elapsed() > Duration::from_secs(12) {
            return false;
        }
        if started.elapsed() > Duration::from_secs(1) && !has_said {
            changes.step("wait a few seconds for the Nix commands that are running");
            has_said = true;
        }
        sleep(Duration::from_millis(50));
    }
    true
}

const UNIT: &str = "nix-daemon.service";
const SOCKET: &str = "/nix/var/nix/daemon-socket/socket";
const BIG_LOCK: &str = "/nix/var/nix/db/big-lock";
const START_MAX: Duration = Duration::from_secs(30);
