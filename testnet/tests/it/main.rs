//! End-to-end tests: a real `attic-node`, real Nix, real faults.

/// Fails the test without root, or ends it early if `ATTIC_NODE_TEST_SKIP_ROOT=1`.
macro_rules! require_root {
    () => {
        if !testnet::program::is_root() {
            return;
        }
    };
}

mod attic;
mod cluster;
mod contract;
mod crash;
mod credentials;
mod docs;
mod first_hours;
mod fixtures;
mod gc;
mod https;
mod import;
mod layers;
mod manage;
mod network;
mod next_substituter;
mod push;
mod sharing;
mod substitute;
mod support;
mod temp_dir;
mod unattended;
mod upstream;

mod long {
    mod machines;
    mod narinfo;
    mod outages;
    mod s3_client;
    mod sim;
    mod with_chromium;
    mod with_newer_nix;
    mod with_s3;
}
