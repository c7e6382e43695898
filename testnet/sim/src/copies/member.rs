//! A member in the copy simulation: its logs, its store, and its in-memory state.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::copies::{LogSyncState, PRESENCE_EVERY};
use attic_p2p::directory::Directory;
use attic_p2p::handover::PathHandover;
use attic_p2p::ids::RecordId;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{
    CacheConfig, CopyPolicy, MemberAbilities, MemberPresence, NarTag, PathRecord, Record,
};
use attic_store::{NarHash, PublicKey};

use crate::copies::path::{SimulatedPath, SimulatedVersion};
use crate::credentials::ClusterCredentials;
use crate::logs::MemberLogs;

pub(super) struct SimulatedMember {
    pub(super) logs: MemberLogs,
    pub(super) state: MemberRunState,
    pub(super) cap: Option<u64>,
    pub(super) policy: CopyPolicy,
    pub(super) rows: BTreeMap<SimulatedPath, StoredPathRow>,
    /// The builds of the machine's Nix, each with its time.
    pub(super) nix_store: BTreeMap<SimulatedPath, (NarHash, UnixTime)>,
    /// The paths that it has ever announced, except for another member.
    pub(super) own_paths: BTreeSet<SimulatedPath>,
    pub(super) signed_paths: BTreeSet<SimulatedPath>,
    /// The paths that still need a successor, while the member is leaving.
    pub(super) paths_to_hand_over: Option<BTreeSet<SimulatedPath>>,
    pub(super) handovers: BTreeMap<SimulatedPath, PathHandover>,
    pub(super) fetching: BTreeMap<SimulatedVersion, PathRecord>,
    /// The paths to plan again.
    pub(super) queue: BTreeSet<SimulatedPath>,
    /// The paths that were stored ahead of their record.
    pub(super) expected: BTreeSet<SimulatedPath>,
    pub(super) sync_state: LogSyncState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberRunState {
    Running,
    Off,
    /// It has left the cluster, and kept its store.
    Left,
    /// It is gone with its disk, and not revoked yet.
    Lost,
}

pub(super) struct StoredPathRow {
    pub(super) record: PathRecord,
    pub(super) pushed_at: UnixTime,
    /// The member learns of it only when it reads the NAR.
    pub(super) is_damaged: bool,
}

impl StoredPathRow {
    pub(super) fn of(record: PathRecord) -> StoredPathRow {
        StoredPathRow {
            pushed_at: record.pushed_at(),
            record,
            is_damaged: false,
        }
    }
}

impl SimulatedMember {
    pub(super) fn new(
        credentials: &ClusterCredentials,
        number: usize,
        now: UnixTime,
    ) -> SimulatedMember {
        SimulatedMember {
            logs: MemberLogs::new(credentials, number, Scopes::all(), now),
            state: MemberRunState::Running,
            cap: None,
            policy: CopyPolicy::Some,
            rows: BTreeMap::new(),
            nix_store: BTreeMap::new(),
            own_paths: BTreeSet::new(),
            signed_paths: BTreeSet::new(),
            paths_to_hand_over: None,
            handovers: BTreeMap::new(),
            fetching: BTreeMap::new(),
            queue: BTreeSet::new(),
            expected: BTreeSet::new(),
            sync_state: LogSyncState::Unconfirmed,
        }
    }

    pub(super) fn directory(&self) -> &Directory {
        &self.logs.directory
    }

    pub(super) fn config(&self, path: SimulatedPath) -> &CacheConfig {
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

    pub(super) fn stored(&self) -> Vec<SimulatedVersion> {
        self.rows
            .iter()
            .map(|(path, row)| path.version(&row.record))
            .collect()
    }

    /// The stored build of a path.
    pub(super) fn stored_version(&self, path: SimulatedPath) -> Option<SimulatedVersion> {
        Some(path.version(&self.rows.get(&path)?.record))
    }

    pub(super) fn has_intact(&self, path: SimulatedPath) -> bool {
        self.rows.get(&path).is_some_and(|row| !row.is_damaged)
    }

    pub(super) fn has_nar(&self, nar: NarTag) -> bool {
        self.rows
            .iter()
            .any(|(path, row)| path.version(&row.record).nar == nar && !row.is_damaged)
    }

    /// The builds of a path that have a live record.
    pub(super) fn announced(&self, path: SimulatedPath) -> Vec<SimulatedVersion> {
        let nars = self.directory().versions(path.cache, path.hash);
        nars.into_iter()
            .map(|nar| SimulatedVersion { path, nar })
            .collect()
    }

    pub(super) fn is_announced(&self, build: SimulatedVersion) -> bool {
        self.announced(build.path).contains(&build)
    }

    pub(super) fn is_promised(&self, build: SimulatedVersion) -> bool {
        self.directory()
            .promisers(build.path.cache, build.tag())
            .any(|node| node == self.logs.id)
    }

    /// Whether this member stores a whole build of a path, and has promised it.
    pub(super) fn keeps(&self, path: SimulatedPath) -> bool {
        self.has_intact(path)
            && self
                .stored_version(path)
                .is_some_and(|build| self.is_promised(build))
    }

    pub(super) fn keeps_version(&self, build: SimulatedVersion) -> bool {
        self.keeps(build.path) && self.stored_version(build.path) == Some(build)
    }

    pub(super) fn winner(&self, path: SimulatedPath) -> Option<SimulatedVersion> {
        Some(path.version(&self.find(path)?))
    }

    pub(super) fn find_version(
        &self,
        SimulatedVersion { path, nar }: SimulatedVersion,
    ) -> Option<PathRecord> {
        let found = self
            .directory()
            .version(&self.logs.log, path.cache, path.hash, nar);
        Some(found.expect(IN_MEMORY)?.1)
    }

    /// The record by which this member serves a path.
    pub(super) fn find(&self, path: SimulatedPath) -> Option<PathRecord> {
        let found = self.directory().path(&self.logs.log, path.cache, path.hash);
        Some(found.expect(IN_MEMORY)?.1)
    }

    pub(super) fn own_record(&self, path: SimulatedPath) -> Option<PathRecord> {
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

    pub(super) fn is_signed(&self, path: SimulatedPath, record: &PathRecord) -> bool {
        let keys = &self.config(path).public_keys;
        keys.iter().any(|key| is_by(key, record))
    }

    pub(super) fn append(&mut self, records: Vec<Record>) {
        self.logs.append(&records);
    }

    pub(super) fn send_heartbeat(&mut self, policy: CopyPolicy) {
        let at = self.logs.now;
        let last = self.directory().presence(self.logs.id);
        if last.is_none_or(|last| at.since(last.at) >= PRESENCE_EVERY) {
            self.append(vec![Record::Presence(MemberPresence {
                at,
                is_temporary: false,
                abilities: MemberAbilities::CURRENT,
                policy,
                is_paused: false,
                is_spared_as_relay: false,
                is_wireless: false,
            })]);
        }
    }

    pub(super) fn delete(&mut self, path: SimulatedPath) {
        if let Some(row) = self.rows.remove(&path) {
            self.release(path.version(&row.record));
        }
    }

    /// Takes back the promise and the hint for a build that is no longer stored.
    pub(super) fn release(&mut self, build: SimulatedVersion) {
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
        for SimulatedVersion { path, .. } in self.stored() {
            if !self.has_intact(path) {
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
