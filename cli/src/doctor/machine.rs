//! The checks of `doctor` for this machine: proxy variables, free space in the Nix store, and the service's setup.

use std::env;

use attic_node_core::api::inspect::Problem;
use attic_node_core::api::inspect::Severity::Warning;
use attic_node_core::sys::service_manager::is_launchd;

use crate::client::Endpoint;
use crate::format::bytes;
use crate::machine::conf::DaemonConfFile;
use crate::machine::data::dirs_of_other_nodes;
use crate::machine::unit::push_filter;
use crate::machine::{daemon, proxy, service};

/// Checks that no proxy applies to a local node, since Nix's curl uses one even there. A daemon has its own variables.
pub(super) fn check_proxy(endpoint: &Endpoint) -> Option<Problem> {
    let host = endpoint.host()?;
    if !endpoint.is_loopback() {
        return None;
    }
    let of_daemon = daemon::is_there().then(proxy::daemon_environment).flatten();
    let variable = |name: &str| match &of_daemon {
        Some(environment) => environment.get(name).cloned(),
        None => env::var(name).ok(),
    };
    let name = ["http_proxy", "all_proxy", "ALL_PROXY"]
        .into_iter()
        .find(|name| variable(name).is_some_and(|url| !url.is_empty()))?;
    let exempt = variable("no_proxy")
        .or_else(|| variable("NO_PROXY"))
        .unwrap_or_default();
    let is_exempt = exempt
        .split([',', ' '])
        .any(|exempt| [host, "*", "127.0.0.0/8"].contains(&exempt));
    let hint = match of_daemon {
        Some(_) if DaemonConfFile::find().is_none() => {
            let option = if is_launchd() {
                "nix.envVars.no_proxy"
            } else {
                "networking.proxy.noProxy"
            };
            format!("Add {host} to `{option}` in the system's configuration, and rebuild.")
        }
        Some(_) if is_launchd() => {
            format!("Add {host} to `no_proxy` in the Nix daemon's file in /Library/LaunchDaemons.")
        }
        Some(_) => format!("Add {host} to `no_proxy` with `sudo systemctl edit nix-daemon`."),
        None => format!("Add {host} to `no_proxy` in your shell."),
    };
    let title = "Nix sends its requests for the node to a proxy";
    (!is_exempt).then(|| Warning.of(title, format!("{name} is set"), hint))
}

pub(super) fn check_store_disk() -> Option<Problem> {
    let disk = rustix::fs::statvfs("/nix/store").ok()?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let title = "The disk of /nix/store is nearly full";
    let detail = format!("{} are free", bytes(free));
    (free < 256 << 20).then(|| Warning.of(title, detail, "Run `nix-collect-garbage`."))
}

/// Finds settings of the module that Nix does not read, abandoned data directories, and `--exclude` globs that look
/// like regular expressions.
pub(super) fn service_problems() -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(command) = service::missing_include() {
        let title = "Nix does not read the lines of the module, since `nix.enable` is false";
        problems.push(Warning.of(title, "", format!("Run: {command}")));
    }
    for other in dirs_of_other_nodes(&service::data_dir()) {
        let title = "The service was another node before, whose paths and keys it does not use";
        let setting = if service::is_from_module() {
            "`services.attic-node.settings.data-dir`, and rebuild".to_owned()
        } else {
            format!(
                "`data-dir` in {}, and run `sudo attic-node install`",
                service::CONFIG
            )
        };
        let hint = format!("Name that directory as {setting}. Or delete that node's files.");
        problems.push(Warning.of(title, other.display().to_string(), hint));
    }
    for pattern in push_filter().regex_like() {
        let title = "The service may push paths that were meant to be excluded";
        let hint = "Correct `nix-store.exclude` in the service's configuration, or the module's `pushExclude`.";
        problems.push(Warning.of(title, pattern.to_string(), hint));
    }
    problems
}
