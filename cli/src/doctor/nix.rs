//! Checks of this machine's Nix: its version, its settings, and a real substitution.

use attic_node_core::api::CacheView;
use attic_node_core::api::insight::Problem;
use attic_node_core::api::insight::Severity::{Error, Warning};
use attic_store::cache_name::CacheName;

use crate::nix::effect::{Effect, Settings, effect};
use crate::nix::program::nix_command;
use crate::nix_conf::Substituter;
use crate::system::conf::SystemConf;
use crate::system::daemon;

pub(super) fn version() -> Option<Problem> {
    let Ok(output) = nix_command("nix-store").arg("--version").output() else {
        let remedy = "Install Nix, or put it on PATH.";
        return Some(Error.of("Nix is not installed", "", remedy));
    };
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.lines().next()?.rsplit(' ').next()?;
    let mut numbers = version
        .split(|c: char| !c.is_ascii_digit())
        .map_while(|number| number.parse::<u32>().ok());
    let is_old = (numbers.next()?, numbers.next()?) < (2, 4);
    let remedy = "Upgrade to Nix 2.4 or later, or put the cache's key into `trusted-public-keys`.";
    let title = format!("Nix {version} is too old for extra-trusted-public-keys");
    is_old.then(|| Warning.of(title, "", remedy))
}

pub(super) fn settings(cache: &CacheName, substituter: &Substituter) -> Option<Problem> {
    let settings = Settings::ask(&[])?;
    let trusts = |key: &String| settings.has("trusted-public-keys", key);
    let mut trusted = substituter.clone();
    trusted.public_keys.retain(trusts);
    let is_stale =
        || matches!(SystemConf::find(), SystemConf::File(file) if daemon::predates(file.path()));
    let error = |title: &str| Some(Error.of(title, "", set_up(cache)));
    let warning = |title: &str| Some(Warning.of(title, "", set_up(cache)));
    match effect(&trusted) {
        Effect::Overruled => error(&format!("Nix is not set to use {}", substituter.url)),
        _ if trusted.public_keys.is_empty() => error(&format!(
            "Nix does not trust the key of \"{cache}\": it is missing, or has changed"
        )),
        Effect::Untrusted => error(&format!(
            "The Nix daemon ignores \"{cache}\", because this user is not in its trusted-users"
        )),
        Effect::Outdated => error(STALE),
        _ if trusted.public_keys.first() != substituter.public_keys.first() => warning(&format!(
            "The key of \"{cache}\" has changed, and Nix trusts only an older one"
        )),
        _ if is_stale() => warning(STALE),
        Effect::Used | Effect::Unknown => None,
    }
}

pub(super) fn substitute(cache: &CacheView, path: &str) -> Result<(), Problem> {
    let mut command = nix_command("nix-store");
    if daemon::is_there() && rustix::process::geteuid().is_root() {
        // Root would bypass the daemon, which all other users depend on.
        command.args(["--store", "daemon"]);
    }
    let detail = match command.args(["--realise", path]).output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr)
            .trim()
            .replace('\n', "\n     "),
        Err(error) => error.to_string(),
    };
    let name = &cache.name;
    let lacks_daemon = detail.contains("daemon-socket")
        || detail.contains("not allowed to connect")
        || detail.contains("cannot open connection");
    let remedy = if lacks_daemon {
        "Start the Nix daemon. This user must be in its `allowed-users`, and on Debian in the group nix-users.".to_owned()
    } else if cache.public {
        set_up(name)
    } else {
        format!("Nix needs a token for a private cache: `attic-node use {name}` shows how.")
    };
    let title = format!("Nix did not substitute a test path from \"{name}\"");
    Err(Error.of(title, detail, remedy))
}

fn set_up(cache: &CacheName) -> String {
    match SystemConf::find() {
        SystemConf::Managed => format!(
            "Add the module that `attic-node use {cache} --nixos` prints to the system's configuration."
        ),
        SystemConf::File(_) if daemon::is_there() => {
            format!("Run `sudo attic-node use {cache} --system`.")
        }
        SystemConf::File(_) => format!("Run `attic-node use {cache}`."),
    }
}

const STALE: &str = "The Nix daemon was not restarted after its nix.conf changed";
