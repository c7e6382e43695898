//! Reads whether somebody has chosen that this machine publishes only packages, or all of its builds. `install` and the
//! Nix modules record that in [`FILE`]. Without the file, as for a node that a user runs, the last `queue run` on
//! the node's queue decides. Without any choice, only packages are published.

use std::fs;

/// Returns the recorded setting of the machine's service, if there is one. Blocks on the disk.
pub fn of_service() -> Option<bool> {
    fs::read(FILE).ok().map(|contents| parse(&contents))
}

/// Parses the contents of [`FILE`]. Anything but `false` turns the setting on, since that publishes less.
pub fn parse(contents: &[u8]) -> bool {
    !String::from_utf8_lossy(contents).contains("false")
}

/// The file with `true` or `false`.
pub const FILE: &str = "/etc/attic-node/packages-only";
