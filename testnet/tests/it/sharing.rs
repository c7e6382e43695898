//! The Nix stores of members as a cache.

use testnet::office::Office;
use testnet::seed::Seed;
use testnet::served::Served;

mod choice;
mod stores;
mod transfer;

/// On a busy machine a member must not be taken for asleep.
pub(crate) const PATIENT: &str = "[mesh]\ndeadline = \"20s\"\nreplicas = 1\n";

fn noise(len: usize) -> Vec<u8> {
    Seed::new(len as u64).bytes(len)
}

/// The NAR of a path, checked against its narinfo.
#[track_caller]
pub(crate) fn whole(office: &Office, node: usize, path: &str) -> Vec<u8> {
    match office.nodes[node].read(path) {
        Served::Whole(nar) => nar,
        other => panic!("{other:?} for {path}\n{}", office.nodes[node].log()),
    }
}
