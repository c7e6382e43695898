//! Upload, download and collect a NAR larger than memory and disk cache.
//!
//! Its contents compress to about a fifth and repeat nothing, so that it has as many chunks as a NAR
//! of that size has, on a fifth of the disk.

use std::io::Result;

use attic_store::NarHash;

use super::{ResultRow, mib, progress};
use crate::http::Request;
use crate::nar::stream_file;
use crate::node::TestNode;
use crate::seed::TestRng;
use crate::sys::env_number;

/// Uploads the NAR as plain Nix would, downloads it, removes its path and collects.
pub(super) fn huge() -> Vec<ResultRow> {
    let gib = env_number("ATTIC_NODE_BENCH_GIB", 100);
    let node = TestNode::start();
    progress(&format!("upload a NAR of {gib} GiB"));
    let path = upload(&node, gib << 10).expect("an upload");
    let taken = node.rss_peak();
    let chunks = node.metric("attic_node_store_chunks");
    progress("download it");
    node.connect().download(&node.nar_target(&path));
    let served = node.rss_peak();
    progress("remove and collect it");
    node.run_ok(&["rm", "main", &path]);
    let gc = node.cli().json(&["gc"]);
    progress(&format!("{chunks:?} chunks; {gc}"));
    let seconds = gc["millis"].as_f64().unwrap_or_default() / 1000.0;
    let taking = format!("memory of the node taking a NAR of {gib} GiB");
    vec![
        ResultRow::new(taking, mib(taken), "MiB").at_most(256.0),
        ResultRow::new("serving it", mib(served), "MiB").at_most(256.0),
        ResultRow::new("collecting it, memory", mib(node.rss_peak()), "MiB"),
        ResultRow::new("collecting it, wall", seconds, "s"),
    ]
}

/// Uploads the NAR of one file and its narinfo. Returns the store path.
fn upload(node: &TestNode, mib: u64) -> Result<String> {
    // The URL contains the NAR's hash, so the NAR is generated twice.
    let (nar_hash, nar_size) = make(mib, |_| Ok(()))?;
    let file = format!("nar/{}.nar", nar_hash.nix32());
    let mut connection = node.connect();
    let token = node.token();
    let put = Request::new("PUT", &format!("/main/{file}")).token(&token);
    connection.begin(&put.header("Content-Length", &nar_size.to_string()))?;
    make(mib, |bytes| connection.send_raw(bytes))?;
    connection.read_response(false)?.assert_accepted();
    let path = format!("/nix/store/{HASH}-huge");
    let narinfo = format!(
        "StorePath: {path}\nURL: {file}\nCompression: none\nNarHash: {nar_hash}\n\
         NarSize: {nar_size}\nReferences: \n"
    );
    let request = Request::put(&format!("/main/{HASH}.narinfo"), narinfo).token(&token);
    node.send(request).assert_accepted();
    Ok(path)
}

/// Streams the same NAR of one file each time.
fn make(mib: u64, take: impl FnMut(&[u8]) -> Result<()>) -> Result<(NarHash, u64)> {
    let mut seed = TestRng::new(mib);
    stream_file(mib, |block| fill(block, &mut seed), take)
}

/// A random bit in each byte.
fn fill(block: &mut [u8], seed: &mut TestRng) {
    for eight in block.as_chunks_mut::<64>().0 {
        let bits = seed.bits();
        for (number, word) in eight.as_chunks_mut::<8>().0.iter_mut().enumerate() {
            let spread = (bits >> number) & 0x0101_0101_0101_0101;
            *word = spread.to_le_bytes();
        }
    }
}

const HASH: &str = "00000000000000000000000000000000";
