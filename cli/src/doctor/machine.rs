//! Checks of this machine: proxy variables, and room in the Nix store.

use std::env;

use attic_node_core::api::insight::Problem;
use attic_node_core::api::insight::Severity::Warning;

use crate::client::Endpoint;
use crate::format::bytes;
use crate::machine::{daemon, proxy};

/// Nix downloads with curl, which sends even requests for localhost to a proxy.
pub(super) fn proxy(endpoint: &Endpoint) -> Option<Problem> {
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
    let remedy = match of_daemon {
        Some(_) if cfg!(target_os = "macos") => {
            format!("Add {host} to `no_proxy` in the Nix daemon's file in /Library/LaunchDaemons.")
        }
        Some(_) => format!("Add {host} to `no_proxy` with `sudo systemctl edit nix-daemon`."),
        None => format!("Add {host} to `no_proxy` in your shell."),
    };
    let title = "Nix sends its requests for the node to a proxy";
    (!is_exempt).then(|| Warning.of(title, format!("{name} is set"), remedy))
}

pub(super) fn store_disk() -> Option<Problem> {
    let disk = rustix::fs::statvfs("/nix/store").ok()?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let title = "The disk of /nix/store is nearly full";
    let detail = format!("{} are free", bytes(free));
    (free < 256 << 20).then(|| Warning.of(title, detail, "Run `nix-collect-garbage`."))
}
