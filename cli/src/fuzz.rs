//! Parsers of what Nix sends, exposed for the fuzz target in `cli/fuzz`.
//!
//! Each function panics if an invariant is violated.

use std::io::Read;

use attic_store::derivation::{is_substitutable_by_inputs, outputs};

use crate::build_hook::protocol::HookInput;
use crate::nix::daemon_proxy::BuildMessageScanner;

/// Checks that our build hook keeps every byte that Nix sends, even if parsing fails, to replay it to Nix's own hook.
pub fn hook_input(bytes: &[u8]) {
    let mut input = HookInput::new(bytes);
    let mut kept = Vec::new();
    if input.read_settings().is_some() {
        kept.extend(input.take_bytes());
        while input.read_request().is_some() {
            kept.extend(input.take_bytes());
        }
    }
    input
        .into_rest()
        .read_to_end(&mut kept)
        .expect("bytes in memory");
    assert_eq!(kept, bytes);
}

/// Checks that the scan of the Nix daemon's output finds the same builds, however its bytes are split into reads.
pub fn daemon_output(bytes: &[u8]) {
    let scan = |part_len: usize| {
        let mut builds = BuildMessageScanner::default();
        let mut ended = Vec::new();
        for part in bytes.chunks(part_len) {
            builds.scan(part, |path| ended.push(path));
        }
        (builds, ended)
    };
    assert_eq!(scan(13), scan(usize::MAX));
}

/// Checks that each output that is parsed from a derivation is a quoted string in its text.
pub fn derivation(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    is_substitutable_by_inputs(&text);
    for path in outputs(&text) {
        assert!(!path.is_empty() && !path.contains(['"', ']']));
        assert!(text.contains(&format!("\"{path}")));
    }
}
