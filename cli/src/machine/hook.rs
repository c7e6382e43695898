//! Generates and recognises the hook scripts that Nix runs around a build, and the lines of nix.conf that name them.
//!
//! Our post-build-hook adds each build to a push queue. `install --push` sets one up for the machine. A run has a hook
//! and a queue of its own, and may reserve its builds, so that the machine's queue does not push them.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use attic_node_core::config::nix_conf::assignments;
use attic_node_core::config::nix_conf::installed::{JOB_HOOK, hook_fills_queue};

use crate::files;
use crate::machine::service;
use crate::nix::settings::NixSettings;
use crate::nix_conf::SettingsBlockKind;
use crate::shell::{quote, quote_path};
use crate::ui::Ui;

/// The script and setting of one hook. The default value is a hook that is not installed at all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HookState {
    pub(crate) script: Option<String>,
    /// Whether nix.conf names the script.
    pub(super) is_set: bool,
    /// Whether the hook should be set, but some of its lines are missing from nix.conf.
    pub(crate) is_lost: bool,
}

impl HookState {
    pub(crate) fn running(script: String) -> Self {
        Self {
            script: Some(script),
            is_set: true,
            is_lost: false,
        }
    }

    /// This hook with a new script, for when nix.conf names the operator's own hook, which calls ours. Adds no lines.
    pub(crate) fn behind_other(&self, script: String) -> Self {
        Self {
            script: Some(script),
            is_set: self.is_set,
            is_lost: !self.is_set,
        }
    }

    /// Whether the operator wants Nix to run the hook.
    pub(crate) fn is_desired(&self) -> bool {
        self.is_set || self.is_lost
    }
}

/// The constants that describe one of our hooks, whose script is in the directory of nix.conf.
pub(super) struct HookKindConstants {
    pub(super) setting: &'static str,
    pub(super) script_name: &'static str,
    pub(super) block: SettingsBlockKind,
    /// Other settings in the block, each with its line break.
    pub(super) more_lines: &'static str,
}

impl HookKindConstants {
    pub(super) fn script_path(&self, conf: &Path) -> PathBuf {
        conf.with_file_name(self.script_name)
    }
}

/// The post-build-hook script that queues each build. It exits with 0 even if the program is gone.
pub(crate) fn script(program: &Path, queue: &Path) -> String {
    let [program, queue] = [program, queue].map(quote_path);
    format!(
        "#!/bin/sh\n\
         # Queues what Nix built, for `attic-node queue run` to push. {SIGNATURE}\n\
         # Nix stops building when its hook fails, so this one never does.\n\
         {program} hook --queue {queue}\n\
         exit 0\n"
    )
}

/// Points an existing [`script`] at another queue. What the operator has added on other lines stays.
pub(super) fn with_queue(script: &str, queue: &Path) -> String {
    let queue = quote_path(queue);
    let Some((before, after)) = script.split_once(" hook --queue ") else {
        return script.to_owned();
    };
    match after.split_once('\n') {
        Some((old, rest)) if !old.starts_with(&queue) => {
            format!("{before} hook --queue {queue}\n{rest}")
        }
        _ => script.to_owned(),
    }
}

/// The parameters of the post-build-hook script for one `exec` or CI job.
pub(crate) struct PerRunHookScript<'a> {
    pub(crate) program: &'a Path,
    pub(crate) queue: PathBuf,
    /// Nix's directory of garbage collector roots, through which the queued paths are kept until their push.
    pub(crate) gcroots: PathBuf,
    /// The directories in which the script reserves the built paths, so that other pushers leave them out.
    pub(crate) reservations: Vec<PathBuf>,
    /// Whether the run pushes to a private cache, so that the machine's own hook must leave its paths out.
    pub(crate) is_exclusive: bool,
    /// For such a run, the queue of a node that shares builds. The machine need have no hook that reserves them there.
    pub(crate) sharing_queue: Option<PathBuf>,
}

impl PerRunHookScript<'_> {
    /// The script, which ends by running `next`, the hook that Nix would otherwise have run.
    pub(crate) fn script(&self, next: Option<&str>) -> String {
        let [program, queue, gcroots] = [self.program, &self.queue, &self.gcroots].map(quote_path);
        let mut line = format!("{program} hook --queue {queue} --gcroots {gcroots}");
        for dir in &self.reservations {
            line += &format!(" --claims {}", quote_path(dir));
        }
        // The queue is not writable if the run is over, or if it is root's while a single-user Nix runs as its owner.
        let queues = format!("# {SIGNATURE}\n[ ! -w {queue} ] || {line}\n");
        format!("#!/bin/sh\n{queues}{}", self.pass_on(next))
    }

    /// The script for after the run, which only calls `next`: a build of an interrupted command may end later.
    pub(crate) fn pass_through_script(&self, next: Option<&str>) -> String {
        format!("#!/bin/sh\n{}", self.pass_on(next))
    }

    fn pass_on(&self, next: Option<&str>) -> String {
        let mut lines = String::new();
        if self.is_exclusive {
            lines += &format!("export {RESERVED_VARIABLE}=1\n");
        }
        if let Some(queue) = &self.sharing_queue {
            let [program, queue] = [self.program, queue].map(quote_path);
            lines += &format!("{program} hook --queue {queue}\n");
        }
        lines + &exec_next_hook(next)
    }
}

/// The shell lines that run the next hook if it exists. It may be one of ours that has been removed since.
fn exec_next_hook(next: Option<&str>) -> String {
    match next.map(quote) {
        Some(next) => format!("command -v {next} > /dev/null || exit 0\nexec {next}\n"),
        None => "exit 0\n".to_owned(),
    }
}

/// The hook that Nix runs with these settings.
pub(crate) fn configured(settings: &NixSettings) -> Option<&str> {
    settings.get(SETTING).filter(|path| !path.is_empty())
}

/// Whether `script` is the hook of `install --push`. Only the name is compared, since the file may be gone.
pub(crate) fn is_of_install(script: &str) -> bool {
    script.ends_with(PUSH.script_name)
}

pub(crate) fn is_of_job(script: &str) -> bool {
    script.ends_with(JOB.script_name)
}

/// Writes a script that the operator names in nix.conf by hand.
pub(crate) fn write_script(file: &Path, script: &str) -> io::Result<()> {
    files::write(file, script.as_bytes(), 0o755)?;
    fs::set_permissions(file, Permissions::from_mode(0o755))
}

/// A post-build-hook that this program did not write. Nix runs only one.
pub(crate) struct ForeignHook {
    pub(super) path: String,
    /// Whether it passes the builds on to the service's queue.
    pub(crate) is_chained: bool,
    ours: String,
}

impl ForeignHook {
    /// `conf` is the nix.conf in whose directory our script is.
    pub(crate) fn find(settings: &NixSettings, conf: &Path) -> Option<Self> {
        let path = configured(settings).filter(|path| !is_ours(path) && !is_of_install(path))?;
        let ours = PUSH.script_path(conf).display().to_string();
        Some(Self {
            path: path.to_owned(),
            is_chained: hook_fills_queue(path, &ours, &service::queue()) == Some(true),
            ours,
        })
    }

    pub(crate) fn chaining_hint(&self) -> String {
        let Self { path, ours, .. } = self;
        format!(
            "Nix runs only one {SETTING}, and has {path}: remove that setting, or add the line `[ ! -x {ours} ] || {ours}` to that script; then run this command again"
        )
    }
}

/// The hook that Nix runs with these settings, if it is a [`script`].
pub(crate) fn in_use(settings: &NixSettings) -> Option<&str> {
    settings.get(SETTING).filter(|path| is_ours(path))
}

/// Whether Nix runs the hook of a run for a private cache, which keeps the builds out of the service's queue.
pub(crate) fn is_exclusive(settings: &NixSettings) -> bool {
    let script = configured(settings).and_then(|path| fs::read_to_string(path).ok());
    script.is_some_and(|script| script.contains(RESERVED_VARIABLE))
}

fn is_ours(script: &str) -> bool {
    fs::read_to_string(script).is_ok_and(|text| text.contains(SIGNATURE))
}

/// Warns if Nix still runs our hook, because a file that this program does not edit sets it.
pub(crate) fn warn_if_in_use(ui: &Ui) {
    if let Some(script) = in_use(&NixSettings::of_system().unwrap_or_default())
        && let Some(set) = assignments(&[SETTING]).pop()
    {
        ui.warn(format_args!(
            "Nix still runs {script} after each build: remove it from {}",
            set.location
        ));
    }
}

pub(crate) const SETTING: &str = "post-build-hook";
/// The environment variable that the hook of an `exec` for a private cache sets for the hooks that run after it.
pub(crate) const RESERVED_VARIABLE: &str = "ATTIC_NODE_RESERVED";
const SIGNATURE: &str = "Written by `attic-node queue hook`.";

/// The hook of `install --push`.
pub(super) const PUSH: HookKindConstants = HookKindConstants {
    setting: SETTING,
    script_name: "attic-node-push-hook",
    block: SettingsBlockKind {
        name: "--push",
        is_ours: |line| line.starts_with(SETTING) && line.ends_with(PUSH.script_name),
    },
    more_lines: "",
};

/// The hook of `ci start`.
pub(super) const JOB: HookKindConstants = HookKindConstants {
    setting: SETTING,
    script_name: JOB_HOOK,
    block: SettingsBlockKind {
        name: "(hook of a job)",
        is_ours: |line| line.starts_with(SETTING) && line.ends_with(JOB.script_name),
    },
    more_lines: "",
};
