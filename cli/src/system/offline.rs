//! Spares Nix the wait for cache.nixos.org on a machine without internet.
//!
//! Nix wants the priority of every substituter before it asks the first, and each command tries
//! again to fetch those that it does not remember. So an offline machine gets cache.nixos.org as an
//! upstream of its node instead, which starts to work by itself when the internet appears.

use attic_node_core::config::keys::NIXOS_KEY;

use crate::nix::effect::Settings;
use crate::nix::program::nix_command;
use crate::nix_conf::NixConf;
use crate::system::daemon;

/// Goes first in nix.conf, where it replaces only Nix's default.
pub(crate) const NIX_LINES: &str =
    "# cache.nixos.org was out of reach, so the node asks it instead of Nix.\nsubstituters =\n";

/// Whether Nix wants cache.nixos.org, and neither remembers nor reaches it. Takes seconds then.
pub(crate) fn is_offline(conf: &NixConf) -> bool {
    let is_wanted = conf.render().is_some_and(|text| text.contains(NIX_LINES))
        || Settings::ask(&[]).is_some_and(|settings| settings.has("substituters", URL));
    // The daemon may have a way out that this command lacks.
    let has_proxy =
        daemon::property("Environment").is_some_and(|text| text.to_lowercase().contains("proxy"));
    let mut open = nix_command("nix-store");
    open.args(["--store", URL, "--check-validity"]);
    open.args(["--download-attempts", "1", "--connect-timeout", "5"]);
    is_wanted && !has_proxy && open.output().is_ok_and(|output| !output.status.success())
}

/// The node's configuration with the upstream if `is_offline`, and else without it.
pub(crate) fn node_config(text: &str, is_offline: bool) -> String {
    let table = format!(
        "\n# Added by `attic-node install`.\n[[upstream]]\nurl = \"{URL}\"\npublic-keys = [\"{NIXOS_KEY}\"]\n"
    );
    let has_it = text
        .lines()
        .any(|line| line.contains(URL) && !line.trim_start().starts_with('#'));
    match is_offline {
        true if has_it => text.to_owned(),
        true => [text, &table].concat(),
        false => text.replace(&table, ""),
    }
}

const URL: &str = "https://cache.nixos.org";
