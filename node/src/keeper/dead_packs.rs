//! The file that records when each pack in the bucket became garbage.

use std::collections::BTreeMap;
use std::path::Path;

use attic_store::PackId;

use crate::sys::data_dir::{Secrecy, read_list, replace_file};

/// A pack that nothing needs any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Dead {
    /// In seconds since 1970.
    pub(super) since: u64,
    /// Exempt from the safety limit: the operator forced it, or other packs hold all its data.
    pub(super) is_allowed: bool,
}

/// Reads the list of dead packs. If the file is lost, their grace periods restart.
pub(super) fn read_dead(file: &Path) -> BTreeMap<PackId, Dead> {
    let text = read_list(file).unwrap_or_default();
    let lines = text.lines().filter_map(|line| {
        let mut words = line.split(' ');
        let pack = words.next()?.parse().ok()?;
        let dead = Dead {
            since: words.next()?.parse().ok()?,
            is_allowed: words.next() == Some(ALLOWED),
        };
        Some((pack, dead))
    });
    lines.collect()
}

pub(super) fn note_dead(
    file: &Path,
    dead: &BTreeMap<PackId, Dead>,
) -> Result<(), crate::sys::data_dir::FileError> {
    let line = |(pack, dead): (&PackId, &Dead)| match dead.is_allowed {
        true => format!("{pack} {} {ALLOWED}\n", dead.since),
        false => format!("{pack} {}\n", dead.since),
    };
    replace_file(
        file,
        &dead.iter().map(line).collect::<String>(),
        Secrecy::Public,
    )
}

/// Marks a dead pack as exempt from the safety limit.
const ALLOWED: &str = "allowed";

#[cfg(test)]
mod tests {
    use super::*;

    /// A list that cannot be read starts the grace period of every pack again.
    #[test]
    fn a_long_list_of_dead_packs_is_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("dead");
        let dead = |number: u128| {
            (
                PackId::from_bytes(number.to_be_bytes()),
                Dead {
                    since: 1_800_000_000,
                    is_allowed: false,
                },
            )
        };
        note_dead(&file, &(0..10_000).map(dead).collect()).unwrap();
        assert_eq!(read_dead(&file).len(), 10_000);
    }
}
