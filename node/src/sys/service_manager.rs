//! The commands with which a person controls a service of systemd or launchd.

use std::path::Path;

/// The command that starts a stopped service.
pub fn start_command(service: &str) -> String {
    command("start", "kickstart", service)
}

/// The command that stops a service if it runs, and starts it.
pub fn restart_command(service: &str) -> String {
    command("restart", "kickstart -k", service)
}

fn command(of_systemd: &str, of_launchd: &str, service: &str) -> String {
    if !cfg!(target_os = "macos") {
        return format!("sudo systemctl {of_systemd} {service}");
    }
    // nix-darwin gives its jobs this prefix.
    let of_module = format!("org.nixos.{service}");
    let plist = format!("/Library/LaunchDaemons/{of_module}.plist");
    let job = if Path::new(&plist).exists() {
        &of_module
    } else {
        service
    };
    format!("sudo launchctl {of_launchd} system/{job}")
}
