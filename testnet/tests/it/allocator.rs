//! How a node uses glibc's allocator.

use std::fs;

use testnet::node::{ISOLATED, TestNode};

/// Regression: each of 16 arenas kept memory for a page cache of the index.
#[test]
fn the_threads_of_a_node_share_few_arenas() {
    let node = TestNode::start_founder(ISOLATED);
    let maps = fs::read_to_string(format!("/proc/{}/maps", node.pid().as_raw_nonzero())).unwrap();
    let arenas = 1 + maps.lines().filter(|line| is_arena_reserve(line)).count();
    assert!(arenas <= 4, "{arenas} arenas:\n{maps}");
}

/// Each arena but the first reserves 64 MiB of addresses, and protects those that it does not use.
fn is_arena_reserve(mapping: &str) -> bool {
    let Some((range, _)) = mapping.split_once(" ---p ") else {
        return false;
    };
    let (start, end) = range.split_once('-').unwrap();
    let [start, end] = [start, end].map(|address| u64::from_str_radix(address, 16).unwrap());
    end - start > 32 << 20
}
