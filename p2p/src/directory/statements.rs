//! Collections of signed statements, such as certificates and revocations. Members publish them in their logs, and each
//! log that contains one is a *carrier* of it. When a log is compacted or discarded, it is removed as a carrier.

use std::collections::{BTreeMap, BTreeSet};

/// Statements by subject, each kept while a log carries it. A subject may have several versions, ordered by rank.
#[derive(Clone, Debug)]
pub(crate) struct VersionedStatements<K, T>(BTreeMap<(K, StatementRank), StatementWithLogs<T>>);

/// A statement's version and then its hash, so that no two statements have equal rank.
pub(crate) type StatementRank = (u64, [u8; 32]);

#[derive(Clone, Debug)]
pub(crate) struct StatementWithLogs<T> {
    pub(crate) value: T,
    /// The logs' authors, each as the number that stands for its node id in memory.
    pub(crate) carriers: BTreeSet<u32>,
}

impl<K, T> Default for VersionedStatements<K, T> {
    fn default() -> VersionedStatements<K, T> {
        VersionedStatements(BTreeMap::new())
    }
}

impl<K: Copy + Ord, T> VersionedStatements<K, T> {
    pub(crate) fn insert(&mut self, subject: K, rank: StatementRank, value: T, carrier: u32) {
        let carriers = BTreeSet::new();
        let entry = self.0.entry((subject, rank));
        let carried = entry.or_insert(StatementWithLogs { value, carriers });
        carried.carriers.insert(carrier);
    }

    /// Removes `carriers` and the statements that only they carry. Returns the affected subjects.
    pub(crate) fn remove_carriers(&mut self, carriers: &BTreeSet<u32>) -> Vec<K> {
        let mut touched = Vec::new();
        self.0.retain(|(subject, _), carried| {
            let before = carried.carriers.len();
            carried
                .carriers
                .retain(|carrier| !carriers.contains(carrier));
            if carried.carriers.len() < before && touched.last() != Some(subject) {
                touched.push(*subject);
            }
            !carried.carriers.is_empty()
        });
        touched
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&K) -> bool) {
        self.0.retain(|(subject, _), _| keep(subject));
    }

    /// The statements about `subject`, highest rank first.
    pub(crate) fn of(
        &self,
        subject: &K,
    ) -> impl Iterator<Item = &StatementWithLogs<T>> + use<'_, K, T> {
        let ranks = (*subject, (0, [0; 32]))..=(*subject, (u64::MAX, [u8::MAX; 32]));
        self.0.range(ranks).rev().map(|(_, carried)| carried)
    }

    /// All statements, by subject and rising rank.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &StatementRank, &StatementWithLogs<T>)> {
        self.0
            .iter()
            .map(|((subject, rank), carried)| (subject, rank, carried))
    }

    /// All subjects, ascending.
    pub(crate) fn subjects(&self) -> impl Iterator<Item = &K> {
        let mut last = None;
        let all = self.0.keys().map(|(subject, _)| subject);
        all.filter(move |subject| last.replace(**subject) != Some(**subject))
    }
}

/// Statements that are never dropped, because forgetting one, such as a revocation, would let a node back in.
#[derive(Clone, Debug)]
pub(crate) struct PermanentStatements<K, T>(BTreeMap<K, StatementWithLogs<T>>);

impl<K, T> Default for PermanentStatements<K, T> {
    fn default() -> PermanentStatements<K, T> {
        PermanentStatements(BTreeMap::new())
    }
}

impl<K: Copy + Ord, T> PermanentStatements<K, T> {
    /// Adds a statement, without a `carrier` if it was detected locally. Returns whether it is new.
    pub(crate) fn insert(&mut self, key: K, value: T, carrier: Option<u32>) -> bool {
        let is_new = !self.contains(&key);
        let carriers = BTreeSet::new();
        let entry = self.0.entry(key);
        let carried = entry.or_insert(StatementWithLogs { value, carriers });
        carried.carriers.extend(carrier);
        is_new
    }

    pub(crate) fn remove_carriers(&mut self, carriers: &BTreeSet<u32>) {
        for carried in self.0.values_mut() {
            carried
                .carriers
                .retain(|carrier| !carriers.contains(carrier));
        }
    }

    pub(crate) fn contains(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &T)> {
        self.0.iter().map(|(key, carried)| (key, &carried.value))
    }

    /// Entries from `start` on, ascending.
    pub(crate) fn range_from(&self, start: K) -> impl Iterator<Item = (&K, &T)> {
        let entries = self.0.range(start..);
        entries.map(|(key, carried)| (key, &carried.value))
    }

    /// Statements that no log carries and that must be republished.
    pub(crate) fn uncarried(&self) -> impl Iterator<Item = &T> {
        self.0
            .values()
            .filter(|carried| carried.carriers.is_empty())
            .map(|carried| &carried.value)
    }
}
