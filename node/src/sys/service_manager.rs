//! Detects systemd or launchd, and words the commands that messages suggest for starting or restarting a service.

use std::path::Path;

/// Whether systemd runs this machine's services. **Source**: sd_booted(3).
pub fn is_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// Whether launchd runs them. It is detected, not assumed on macOS, so that a stand-in can run on Linux.
pub fn is_launchd() -> bool {
    !is_systemd() && Path::new("/bin/launchctl").exists()
}

/// The command that starts a stopped service.
pub fn start_command(service: &str) -> String {
    command("start", "kickstart", service)
}

/// The command that stops a service if it runs, and starts it.
pub fn restart_command(service: &str) -> String {
    command("restart", "kickstart -k", service)
}

fn command(of_systemd: &str, of_launchd: &str, service: &str) -> String {
    if !is_launchd() {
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
