//! Reads the keepers' condemnations one object at a time, without doing I/O itself.

use std::collections::{BTreeSet, VecDeque};

use attic_store::PackId;
use thiserror::Error;

use crate::ids::NodeId;
use crate::journal::{CONDEMNATIONS, Condemnations, newest_condemnations, parse_condemnations_key};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct CondemnationReader {
    /// The keepers and keys of the objects left to read.
    unread: VecDeque<(NodeId, String)>,
    /// The packs of interest to the caller that are listed in one of the objects read so far.
    pub(super) condemned: BTreeSet<PackId>,
}

impl CondemnationReader {
    /// Starts from all keys below [`CONDEMNATIONS`]. Only each keeper's newest version is read, with all its keys.
    pub(super) fn from_listing(keys: Vec<&str>) -> Result<Self, BadCondemnation> {
        // Some S3 tools create placeholder objects for directories.
        let is_directory = |key: &str| key.starts_with(CONDEMNATIONS) && key.ends_with('/');
        let is_known = |key: &str| parse_condemnations_key(key).is_some() || is_directory(key);
        if let Some(key) = keys.iter().find(|key| !is_known(key)) {
            return Err(BadCondemnation((*key).to_owned()));
        }
        let mut unread = VecDeque::new();
        for (keeper, newest) in newest_condemnations(keys) {
            for key in newest.keys {
                unread.push_back((keeper, key.to_owned()));
            }
        }
        let condemned = BTreeSet::new();
        Ok(Self { unread, condemned })
    }

    pub(super) fn is_done(&self) -> bool {
        self.unread.is_empty()
    }

    /// The keeper and key of the next object. Panics if the reader is done.
    pub(super) fn next(&self) -> (&NodeId, &str) {
        let (keeper, key) = &self.unread[0];
        (keeper, key)
    }

    /// Takes the contents of the next object, records which of `packs` it lists, and advances.
    pub(super) fn read(&mut self, sets: &Condemnations, packs: impl Iterator<Item = PackId>) {
        self.condemned
            .extend(packs.filter(|pack| sets.contains(pack)));
        self.unread.pop_front();
    }
}

/// An unrecognised object among the condemnations, possibly from a newer version. No record can be
/// declared durable while it exists.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("object {0} is not a valid condemnation list")]
pub struct BadCondemnation(pub String);
