//! The Nix stores of members as a cache.

use std::fs::File;
use std::os::unix::fs::FileExt;

use testnet::seed::Seed;
use testnet::sharing::SharingCluster;

mod choice;
mod guests;
mod lookups;
mod search;
mod transfer;
mod updates;

mod long {
    mod slow_links;
    mod stores;
}

/// On a busy machine a member must not be taken for asleep.
pub(crate) const LONG_DEADLINE: &str = "[mesh]\ndeadline = \"20s\"\nreplicas = 1\n";

fn noise(len: usize) -> Vec<u8> {
    Seed::new(len as u64).bytes(len)
}

/// Changes bytes of a path, but not its size.
fn damage(sharing: &SharingCluster, owner: usize, path: &str) {
    let file = File::options()
        .write(true)
        .open(sharing.stores[owner].physical(path));
    file.unwrap().write_all_at(b"decay", 1000).unwrap();
}
