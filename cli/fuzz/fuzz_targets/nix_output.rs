//! Fuzzes the parsers of build hook input, Nix daemon output and derivations. `cli/src/fuzz.rs` has the invariants.
//!
//! In `cli/`: `cargo +nightly fuzz run nix_output`.

#![no_main]

use attic_node_cli::fuzz;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    fuzz::hook_input(bytes);
    fuzz::daemon_output(bytes);
    fuzz::derivation(bytes);
});
