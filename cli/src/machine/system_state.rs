//! Gathers the state of the Nix daemon, of our system services, and of their user and links. Together with the contents
//! of files, it is the input for planning.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use attic_store::StorePath;
use rustix::process::geteuid;

use crate::files::{self, is_newer};
use crate::machine::changes::output_of;
use crate::machine::conf::{ConfScope, container_image_link, is_generated};
use crate::machine::daemon::RunningDaemon;
use crate::machine::data::DataDirState;
use crate::machine::hook::ForeignHook;
use crate::machine::netrc_file::{DETERMINATE_CONFIG, NetrcFile};
use crate::machine::service::{self, CONFIG, COPIED_PROGRAM, DATA_DIR, GC_ROOTS, NIX_GROUP, USER};
use crate::machine::service_manager::{
    ServiceManager, job_started_at, unit_property, unit_started_at,
};
use crate::machine::unit::{self, ServiceUnit};
use crate::machine::{allowed_users, build_hook, hook};
use crate::nix::program::concurrently;
use crate::nix::settings::NixSettings;

#[derive(Clone, Debug, Default)]
pub(super) struct SystemState {
    /// Nix's settings for the user if the scope is a user's, and otherwise for the system. `None` if Nix has failed.
    pub(super) settings: Option<NixSettings>,
    /// `None` unless a Nix daemon is running.
    pub(super) daemon: Option<DaemonState>,
    /// The netrc files from which Nix takes tokens for private caches, or would if its settings named them.
    pub(super) netrcs: Vec<NetrcFile>,
    pub(super) is_determinate_config_generated: bool,
    /// Whether Nix's `allowed-users` leaves the services out.
    pub(super) is_service_excluded: bool,
    /// The post-build-hook that Nix runs, if it is a script of ours that queues builds for a push.
    pub(super) queue_hook: Option<String>,
    /// The operator's own post-build-hook, if it calls ours.
    pub(super) chained_hook: Option<String>,
    /// The target of nix.conf, if that is a link into the store, as in Nix's container images.
    pub(super) conf_link: Option<PathBuf>,
    pub(super) services: ServicesState,
    pub(super) data: DataDirState,
}

#[derive(Clone, Debug)]
pub(super) struct DaemonState {
    /// `None` if no service manager runs it.
    pub(super) restart_command: Option<String>,
    /// Whether a file that it reads has changed since it started.
    pub(super) is_stale: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ServicesState {
    pub(super) manager: Option<ServiceManager>,
    /// Whether systemd has not read a unit as it is now.
    pub(super) needs_reload: bool,
    pub(super) units: BTreeMap<&'static str, UnitState>,
    /// Whether the Debian package has installed the program and the units. Otherwise `install` copies the program.
    pub(super) is_packaged: bool,
    pub(super) has_user: bool,
    /// Whether the service's user is in [`NIX_GROUP`]; `None` if there is no such group.
    pub(super) is_nix_user: Option<bool>,
    pub(super) has_data_dir: bool,
    /// Whether [`COPIED_PROGRAM`] equals the running program, and only root may change it; `None` if it is missing.
    pub(super) is_copy_current: Option<bool>,
    /// Whether the running program is [`COPIED_PROGRAM`] itself.
    pub(super) runs_from_copy: bool,
    /// Names of the store paths that the running program needs.
    pub(super) needed_paths: BTreeSet<String>,
    /// Names of the links in [`GC_ROOTS`], which keep those paths from being collected.
    pub(super) roots: BTreeSet<String>,
    pub(super) has_queue_roots: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UnitState {
    pub(super) is_enabled: bool,
    pub(super) is_active: bool,
    /// Whether its program or one of its files has changed since it started.
    pub(super) is_stale: bool,
}

impl SystemState {
    pub(super) fn gather(scope: &ConfScope) -> Self {
        let (of_system, of_user) = concurrently(NixSettings::of_system, NixSettings::of_user);
        let of_scope = match scope {
            ConfScope::User(_) => &of_user,
            _ => &of_system,
        };
        let settings = of_scope.as_ref().ok().cloned();
        let of_system = of_system.unwrap_or_default();
        let of_user = of_user.unwrap_or_default();
        let mut state = Self {
            settings,
            netrcs: vec![NetrcFile::of(&of_user), NetrcFile::of(&of_system)],
            is_determinate_config_generated: is_generated(DETERMINATE_CONFIG.as_ref()),
            ..Self::default()
        };
        let mut read_by_daemon = Vec::new();
        if state.netrcs.contains(&NetrcFile::Determinate) {
            read_by_daemon.push(Path::new(DETERMINATE_CONFIG));
        }
        match scope {
            ConfScope::System(conf) => {
                read_by_daemon.extend([conf.path(), build_hook::DROP_IN.as_ref()]);
                state.queue_hook = hook::in_use(&of_system).map(str::to_owned);
                state.chained_hook = ForeignHook::find(&of_system, conf.path())
                    .filter(|other| other.is_chained)
                    .map(|other| other.path);
                state.is_service_excluded = allowed_users::is_service_excluded(&of_system);
                state.data = DataDirState::gather();
                state.conf_link = container_image_link(conf.path());
                state.services = ServiceManager::find()
                    .map(ServicesState::gather)
                    .unwrap_or_default();
            }
            ConfScope::Included(file) => read_by_daemon.push(file),
            ConfScope::User(conf) => state.netrcs.push(NetrcFile::BesideUserConf(conf.clone())),
            ConfScope::Generated => {}
        }
        // A netrc that this user cannot read is left out, so that no plan edits it.
        let mut seen = BTreeSet::new();
        let netrcs = &mut state.netrcs;
        netrcs.retain(|file| seen.insert(file.path()) && files::read(&file.path()).is_ok());
        // An ordinary user's change to their own nix.conf never restarts the daemon.
        if geteuid().is_root() || !matches!(scope, ConfScope::User(_)) {
            state.daemon = RunningDaemon::find().map(|daemon| DaemonState {
                is_stale: read_by_daemon.iter().any(|file| daemon.predates(file)),
                restart_command: daemon.restart_command,
            });
        }
        state
    }
}

impl ServicesState {
    pub(super) fn of(&self, unit: &ServiceUnit) -> UnitState {
        self.units.get(unit.name).copied().unwrap_or_default()
    }

    fn gather(manager: ServiceManager) -> Self {
        let groups = output_of(&format!("id -Gn {USER}"));
        let mut names = groups.as_deref().unwrap_or_default().split(' ');
        let is_member = names.any(|group| group == NIX_GROUP);
        let has_group = is_member || output_of(&format!("getent group {NIX_GROUP}")).is_some();
        let roots = fs::read_dir(GC_ROOTS).into_iter().flatten().flatten();
        let reload = unit_property("nix-daemon.service attic-node.service", "NeedDaemonReload");
        Self {
            manager: Some(manager),
            needs_reload: reload.is_some_and(|values| values.contains("yes")),
            units: unit::ALL
                .iter()
                .map(|unit| (unit.name, UnitState::gather(unit, manager)))
                .collect(),
            is_packaged: service::is_packaged(),
            has_user: groups.is_some(),
            is_nix_user: has_group.then_some(is_member),
            has_data_dir: Path::new(DATA_DIR).exists(),
            is_copy_current: Path::new(COPIED_PROGRAM).exists().then(is_copy_current),
            runs_from_copy: env::current_exe().is_ok_and(|own| own == Path::new(COPIED_PROGRAM)),
            needed_paths: needed_paths(),
            has_queue_roots: service::queue_roots().exists(),
            roots: roots
                .map(|link| link.file_name().display().to_string())
                .collect(),
        }
    }
}

impl UnitState {
    fn gather(unit: &ServiceUnit, manager: ServiceManager) -> Self {
        let name = unit.name;
        let file = unit.file(manager);
        let succeeds = |query| output_of(&format!("systemctl {query} {name}")).is_some();
        let mut state = Self::default();
        let started = match manager {
            ServiceManager::Systemd if !file.exists() && !service::is_packaged() => None,
            ServiceManager::Systemd => {
                state.is_enabled = succeeds("is-enabled");
                state.is_active = succeeds("is-active");
                unit_started_at(name)
            }
            ServiceManager::Launchd => {
                state.is_enabled = file.exists();
                state.is_active = unit::is_job_loaded(name);
                job_started_at(name)
            }
        };
        if let Some(started) = started {
            let inputs = [
                &*file,
                CONFIG.as_ref(),
                service::DATA_DROP_IN.as_ref(),
                service::program().as_ref(),
            ];
            state.is_stale = inputs.iter().any(|input| is_newer(input, started));
        }
        state
    }
}

fn is_copy_current() -> bool {
    let compare = || -> io::Result<bool> {
        let program = env::current_exe()?;
        let ours = program.metadata()?;
        let copy = fs::metadata(COPIED_PROGRAM)?;
        if !files::is_root_only(&copy) {
            return Ok(false);
        }
        if (ours.dev(), ours.ino()) == (copy.dev(), copy.ino()) {
            return Ok(true);
        }
        Ok(ours.len() == copy.len() && fs::read(program)? == fs::read(COPIED_PROGRAM)?)
    };
    compare().unwrap_or(false)
}

/// The store paths of this program, its loader and its libraries, found by searching for `/nix/store/`. Linux lists
/// the loaded files in `/proc`. On macOS, they are named in the program's first [`HEADER_LEN`] bytes.
fn needed_paths() -> BTreeSet<String> {
    let program = env::current_exe()
        .and_then(fs::canonicalize)
        .unwrap_or_default();
    let mut text = fs::read("/proc/self/maps").unwrap_or_default();
    let _ = File::open(&program).and_then(|file| file.take(HEADER_LEN).read_to_end(&mut text));
    let text = format!("{} {}", program.display(), String::from_utf8_lossy(&text));
    text.split("/nix/store/")
        .skip(1)
        .filter_map(|rest| rest.split(['/', ' ', '\0', ':']).next())
        .filter(|name| name.parse::<StorePath>().is_ok())
        .map(str::to_owned)
        .collect()
}

const HEADER_LEN: u64 = 16 << 10;
