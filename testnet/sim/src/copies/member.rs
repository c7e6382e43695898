//! A member in the copy simulation: its logs, its store, and its in-memory state.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::copies::{LogSyncState, PRESENCE_EVERY};
use attic_p2p::directory::Directory;
use attic_p2p::handover::PathHandover;
use attic_p2p::ids::{NodeId, RecordId};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{
    Abilities, CacheConfig, CopyPolicy, MemberPresence, NarTag, PathRecord, Record,
};
use attic_store::{NarHash, PublicKey};

use crate::copies::path::{Build, Path};
use crate::credentials::Credentials;
use crate::logs::Logs;

pub(super) struct Member {
    pub(super) logs: Logs,
    pub(super) state: MemberState,
    pub(super) is_older: bool,
    pub(super) cap: Option<u64>,
    pub(super) policy: CopyPolicy,
    pub(super) rows: BTreeMap<Path, Row>,
    /// The builds of the machine's Nix, each with its time.
    pub(super) nix_store: BTreeMap<Path, (NarHash, UnixTime)>,
    /// The paths that it has ever announced, except for another member.
    pub(super) own_paths: BTreeSet<Path>,
    pub(super) signed_paths: BTreeSet<Path>,
    /// The paths that still need a successor, while the member is leaving.
    pub(super) duties: Option<BTreeSet<Path>>,
    pub(super) handovers: BTreeMap<Path, PathHandover>,
    pub(super) fetching: BTreeMap<Build, PathRecord>,
    /// The paths to plan again.
    pub(super) queue: BTreeSet<Path>,
    /// The paths that were stored ahead of their record.
    pub(super) expected: BTreeSet<Path>,
    pub(super) knowledge: LogSyncState,
    /// The older member that has confirmed a path, and when.
    pub(super) confirmed: BTreeMap<Path, (NodeId, UnixTime)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberState {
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

impl Member {
    pub(super) fn new(credentials: &Credentials, number: usize, now: UnixTime) -> Member {
        Member {
            logs: Logs::new(credentials, number, Scopes::all(), now),
            state: MemberState::Running,
            is_older: false,
            cap: None,
            policy: CopyPolicy::Some,
            rows: BTreeMap::new(),
            nix_store: BTreeMap::new(),
            own_paths: BTreeSet::new(),
            signed_paths: BTreeSet::new(),
            duties: None,
            handovers: BTreeMap::new(),
            fetching: BTreeMap::new(),
            queue: BTreeSet::new(),
            expected: BTreeSet::new(),
            knowledge: LogSyncState::Unconfirmed,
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

    pub(super) fn has_full_disk(&self) -> bool {
        self.logs.log.disk.is_at_reserve
    }

    pub(super) fn may_write(&self) -> bool {
        self.logs.certificate.value().scopes == Scopes::all()
    }

    pub(super) fn stored(&self) -> Vec<Build> {
        self.rows
            .iter()
            .map(|(path, row)| path.build(&row.record))
            .collect()
    }

    /// The stored build of a path.
    pub(super) fn build(&self, path: Path) -> Option<Build> {
        Some(path.build(&self.rows.get(&path)?.record))
    }

    pub(super) fn has_whole(&self, path: Path) -> bool {
        self.rows.get(&path).is_some_and(|row| !row.is_damaged)
    }

    pub(super) fn has_nar(&self, nar: NarTag) -> bool {
        self.rows
            .iter()
            .any(|(path, row)| path.build(&row.record).nar == nar && !row.is_damaged)
    }

    /// The builds of a path that have a live record.
    pub(super) fn announced(&self, path: Path) -> Vec<Build> {
        let nars = self.directory().versions(path.cache, path.hash);
        nars.into_iter().map(|nar| Build { path, nar }).collect()
    }

    pub(super) fn is_announced(&self, build: Build) -> bool {
        self.announced(build.path).contains(&build)
    }

    pub(super) fn is_promised(&self, build: Build) -> bool {
        self.directory()
            .promisers(build.path.cache, build.tag())
            .any(|node| node == self.logs.id)
    }

    /// Whether this member stores a whole build of a path, and has promised it.
    pub(super) fn keeps(&self, path: Path) -> bool {
        self.has_whole(path)
            && self
                .build(path)
                .is_some_and(|build| self.is_promised(build))
    }

    pub(super) fn keeps_build(&self, build: Build) -> bool {
        self.keeps(build.path) && self.build(build.path) == Some(build)
    }

    pub(super) fn winner(&self, path: Path) -> Option<Build> {
        Some(path.build(&self.find(path)?))
    }

    pub(super) fn find_build(&self, Build { path, nar }: Build) -> Option<PathRecord> {
        let found = self
            .directory()
            .version(&self.logs.log, path.cache, path.hash, nar);
        Some(found.expect(IN_MEMORY)?.1)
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
        let dots = self
            .directory()
            .live_dots(path.cache, path.hash)
            .into_iter();
        dots.filter_map(|dot| self.record(dot)).collect()
    }

    pub(super) fn own_record(&self, path: Path) -> Option<PathRecord> {
        let mut dots = self
            .directory()
            .live_dots(path.cache, path.hash)
            .into_iter();
        self.record(dots.find(|dot| dot.node == self.logs.id)?)
    }

    fn record(&self, dot: RecordId) -> Option<PathRecord> {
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

    pub(super) fn give_sign_of_life(&mut self, policy: CopyPolicy) {
        let at = self.logs.now;
        let last = self.directory().presence(self.logs.id);
        if last.is_none_or(|last| at.since(last.at) >= PRESENCE_EVERY) {
            self.append(vec![Record::Presence(MemberPresence {
                at,
                is_temporary: false,
                abilities: Abilities::CURRENT,
                policy,
                is_paused: false,
                is_spared_as_relay: false,
                is_wireless: false,
            })]);
        }
    }

    pub(super) fn delete(&mut self, path: Path) {
        if let Some(row) = self.rows.remove(&path) {
            self.release(path.build(&row.record));
        }
    }

    /// Takes back the promise and the hint for a build that is no longer stored.
    pub(super) fn release(&mut self, build: Build) {
        let mut records = Vec::new();
        if self.is_promised(build) {
            records.push(Record::Withdraw(build.promises()));
        }
        if !self.has_nar(build.nar) {
            records.push(Record::Release(vec![build.nar]));
        }
        self.append(records);
    }

    pub(super) fn scrub(&mut self) {
        for Build { path, .. } in self.stored() {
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
