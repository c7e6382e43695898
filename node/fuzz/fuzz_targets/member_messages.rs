//! Queries and replies round-trip, and a filter that is accepted can be searched.
//!
//! In `node/`: `cargo +nightly fuzz run member_messages`.

#![no_main]

use attic_node_core::fuzz;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    fuzz::member_message(bytes);
    fuzz::path_filter(bytes);
});
