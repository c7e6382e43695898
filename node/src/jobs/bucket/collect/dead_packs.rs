//! Saves on the local disk when each pack in the bucket became garbage. A pack is deleted only after a grace period, as
//! reads may be in flight, and this list lets that period continue across a restart.

use std::collections::BTreeMap;

use attic_store::PackId;

use crate::cluster::files::ClusterFiles;
use crate::sys::file::FileError;

/// The record of a pack that no live path needs any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DeadPack {
    /// When the pack was first seen to be garbage, in Unix seconds.
    pub(super) since: u64,
    /// Whether the pack is exempt from the limit on how much one collection may delete. It is if the operator forced
    /// the collection, or if other packs have all its data.
    pub(super) is_exempt: bool,
}

/// Reads the list of dead packs. If the file is lost, their grace periods restart.
pub(super) fn read_dead_packs(files: &ClusterFiles) -> BTreeMap<PackId, DeadPack> {
    let text = files.list(DEAD_PACKS_FILE);
    let lines = text.lines().filter_map(|line| {
        let mut words = line.split(' ');
        let pack = words.next()?.parse().ok()?;
        let since = words.next()?.parse().ok()?;
        let is_exempt = words.next() == Some(EXEMPT_MARK);
        Some((pack, DeadPack { since, is_exempt }))
    });
    lines.collect()
}

pub(super) fn write_dead_packs(
    files: &ClusterFiles,
    dead: &BTreeMap<PackId, DeadPack>,
) -> Result<(), FileError> {
    let mut text = String::new();
    for (pack, dead) in dead {
        let line = if dead.is_exempt {
            format!("{pack} {} {EXEMPT_MARK}\n", dead.since)
        } else {
            format!("{pack} {}\n", dead.since)
        };
        text.push_str(&line);
    }
    files.write_text(DEAD_PACKS_FILE, &text)
}

const DEAD_PACKS_FILE: &str = "bucket/dead";
const EXEMPT_MARK: &str = "allowed";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::data_dir::DataDir;

    /// A list that cannot be read starts the grace period of every pack again.
    #[test]
    fn a_long_list_of_dead_packs_is_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let files = ClusterFiles::new(&DataDir::new(dir.path()));
        std::fs::create_dir_all(files.bucket_dir()).unwrap();
        let since = 1_800_000_000;
        let is_exempt = false;
        let packs = (0..10_000_u128).map(|number| PackId::from_bytes(number.to_be_bytes()));
        let dead = packs.map(|pack| (pack, DeadPack { since, is_exempt }));
        write_dead_packs(&files, &dead.collect()).unwrap();
        assert_eq!(read_dead_packs(&files).len(), 10_000);
    }
}
