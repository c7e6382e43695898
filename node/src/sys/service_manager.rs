//! Detects systemd or launchd, and words the commands that messages suggest for starting or restarting a service.

use std::path::Path;

/// Whether systemd runs this machine's services. **Source**: sd_booted(3).
pub fn is_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// Whether launchd runs them. This looks for `launchctl`, not for macOS, so that tests on Linux can imitate it.
pub fn is_launchd() -> bool {
    !is_systemd() && Path::new("/bin/launchctl").exists()
}

pub fn start_command(service: &str) -> String {
    command("start", "kickstart", service)
}

/// The command that stops a service if it runs, and starts it.
pub fn restart_command(service: &str) -> String {
    command("restart", "kickstart -k", service)
}

fn command(systemctl_command: &str, launchctl_command: &str, service: &str) -> String {
    if !is_launchd() {
        return format!("sudo systemctl {systemctl_command} {service}");
    }
    // nix-darwin gives its jobs this prefix.
    let nix_darwin_job = format!("org.nixos.{service}");
    let plist = format!("/Library/LaunchDaemons/{nix_darwin_job}.plist");
    let job = if Path::new(&plist).exists() {
        &nix_darwin_job
    } else {
        service
    };
    format!("sudo launchctl {launchctl_command} system/{job}")
}
