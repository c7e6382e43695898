//! Unsigned text never verifies as a token, and rights round-trip through a token.
//!
//! In `node/`: `cargo +nightly fuzz run tokens`.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| attic_node_core::fuzz::token(bytes));
