//! One member: its logs, its store, and what it has in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use attic_p2p::copies::PRESENCE_EVERY;
use attic_p2p::directory::Directory;
use attic_p2p::handover::Handover;
use attic_p2p::ids::{CacheId, Dot, NodeId};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{BuildTag, CacheConfig, NarTag, PathRecord, Presence, Promises, Record};
use attic_store::{PublicKey, StorePathHash};

use crate::credentials::Credentials;
use crate::logs::Logs;

pub(super) struct Member {
    pub(super) logs: Logs,
    pub(super) state: State,
    pub(super) is_older: bool,
    pub(super) cap: Option<u64>,
    pub(super) rows: BTreeMap<Path, Row>,
    /// The paths that still need a successor, while the member is leaving.
    pub(super) duties: Option<BTreeSet<Path>>,
    pub(super) handovers: BTreeMap<Path, Handover>,
    pub(super) fetching: BTreeMap<Path, PathRecord>,
    /// The older member that has confirmed a path, and when.
    pub(super) confirmed: BTreeMap<Path, (NodeId, UnixTime)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Running,
    Off,
    /// It has left the cluster, and kept its store.
    Left,
    /// It is gone with its disk, and not revoked yet.
    Lost,
}

/// A stored path.
pub(super) struct Row {
    pub(super) record: PathRecord,
    pub(super) pushed_at: UnixTime,
    /// The member learns of it only when it reads the NAR.
    pub(super) is_damaged: bool,
}

impl Row {
    pub(super) fn of(record: PathRecord) -> Row {
        Row {
            pushed_at: record.pushed_at(),
            record,
            is_damaged: false,
        }
    }
}

/// A path of a cache. Paths with the same number have the same NAR.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Path {
    pub(super) cache: CacheId,
    pub(super) number: usize,
    pub(super) hash: StorePathHash,
    pub(super) nar: NarTag,
}

impl fmt::Display for Path {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{}/{}",
            &self.cache.to_string()[..4],
            self.number
        )
    }
}

impl Path {
    pub(super) fn promises(self) -> Promises {
        Promises {
            cache: self.cache,
            builds: vec![BuildTag::of(&self.hash, self.nar)],
        }
    }
}

impl Member {
    pub(super) fn new(credentials: &Credentials, number: usize, now: UnixTime) -> Member {
        Member {
            logs: Logs::new(credentials, number, Scopes::all(), now),
            state: State::Running,
            is_older: false,
            cap: None,
            rows: BTreeMap::new(),
            duties: None,
            handovers: BTreeMap::new(),
            fetching: BTreeMap::new(),
            confirmed: BTreeMap::new(),
        }
    }

    pub(super) fn directory(&self) -> &Directory {
        &self.logs.directory
    }

    pub(super) fn config(&self, path: Path) -> &CacheConfig {
        self.directory()
            .cache(path.cache)
            .expect("members begin with the caches")
    }

    pub(super) fn stored(&self) -> Vec<Path> {
        self.rows.keys().copied().collect()
    }

    pub(super) fn has_whole(&self, path: Path) -> bool {
        self.rows.get(&path).is_some_and(|row| !row.is_damaged)
    }

    pub(super) fn has_nar(&self, nar: NarTag) -> bool {
        self.rows
            .iter()
            .any(|(path, row)| path.nar == nar && !row.is_damaged)
    }

    pub(super) fn is_announced(&self, path: Path) -> bool {
        self.directory()
            .builds(path.cache, path.hash)
            .contains(&path.nar)
    }

    pub(super) fn is_promised(&self, path: Path) -> bool {
        let build = BuildTag::of(&path.hash, path.nar);
        self.directory()
            .promisers(path.cache, build)
            .any(|node| node == self.logs.id)
    }

    /// The record by which this member serves a path. An older one reads no notes or tombstones.
    pub(super) fn find(&self, path: Path) -> Option<PathRecord> {
        if self.is_older {
            let mut records = self.records(path).into_iter();
            return records.find(|record| self.is_signed(path, record));
        }
        let found = self.directory().path(&self.logs.log, path.cache, path.hash);
        Some(found.expect(IN_MEMORY)?.1)
    }

    /// The live records of a path, as they were written.
    pub(super) fn records(&self, path: Path) -> Vec<PathRecord> {
        let dots = self.directory().dots(path.cache, path.hash).into_iter();
        dots.filter_map(|dot| self.record(dot)).collect()
    }

    pub(super) fn own_record(&self, path: Path) -> Option<PathRecord> {
        let mut dots = self.directory().dots(path.cache, path.hash).into_iter();
        self.record(dots.find(|dot| dot.node == self.logs.id)?)
    }

    fn record(&self, dot: Dot) -> Option<PathRecord> {
        match self
            .directory()
            .record(&self.logs.log, dot)
            .expect(IN_MEMORY)?
        {
            Record::Path(record) => Some(record),
            _ => None,
        }
    }

    pub(super) fn is_signed(&self, path: Path, record: &PathRecord) -> bool {
        let keys = &self.config(path).public_keys;
        keys.iter().any(|key| is_by(key, record))
    }

    /// Appends those of the records that this member's version knows.
    pub(super) fn append(&mut self, mut records: Vec<Record>) {
        if self.is_older {
            records.retain(|record| {
                !matches!(
                    record,
                    Record::Presence(_)
                        | Record::Promise(_)
                        | Record::Withdraw(_)
                        | Record::Tombstones(_)
                        | Record::Notes(_)
                )
            });
        }
        self.logs.append(&records);
    }

    pub(super) fn give_sign_of_life(&mut self) {
        let at = self.logs.now;
        let last = self.directory().presence(self.logs.id);
        if last.is_none_or(|last| at.since(last.at) >= PRESENCE_EVERY) {
            self.append(vec![Record::Presence(Presence {
                at,
                is_temporary: false,
            })]);
        }
    }

    pub(super) fn delete(&mut self, path: Path) {
        self.rows.remove(&path);
        let mut records = Vec::new();
        if self.is_promised(path) {
            records.push(Record::Withdraw(path.promises()));
        }
        if !self.has_nar(path.nar) {
            records.push(Record::Release(vec![path.nar]));
        }
        self.append(records);
    }

    pub(super) fn scrub(&mut self) {
        for path in self.stored() {
            if !self.has_whole(path) {
                self.delete(path);
            }
        }
    }
}

pub(super) const IN_MEMORY: &str = "logs are in memory";

/// Nobody forges here, so the name tells.
pub(super) fn is_by(key: &PublicKey, record: &PathRecord) -> bool {
    record
        .info
        .signatures
        .iter()
        .any(|signature| signature.key_name() == key.name())
}
