//! Memory use for a NAR larger than the memory budget.

use std::fs::File;
use std::io::{BufWriter, Write};

use super::{ResultRow, mib, progress};
use crate::nix::NixClient;
use crate::node::TestNode;
use crate::seed::TestRng;
use crate::sys::{in_parallel, temp_dir};

const CLIENTS: usize = 16;

/// Pushes 4 GiB of random bytes and serves them to 16 clients at once.
pub(super) fn memory() -> Vec<ResultRow> {
    progress("make a path of 4 GiB");
    let path = large_path();
    let node = TestNode::start();
    progress("push it");
    let push = node.cli().start(&["push", "main", &path]);
    let (push, client_peak) = push.wait_measuring_memory();
    push.succeeds();
    let pushed_peak = node.rss_peak();

    progress("serve it to 16 clients");
    let target = node.nar_target(&path);
    in_parallel(0..CLIENTS, |_| node.connect().download(&target));
    let served = node.rss_peak();
    let row = |what: &str, bytes| ResultRow::new(what, mib(bytes), "MiB").at_most(256.0);
    vec![
        row("memory of the client pushing a NAR of 4 GiB", client_peak),
        row("memory of the node taking it", pushed_peak),
        row("memory of the node after serving it to 16 clients", served),
    ]
}

/// The same path each time, so that a store holds it once.
fn large_path() -> String {
    let dir = temp_dir();
    let file = dir.path().join("bench-4-gib");
    let mut out = BufWriter::new(File::create(&file).expect("make a file"));
    let mut seed = TestRng::new(4 << 30);
    for _ in 0..4096 {
        out.write_all(&seed.bytes(1 << 20)).expect("write a file");
    }
    out.flush().expect("write a file");
    NixClient::host().add(&[file]).remove(0)
}
