//! Reads the public keys of the private caches that `attic-node use` recorded here up to 0.9.0. A path with such a
//! signature is private here, even if the cache belongs to another team, of which this machine's node knows nothing.
//!
//! **Shape**: a file beside the system's or a user's nix.conf, with one key on each line.

use std::fs;
use std::path::Path;

use attic_store::PublicKey;

use super::{parse_key, system_conf_dir, user_files};

/// Returns the keys that were recorded for all users or for this one. Blocks on the disk.
pub fn read() -> Vec<PublicKey> {
    let mut confs = user_files();
    confs.push(system_conf_dir().join("nix.conf"));
    confs.iter().flat_map(|conf| read_beside(conf)).collect()
}

/// Returns the keys that belong to the nix.conf at `conf`. Blocks on the disk.
fn read_beside(conf: &Path) -> Vec<PublicKey> {
    let bytes = fs::read(conf.with_file_name("attic-node-private-keys")).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    text.split_whitespace().filter_map(parse_key).collect()
}
