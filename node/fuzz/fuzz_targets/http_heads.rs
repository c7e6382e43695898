//! Fuzzes the parsers of request targets, ranges, host names and certificates: accepted values are well-formed.
//!
//! In `node/`: `cargo +nightly fuzz run http_heads`.

#![no_main]

use attic_node_core::fuzz;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    fuzz::request_head(bytes);
    fuzz::certificate(bytes);
});
