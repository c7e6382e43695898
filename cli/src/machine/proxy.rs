//! Reads the environment variables of the Nix daemon and of this process's ancestors. The main use is to find out
//! whether Nix may have an HTTP proxy that this process does not have, before the machine is declared offline.

use std::collections::BTreeMap;
use std::{env, fs, iter};

use crate::machine::changes::output_of;
use crate::machine::daemon;
use crate::machine::service_manager::ServiceManager;

pub(crate) type ProcessEnvironment = BTreeMap<String, String>;

/// Whether this process, the person who started it or the Nix daemon has a proxy for https.
pub(crate) fn is_set_anywhere() -> bool {
    let mut all = environments()
        .chain(nix_daemons().map(environment_of))
        .chain(daemon_environment())
        .flatten();
    all.any(|(name, value)| {
        matches!(&*name.to_lowercase(), "https_proxy" | "all_proxy") && !value.is_empty()
    })
}

/// The proxy variables of this process, or else of the nearest ancestor that has any.
pub(crate) fn inherited_variables() -> ProcessEnvironment {
    const NAMES: [&str; 4] = ["http_proxy", "https_proxy", "all_proxy", "no_proxy"];
    for mut environment in environments() {
        environment.retain(|name, _| NAMES.contains(&&*name.to_lowercase()));
        if !environment.is_empty() {
            return environment;
        }
    }
    ProcessEnvironment::new()
}

/// The variables of this process, and then of each ancestor. sudo hides variables, but its own process has them.
pub(crate) fn environments() -> impl Iterator<Item = ProcessEnvironment> {
    let own = env::vars_os()
        .map(|(name, value)| (name.display().to_string(), value.display().to_string()));
    iter::once(own.collect()).chain(ancestors().map(environment_of))
}

/// The variables that the service manager gives the daemon; `None` if there is no such manager.
pub(crate) fn daemon_environment() -> Option<ProcessEnvironment> {
    if ServiceManager::find()? == ServiceManager::Launchd {
        let job = output_of(&format!("launchctl print system/{}", daemon::launchd_job()))?;
        return Some(pairs(job.lines(), " => "));
    }
    let of_all_units = output_of("systemctl show-environment").unwrap_or_default();
    let mut environment = pairs(of_all_units.lines(), "=");
    environment.extend(pairs(daemon::property("Environment")?.split(' '), "="));
    for file in daemon::property("EnvironmentFiles")?.lines() {
        let path = file.rsplit_once(" (").map_or(file, |(path, _)| path);
        let text = fs::read(path).unwrap_or_default();
        environment.extend(pairs(String::from_utf8_lossy(&text).lines(), "="));
    }
    Some(environment)
}

fn pairs<'a>(assignments: impl Iterator<Item = &'a str>, separator: &str) -> ProcessEnvironment {
    let bare = |text: &str| text.trim().trim_matches(['"', '\'']).to_owned();
    let pairs = assignments.filter_map(|assignment| assignment.split_once(separator));
    pairs
        .map(|(name, value)| (bare(name), bare(value)))
        .collect()
}

fn ancestors() -> impl Iterator<Item = String> {
    let parent = |process: &String| {
        let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
        let id = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
        Some(id.trim().to_owned())
    };
    iter::successors(parent(&"self".to_owned()), parent)
}

/// The ids of running Nix processes, which include a daemon that a wrapper or a person has started.
fn nix_daemons() -> impl Iterator<Item = String> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| {
        let name = fs::read_to_string(entry.path().join("comm")).ok()?;
        matches!(name.trim(), "nix" | "nix-daemon").then(|| entry.file_name().display().to_string())
    })
}

fn environment_of(process: String) -> ProcessEnvironment {
    let text = fs::read(format!("/proc/{process}/environ")).unwrap_or_default();
    pairs(String::from_utf8_lossy(&text).split('\0'), "=")
}
