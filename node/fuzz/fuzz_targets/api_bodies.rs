//! Every API request body is either rejected or round-trips.
//!
//! In `node/`: `cargo +nightly fuzz run api_bodies`.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| attic_node_core::fuzz::api_body(bytes));
