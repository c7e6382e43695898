//! Any packet from the local network is ignored, or gives addresses that round-trip.
//!
//! In `p2p/`: `cargo +nightly fuzz run mdns`.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| attic_p2p::fuzz::mdns(bytes));
