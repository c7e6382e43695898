//! Spares Nix the wait for cache.nixos.org on a machine without internet.
//!
//! Nix needs the priority of every substituter before it queries the first, and each command tries again to fetch those
//! that it has not cached. So an offline machine gets cache.nixos.org as an upstream of its node instead, which starts
//! to work by itself when the internet appears.

use std::time::Duration;

use attic_node_core::config::keys::NIXOS_KEY;

use crate::machine::conf::DaemonConfFile;
use crate::machine::proxy;
use crate::nix::program::{NixRunError, nix_command, output_within};
use crate::nix::settings::{NixSettings, locations_of};
use crate::nix_conf::is_same_cache;

/// These lines go first in nix.conf, where they replace only Nix's default substituter.
pub(crate) const NIX_LINES: &str =
    "# cache.nixos.org was out of reach, so the node asks it instead of Nix.\nsubstituters =\n";
pub(crate) const NO_SUBSTITUTERS: &str = "substituters =";

/// Whether Nix can neither reach cache.nixos.org nor has its settings cached. That matters only if Nix uses it, or if
/// an earlier run has taken it out (`was_offline`).
/// The check may take seconds. In doubt, as with a proxy that only Nix may have, the machine counts as online.
pub(crate) fn is_offline(file: &DaemonConfFile, was_offline: bool) -> bool {
    let Ok(settings) = NixSettings::of_system() else {
        return false;
    };
    // `NIX_LINES` empties the list, so all other substituters must be named in the same file, where they follow it.
    let own = format!("{}:", file.path().display());
    let survives = |url: &str| {
        let locations = locations_of(url);
        locations.iter().any(|location| location.starts_with(&own))
    };
    let mut others = settings
        .substituters()
        .filter(|url| !is_same_cache(url, URL));
    (was_offline || settings.has_substituter(URL))
        && others.all(survives)
        && !proxy::is_set_anywhere()
        && is_upstream_unreachable()
}

fn is_upstream_unreachable() -> bool {
    let mut open = nix_command("nix-store");
    open.args(["--store", URL, "--check-validity"]);
    // `--option` is used since Nix ignores unknown options, but not flags. A silent name server alone costs 5 s.
    open.args(["--option", "download-attempts", "2"]);
    open.args(["--option", "connect-timeout", "15"]);
    match output_within(&mut open, PROBE_TIMEOUT) {
        Err(NixRunError::Failed(message)) => is_unreachable(&message),
        Ok(_) | Err(NixRunError::Start(_) | NixRunError::TimedOut { .. }) => false,
    }
}

/// Whether Nix's final error is that curl found no address (6), got no connection (7) or ran out of time (28).
/// **Source**: `filetransfer.cc` of Nix, `transferitem.cc` of Lix.
fn is_unreachable(message: &str) -> bool {
    let is_fatal = |line: &&str| line.trim_start().starts_with("error");
    let error: String = message.lines().skip_while(|line| !is_fatal(line)).collect();
    let has_code =
        |code| error.contains(&format!("({code})")) || error.contains(&format!("code={code})"));
    error.contains("unable to download") && [6, 7, 28].into_iter().any(has_code)
}

/// The node's configuration with the upstream if `is_offline`, and else without it.
pub(crate) fn node_config(text: &str, is_offline: bool) -> String {
    let table = format!(
        "# Added by `attic-node install`.\n[[upstream]]\nurl = \"{URL}\"\npublic-keys = [\"{NIXOS_KEY}\"]\n"
    );
    if !is_offline {
        return without_table(text, &table);
    }
    let names_url = |line: &str| line.contains(URL) && !line.trim_start().starts_with('#');
    if text.lines().any(names_url) {
        return text.to_owned();
    }
    format!("{text}\n{table}")
}

/// Removes our `[[upstream]]` table, whatever its indentation and line ends, unless a person has added keys to it.
fn without_table(text: &str, table: &str) -> String {
    let mut lines: Vec<_> = text.split_inclusive('\n').collect();
    let len = table.lines().count();
    let is_table = |lines: &[&str]| lines.iter().map(|line| line.trim()).eq(table.lines());
    let Some(start) = lines.windows(len).position(is_table) else {
        return text.to_owned();
    };
    let mut after = lines[start + len..].iter().map(|line| line.trim());
    let next = after.find(|line| !line.is_empty() && !line.starts_with('#'));
    if next.is_none_or(|line| line.starts_with('[')) {
        let is_after_gap = start > 0 && lines[start - 1].trim().is_empty();
        lines.drain(start - usize::from(is_after_gap)..start + len);
    }
    lines.concat()
}

const URL: &str = "https://cache.nixos.org";
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_download_without_a_connection_means_offline() {
        let failed = "error: unable to download 'https://cache.nixos.org/nix-cache-info':";
        for cause in [
            "Couldn't resolve host name (6)",
            "Could not connect to server (7) Failed to connect",
            "Resolving timed out after 15000 milliseconds (curl error code=28)",
        ] {
            assert!(is_unreachable(&format!("{failed} {cause}")), "{cause}");
        }
        for message in [
            format!("{failed} HTTP error 503"),
            format!("{failed} SSL peer certificate or SSH remote key was not OK (60)"),
            format!("warning: {failed} Timeout was reached (28); retrying in 300 ms"),
            "error: unknown flag '--connect-timeout'".to_owned(),
            "signal: 6 (SIGABRT)".to_owned(),
        ] {
            assert!(!is_unreachable(&message), "{message}");
        }
    }

    #[test]
    fn the_upstream_goes_again_unless_a_person_has_added_to_it() {
        let offline = node_config("a = 1\n", true);
        assert_eq!(node_config(&offline, true), offline);
        assert_eq!(node_config(&offline, false), "a = 1\n");
        assert_eq!(node_config(offline.trim_end(), false), "a = 1\n");
        let crlf = offline.replace('\n', "\r\n") + "[store]";
        assert_eq!(node_config(&crlf, false), "a = 1\r\n[store]");
        let extended = offline + "timeout = \"1m\"\n";
        assert_eq!(node_config(&extended, false), extended);
    }
}
