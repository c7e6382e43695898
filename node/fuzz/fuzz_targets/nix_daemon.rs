//! No reply of the Nix daemon makes its client panic or allocate without bound.
//!
//! In `node/`: `cargo +nightly fuzz run nix_daemon`.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| attic_node_core::fuzz::daemon_replies(bytes));
