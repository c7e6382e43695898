//! An attic client's upload preamble is either rejected or yields a parsable narinfo.
//!
//! In `node/`: `cargo +nightly fuzz run preambles`.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| attic_node_core::fuzz::preamble(bytes));
