//! Reads the current condemnations of all keepers, one object at a time.

use std::collections::{BTreeSet, VecDeque};

use attic_store::PackId;
use thiserror::Error;

use crate::ids::NodeId;
use crate::journal::{CONDEMNATIONS, Condemnations, newest_condemnations, read_condemnations_key};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Reading {
    Next(Unread),
    /// All objects were read. Holds the queried packs that they list.
    Done(BTreeSet<PackId>),
}

/// Condemnations left to read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Unread {
    next: (NodeId, String),
    then: VecDeque<(NodeId, String)>,
    condemned: BTreeSet<PackId>,
}

impl Reading {
    /// Begins with all keys below [`CONDEMNATIONS`].
    ///
    /// **Errors**: [`Unreadable`].
    pub(super) fn listed<'a>(
        keys: impl IntoIterator<Item = &'a str>,
    ) -> Result<Reading, Unreadable> {
        let keys: Vec<&str> = keys.into_iter().collect();
        // Tools that show directories make objects for them.
        let is_directory = |key: &str| key.starts_with(CONDEMNATIONS) && key.ends_with('/');
        let is_known = |key: &str| read_condemnations_key(key).is_some() || is_directory(key);
        if let Some(key) = keys.iter().find(|key| !is_known(key)) {
            return Err(Unreadable((*key).to_owned()));
        }
        let newest = newest_condemnations(keys);
        let to_read = newest.into_iter().flat_map(|(keeper, newest)| {
            let keys = newest.keys.into_iter();
            keys.map(move |key| (keeper, key.to_owned()))
        });
        Ok(Reading::of(to_read.collect(), BTreeSet::new()))
    }

    fn of(mut to_read: VecDeque<(NodeId, String)>, condemned: BTreeSet<PackId>) -> Reading {
        match to_read.pop_front() {
            Some(next) => Reading::Next(Unread {
                next,
                then: to_read,
                condemned,
            }),
            None => Reading::Done(condemned),
        }
    }
}

impl Unread {
    /// The keeper and key of the next object to read.
    pub(super) fn next(&self) -> (&NodeId, &str) {
        (&self.next.0, &self.next.1)
    }

    /// Records which of `packs` the object lists, and advances.
    pub(super) fn read(
        mut self,
        condemnations: &Condemnations,
        packs: impl Iterator<Item = PackId>,
    ) -> Reading {
        let named = packs.filter(|pack| condemnations.names(pack));
        self.condemned.extend(named);
        Reading::of(self.then, self.condemned)
    }
}

/// An unrecognised object among the condemnations, possibly from a newer version. No record can be
/// declared durable while it exists.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("object {0} is not a valid condemnation list")]
pub struct Unreadable(pub String);
