//! Measures the bytes that this process has written to TCP sockets and that the other end has not acknowledged.
//!
//! A socket takes up to 4 MiB at once, which is many seconds of a slow link. reqwest hides its
//! sockets, so they are looked up in `/proc`.

use std::collections::BTreeSet;
use std::fs;

/// The sum for all TCP connections; 0 without `/proc`, as on macOS. Blocks for some milliseconds.
pub(crate) fn unacknowledged_bytes() -> u64 {
    let inodes = socket_inodes();
    ["/proc/net/tcp", "/proc/net/tcp6"]
        .into_iter()
        .filter_map(|file| fs::read_to_string(file).ok())
        .map(|table| queued_bytes_in(&table, &inodes))
        .sum()
}

fn socket_inodes() -> BTreeSet<String> {
    let Ok(descriptors) = fs::read_dir("/proc/self/fd") else {
        return BTreeSet::new();
    };
    descriptors
        .filter_map(|descriptor| {
            let target = fs::read_link(descriptor.ok()?.path()).ok()?;
            let name = target.to_str()?;
            let inode = name.strip_prefix("socket:[")?.strip_suffix(']')?;
            Some(inode.to_owned())
        })
        .collect()
}

/// Sums the `tx_queue` column for the sockets in `inodes`. **Source**: `proc_net_tcp` in the documentation of Linux.
fn queued_bytes_in(table: &str, inodes: &BTreeSet<String>) -> u64 {
    let mut sum = 0;
    for line in table.lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        if let [_, _, _, _, queues, _, _, _, _, inode, ..] = fields[..]
            && inodes.contains(inode)
            && let Some((sending, _)) = queues.split_once(':')
        {
            sum += u64::from_str_radix(sending, 16).unwrap_or(0);
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_send_queues_of_own_sockets_count() {
        let table = "sl local rem st tx_queue rx_queue tr tm->when retrnsmt uid timeout inode\n\
            0: 0100007F:9000 0100007F:1E41 01 00000100:00000007 0:0 0 0 0 11 1\n\
            1: 0100007F:9001 0100007F:1E41 01 00002000:00000000 0:0 0 0 0 12 1\n\
            2: 0100007F:9002 0100007F:1E41 01 0000000A:00000000 0:0 0 0 0 13 1\n";
        assert_eq!(
            queued_bytes_in(table, &["11", "13"].map(String::from).into()),
            0x10A
        );
    }
}
