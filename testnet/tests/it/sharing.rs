//! Tests members that share their Nix stores as a cache.

use std::fs::File;
use std::os::unix::fs::FileExt;

use testnet::seed::TestRng;
use testnet::sharing::SharingCluster;

mod choice;
mod guests;
mod lookups;
mod public_cache;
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
    TestRng::new(len as u64).bytes(len)
}

/// Changes bytes in every piece of a path, since its owner may be asked for any one of them.
fn damage(sharing: &SharingCluster, sharer: usize, path: &str) {
    let location = sharing.stores[sharer].physical_path(path);
    let file = File::options().write(true).open(location).unwrap();
    let last = file.metadata().unwrap().len() - 5;
    for offset in (0..last).step_by(256 << 10).chain([last]) {
        file.write_all_at(b"decay", offset).unwrap();
    }
}
