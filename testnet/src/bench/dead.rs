//! Measures one garbage collection that deletes five million unreferenced chunks.
//!
//! The chunks are small so setup takes only minutes; the work per chunk does not depend on its
//! length.

use super::{ResultRow, mib, progress};
use crate::native;
use crate::node::TestNode;
use crate::seed::TestRng;
use crate::served::NarReadResult;
use crate::sys::env_number;
use crate::upload::SyntheticUpload;

/// Pushes NARs of a hundred thousand chunks each, removes all but one, and collects.
pub(super) fn dead() -> Vec<ResultRow> {
    let thousands = env_number("ATTIC_NODE_BENCH_CHUNKS", 5_000) as usize;
    let node = TestNode::start();
    let address = node.address();
    let token = node.token();
    let mut seed = TestRng::new(6);
    let mut push = |name: &str| {
        let upload = SyntheticUpload::random(&mut seed, name, THOUSANDS_OF_ONE * 1000 * CHUNK_LEN);
        native::push_in_fixed_chunks(address, &token, &upload, CHUNK_LEN).expect("a push");
        upload
    };
    let live = push("live");
    let count = thousands.div_ceil(THOUSANDS_OF_ONE);
    let mut dead = Vec::new();
    for number in 0..count {
        progress(&format!(
            "push {THOUSANDS_OF_ONE},000 chunks, {number} of {count}"
        ));
        dead.push(push("dead").path());
    }
    let chunks = node.metric("attic_node_store_chunks").unwrap_or_default();
    let mut remove = vec!["rm", "main"];
    remove.extend(dead.iter().map(String::as_str));
    node.run_ok(&remove);
    progress("collect them");
    let gc = node.cli().json(&["gc"]);
    progress(&format!("{chunks} chunks; {gc}"));
    let left = node.metric("attic_node_store_chunks").unwrap_or_default();
    assert_eq!(node.read(&live.path()), NarReadResult::Complete(live.nar));
    let seconds = gc["millis"].as_f64().unwrap_or_default() / 1000.0;
    let what = format!(
        "collect {} million dead chunks in one run",
        thousands / 1000
    );
    let left = left / (THOUSANDS_OF_ONE * 1000) as f64;
    vec![
        ResultRow::new(what, seconds, "s"),
        ResultRow::new("memory meanwhile", mib(node.rss_peak()), "MiB"),
        ResultRow::new("chunks left, of those that are needed", left, "").at_most(1.01),
    ]
}

const THOUSANDS_OF_ONE: usize = 100;
const CHUNK_LEN: usize = 96;
