//! The memory of a node through which Nix fetches a very long or very large closure from a member.

use std::collections::BTreeSet;

use super::fetch::{NixVersion, TimedNixFetch};
use crate::bench::{ResultRow, mib, progress};
use crate::link::TwoHostLink;
use crate::nix::{NixClient, NixKeyPair};
use crate::node::TestNode;
use crate::seed::TestRng;
use crate::sys::env_number;
use crate::upload::SyntheticUpload;

pub(in crate::bench) fn memory() -> Vec<ResultRow> {
    let many = SyntheticClosure {
        path_count: env_number("ATTIC_NODE_BENCH_PATHS", 10_000) as usize,
        file_len: 16 << 10,
    };
    let large = SyntheticClosure {
        path_count: env_number("ATTIC_NODE_BENCH_GIB", 10) as usize * 16,
        file_len: 64 << 20,
    };
    let shapes = [many, large]
        .into_iter()
        .filter(|shape| shape.path_count > 0);
    shapes.map(measure).collect()
}

/// A made-up closure whose paths are one file each.
#[derive(Clone, Copy)]
struct SyntheticClosure {
    path_count: usize,
    file_len: usize,
}

fn measure(shape: SyntheticClosure) -> ResultRow {
    let total_mib = mib((shape.path_count * shape.file_len) as u64);
    let closure = format!("{} paths, {total_mib:.0} MiB", shape.path_count);
    progress(&format!("upload {closure}"));
    let link = TwoHostLink::lan();
    let member = link.member("");
    let fetch = TimedNixFetch {
        nix: NixVersion::selected().unwrap_or(NixVersion::Newer),
        root: &upload(&member, shape),
        link: &link,
    };
    progress("fetch them");
    let client = NixClient::empty();
    let config = client.sharing_config(&NixKeyPair::generate("public-1"));
    let nodes = [
        link.receiver_of_cache(&member, shape.path_count, &config),
        member,
    ];
    let (seconds, usage) = fetch.time_through_nodes(client, &nodes, "");
    let nix = fetch.nix.version();
    let what = format!("memory of the receiver while Nix {nix} fetches {closure}");
    ResultRow::new(what, usage[0].peak_mib, "MiB")
        .detail("peak of the member", usage[1].peak_mib, "MiB")
        .detail("wall clock", seconds, "s")
        .at_most(256.0)
}

/// Uploads the paths from memory, so that only the fetching Nix has them on disk in full. They form
/// a binary tree, and all refer to the last one as programs do to libc. Returns the root.
fn upload(node: &TestNode, shape: SyntheticClosure) -> String {
    let mut seed = TestRng::new(shape.file_len as u64);
    let mut names = vec![String::new(); shape.path_count];
    for number in (0..names.len()).rev() {
        let contents = compressible(&mut seed, shape.file_len);
        let mut path = SyntheticUpload::file(&mut seed, &format!("path-{number}"), contents).zstd();
        let children = names.iter().skip(2 * number + 1).take(2);
        let references: BTreeSet<_> = children.chain(names[number + 1..].last()).collect();
        path.references = references.into_iter().cloned().collect();
        node.publish("main", &path);
        names[number] = path.base_name();
    }
    format!("/nix/store/{}", names[0])
}

/// Bytes that compress to an eighth, and of which no chunk repeats.
fn compressible(seed: &mut TestRng, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    for block in bytes.as_chunks_mut::<1024>().0 {
        block[..128].copy_from_slice(&seed.bytes(128));
    }
    bytes
}
