//! Checks for `build-once`. Nix must call the hook, and this machine must share or push its builds, or the others have
//! nothing to wait for.

use std::path::Path;

use attic_node_core::api::advice::allow_writing;
use attic_node_core::api::inspect::Problem;
use attic_node_core::api::inspect::Severity::{Error, Notice};
use attic_node_core::api::sharing::ShareState;

use crate::build_hook::{CHECK_PASSED, CHECK_SYSTEM};
use crate::client::Client;
use crate::machine::conf::ConfScope;
use crate::machine::unit::pushed_cache;
use crate::machine::{build_hook, service};
use crate::nix::program::{QUERY_TIMEOUT, nix_command, run_within};
use crate::nix::settings::NixSettings;

/// Checks that the hook's script exists, and that Nix has not ignored the setting, as some versions do in nix.conf.
pub(crate) fn check_settings() -> Option<Problem> {
    let script = build_hook::script_in_use()?;
    if !Path::new(&script).exists() {
        let title = "Nix fails every build, as its build hook is missing";
        return Some(Error.of(title, script, hint()));
    }
    // If the daemon gets the hook through an environment variable, it does not matter that it ignores nix.conf's line.
    let is_ignored = !build_hook::has_variable()
        && matches!(service::scope(), ConfScope::System(_))
        && NixSettings::of_system()
            .is_ok_and(|settings| settings.get(build_hook::SETTING) != Some(&script));
    is_ignored.then(|| Error.of(NOT_CALLED, "it ignores that line of nix.conf", hint()))
}

/// Has the daemon try a derivation that no machine can build, and for which the hook prints a known message.
pub(crate) fn check_hook() -> Result<(), Problem> {
    check_settings().map_or(Ok(()), Err)?;
    let derivation = format!(
        r#"derivation {{ name = "{CHECK_SYSTEM}"; system = "{CHECK_SYSTEM}"; builder = "none"; allowSubstitutes = false; }}"#
    );
    let mut command = nix_command("nix-build");
    command.args(["--store", "daemon", "--no-out-link", "--expr", &derivation]);
    let detail = match run_within(&mut command, QUERY_TIMEOUT) {
        Ok(output) => {
            let printed = String::from_utf8_lossy(&output.stderr);
            if printed.contains(CHECK_PASSED) {
                return Ok(());
            }
            // The build always fails for its unknown system, so only a line about the hook tells the cause.
            let line = printed.lines().find(|line| line.contains("hook"));
            line.unwrap_or_default().trim().to_owned()
        }
        Err(error) => error.to_string(),
    };
    Err(Error.of(NOT_CALLED, detail, hint()))
}

/// Returns a notice if this machine waits for the builds of others, but neither shares nor pushes its own.
pub(crate) async fn check_builds_published(viewer: &Client) -> Option<Problem> {
    let offer = viewer.sharing().await.ok()?.offer;
    let is_on = !matches!(offer.state, ShareState::Undecided | ShareState::Off);
    let shares = is_on && offer.includes_builds();
    let pushes =
        || NixSettings::of_system().is_ok_and(|settings| pushed_cache(&settings).is_some());
    let title = "Members do not wait for this machine, as they do not get its builds";
    let hint = match offer.cannot_sign {
        Some(_) => format!(
            "That is as it should be for a member that only reads. Otherwise an administrator runs {}.",
            allow_writing("CACHE")
        ),
        None if service::is_from_module() => {
            "Run `sudo attic-node share on --builds`, or set `services.attic-node.push`.".to_owned()
        }
        None => {
            "Run `sudo attic-node share on --builds`, or `sudo attic-node install --push CACHE`."
                .to_owned()
        }
    };
    (!shares && !pushes()).then(|| Notice.of(title, "", hint))
}

fn hint() -> &'static str {
    if matches!(service::scope(), ConfScope::Generated) {
        "Set `services.attic-node.buildOnce`, rebuild, and restart nix-daemon."
    } else {
        "Run `sudo attic-node build-once on` again, or `sudo attic-node build-once off`."
    }
}

const NOT_CALLED: &str = "Nix does not call the build hook of attic-node";
