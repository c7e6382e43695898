//! The Nix stores of members as a cache.

use testnet::seed::Seed;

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
