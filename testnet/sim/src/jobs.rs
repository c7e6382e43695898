//! Simulates three years of CI jobs that each push one path to a cache with a retention of 30 days.
//!
//! The members are real replicas, and the directory decides what is repeated and dropped. Some jobs
//! are killed, some paths are removed, and some are read later and so outlive their job. The last
//! member sleeps for 45 days, and all restart weekly. Each week a visitor joins, pushes, compacts its log
//! and leaves. Gossip loses nothing, and there are no connections.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::thread;

use attic_p2p::directory::RecordsToRepeat;
use attic_p2p::ids::NodeId;
use attic_p2p::log::MemoryLog;
use attic_p2p::membership::ended_jobs::EndedJobs;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{
    CacheRight, DepartureRecord, KeyGrant, NarTag, OriginalPush, PathRemovalRecord, PathTag,
    PromiseRecord, Record, RemovalReason, TombstoneRecord, TouchRecord, VersionTag,
};
use attic_p2p::signed::Signed;
use attic_p2p::time::UnixMillis;
use attic_store::StorePathHash;

use crate::credentials::{ClusterCredentials, EPOCH};
use crate::jobs::job::{log_of, presence};
use crate::jobs::member::ReplicaMember;

mod job;
mod member;

/// The size of a run.
#[derive(Clone, Copy, Debug)]
pub struct RunSize {
    /// The members that stay, at least three.
    pub members: usize,
    /// The jobs of each day.
    pub daily_jobs: usize,
}

/// What the cluster costs on one day.
#[derive(Clone, Copy, Debug)]
pub struct ClusterCost {
    /// The logs on each member.
    pub logs: u64,
    /// The rows of its directory.
    pub rows: u64,
    /// The bytes of the logs, on the member that has most.
    pub log_bytes: u64,
    /// The bytes that a new job downloads.
    pub download_bytes: u64,
    /// The jobs and former members of which only the id is left.
    pub forgotten: u64,
}

/// Returns the cost in the fourth month and in the last month of the third year: each time the highest of 30 days,
/// since logs grow between checkpoints.
///
/// Panics if a job's log is refused, if a path is lost or returns, or if the members disagree.
pub fn run(size: RunSize) -> [ClusterCost; 2] {
    let credentials = ClusterCredentials::new(1);
    let start = |number| {
        ReplicaMember::start(
            &credentials,
            credentials.identity(number),
            MemoryLog::default(),
        )
    };
    let mut config = credentials.first_config();
    config.retention = Some(RETENTION_DAYS * DAY);
    let config = Record::Cache(Signed::new(config, &credentials.owner));
    let mut simulation = AgingCluster {
        members: (0..size.members).map(start).collect(),
        credentials,
        size,
        day: 0,
        paths: BTreeMap::new(),
    };
    simulation.write(ADMIN, vec![config]);
    [120, 3 * 365].map(|last| {
        let mut costs = Vec::new();
        while simulation.day < last {
            simulation.pass_day();
            if simulation.day + 30 > last {
                costs.push(simulation.measure());
            }
        }
        let highest = costs.into_iter().max_by_key(|cost| cost.download_bytes);
        highest.expect("some days were measured")
    })
}

struct AgingCluster {
    credentials: ClusterCredentials,
    size: RunSize,
    members: Vec<ReplicaMember>,
    day: u64,
    /// The paths that the cache should have.
    paths: BTreeMap<StorePathHash, LivePath>,
}

#[derive(Clone, Copy)]
struct LivePath {
    job: usize,
    nar: NarTag,
    pushed_on: u64,
    used_on: u64,
}

impl AgingCluster {
    fn pass_day(&mut self) {
        self.day += 1;
        if self.day == ASLEEP.end {
            self.wake_sleeper();
        }
        for member in 0..self.awake_count() {
            self.write(member, vec![presence(self.now(), false)]);
        }
        if self.day.is_multiple_of(7) {
            self.restart_members();
            self.host_visitor();
        }
        self.run_jobs();
        self.read_paths();
        self.remove_paths();
        self.forget_jobs();
    }

    fn restart_members(&mut self) {
        for (number, member) in self.members.iter_mut().enumerate() {
            let identity = self.credentials.identity(number);
            let log = member.replica.log().clone();
            *member = ReplicaMember::start(&self.credentials, identity, log);
        }
    }

    /// The visitor repeats one record until its log is compacted.
    fn host_visitor(&mut self) {
        let now = self.now();
        let millis = self.millis();
        let number = FIRST_VISITOR + self.day as usize;
        let identity = self.credentials.identity(number);
        let mut visitor = ReplicaMember::start(&self.credentials, identity, MemoryLog::default());
        visitor.sync_from(millis, &mut self.members[ADMIN]);
        let (record, hash, path) = self.new_path(number);
        visitor.write(millis, vec![presence(now, false)]);
        while visitor.directory().first_needed_seq(visitor.id) == 1 {
            visitor.write(millis, vec![record.clone(); 50]);
        }
        visitor.write(millis, vec![Record::Left(DepartureRecord { at: now })]);
        let awake = self.awake_count();
        for member in &mut self.members[..awake] {
            member.sync_from(millis, &mut visitor);
        }
        self.write_copies(&[(hash, path)], Record::Have, Record::Promise);
        self.paths.insert(hash, path);
    }

    fn new_path(&self, job: usize) -> (Record, StorePathHash, LivePath) {
        let mut record = self.credentials.path(job, 1 << 20);
        record.origin = OriginalPush::Push(self.now());
        record.used_at = self.now();
        let hash = *record.info.path.hash();
        let path = LivePath {
            job,
            nar: NarTag::of(&record.info.nar_hash),
            pushed_on: self.day,
            used_on: self.day,
        };
        (Record::Path(record), hash, path)
    }

    fn run_jobs(&mut self) {
        let now = self.now();
        let cache = self.credentials.cache();
        let mut segments = Vec::new();
        let mut grants = Vec::new();
        let mut pushed = Vec::new();
        let first = self.size.members + self.day as usize * self.size.daily_jobs;
        for job in first..first + self.size.daily_jobs {
            let identity = self.credentials.identity(job);
            let (record, hash, path) = self.new_path(job);
            pushed.push((hash, path));
            let mut records = vec![Record::Have(vec![path.nar]), record];
            if !job.is_multiple_of(KILLED_EVERY) {
                records.push(Record::Left(DepartureRecord { at: now }));
            }
            segments.extend(log_of(&self.credentials, &identity, now, &records));
            let grant = KeyGrant {
                cache,
                node: identity.node_id(),
                right: CacheRight::Sign,
                epoch: 1,
                sealed: vec![0; SEALED_KEY_LEN],
            };
            grants.push(Record::Grant(Signed::new(grant, &self.credentials.owner)));
        }
        let millis = self.millis();
        let awake = self.awake_count();
        thread::scope(|scope| {
            for member in &mut self.members[..awake] {
                scope.spawn(|| member.receive(millis, &segments));
            }
        });
        self.write(ADMIN, grants);
        self.write_copies(&pushed, Record::Have, Record::Promise);
        self.paths.extend(pushed);
    }

    fn read_paths(&mut self) {
        let mut paths = Vec::new();
        for (hash, path) in &mut self.paths {
            if path.job.is_multiple_of(READ_EVERY) && self.day == path.pushed_on + 20 {
                path.used_on = self.day;
                paths.push(PathTag::of(hash));
            }
        }
        let touch = TouchRecord {
            cache: self.credentials.cache(),
            hour: (self.now().0 / 3600) as u32,
            paths,
        };
        self.write(self.turn(), vec![Record::Touch(touch)]);
    }

    fn remove_paths(&mut self) {
        let cache = self.credentials.cache();
        let member = &self.members[self.turn()];
        let mut records = Vec::new();
        let mut gone = Vec::new();
        for (&hash, &path) in &self.paths {
            let reason = if self.day > path.used_on + RETENTION_DAYS {
                RemovalReason::Expired
            } else if path.job.is_multiple_of(REMOVED_EVERY) && self.day == path.pushed_on + 10 {
                RemovalReason::Removed
            } else {
                continue;
            };
            let known = member
                .directory()
                .path_usage(member.replica.log(), cache, hash)
                .expect(IN_MEMORY)
                .expect("no path is lost");
            assert_eq!(
                (known.used_at.0 - EPOCH) / DAY,
                path.used_on,
                "a repeat is no use"
            );
            if reason == RemovalReason::Removed {
                records.push(Record::Tombstones(TombstoneRecord {
                    marks: Default::default(),
                    versions: Vec::new(),
                    cache,
                    reason,
                    at: self.now(),
                    paths: vec![hash],
                }));
            }
            records.push(Record::Remove(PathRemovalRecord {
                dots: known.dots,
                reason,
            }));
            gone.push((hash, path));
        }
        self.write(self.turn(), records);
        self.write_copies(&gone, Record::Release, Record::Withdraw);
        for (hash, _) in gone {
            self.paths.remove(&hash);
        }
    }

    /// Two members that never sleep keep each path.
    fn write_copies(
        &mut self,
        paths: &[(StorePathHash, LivePath)],
        of_nars: fn(Vec<NarTag>) -> Record,
        of_builds: fn(PromiseRecord) -> Record,
    ) {
        let cache = self.credentials.cache();
        let keepers = self.size.members - 1;
        for member in 0..keepers {
            let (nars, versions) = paths
                .iter()
                .filter(|(_, path)| (path.job + member) % keepers < 2)
                .map(|(hash, path)| (path.nar, VersionTag::new(hash, path.nar)))
                .unzip();
            self.write(
                member,
                vec![of_nars(nars), of_builds(PromiseRecord { cache, versions })],
            );
        }
    }

    fn forget_jobs(&mut self) {
        let ended = self.members[ADMIN].directory().ended_logs(self.now());
        for jobs in ended
            .expect("no member is older")
            .chunks(EndedJobs::NODES_MAX)
        {
            let (_, repeats) = self.review(jobs);
            let admin = &self.members[ADMIN];
            let paths = repeats.paths.into_iter().filter_map(|(cache, hash)| {
                admin
                    .directory()
                    .merged_path_record(admin.replica.log(), cache, hash)
                    .expect(IN_MEMORY)
            });
            let records = paths.map(Record::Path).collect();
            self.write(ADMIN, records);
            let (nodes, _) = self.review(jobs);
            let cluster = self.credentials.genesis.cluster_id();
            let signed = Signed::new(EndedJobs { cluster, nodes }, &self.credentials.key);
            self.write(ADMIN, vec![Record::Forget(signed)]);
        }
    }

    fn review(&self, jobs: &[NodeId]) -> (Vec<NodeId>, RecordsToRepeat) {
        let admin = &self.members[ADMIN];
        let mut repeats = RecordsToRepeat::default();
        let mut inherited = jobs.to_vec();
        inherited.retain(|job| {
            admin
                .directory()
                .collect_repeats(admin.replica.log(), admin.id, *job, &mut repeats)
                .expect(IN_MEMORY)
        });
        (inherited, repeats)
    }

    /// The sleeper first offers its old logs.
    fn wake_sleeper(&mut self) {
        let now = self.millis();
        let (sleeper, others) = self.members.split_last_mut().expect("there are members");
        others[1].sync_from(now, sleeper);
        sleeper.sync_from(now, &mut others[1]);
        for member in &self.members {
            self.check(member);
        }
    }

    fn measure(&mut self) -> ClusterCost {
        let start = |log| {
            ReplicaMember::start(
                &self.credentials,
                self.credentials.identity(usize::MAX),
                log,
            )
        };
        let mut job = start(MemoryLog::default());
        let download_bytes = job.sync_from(self.millis(), &mut self.members[1]);
        let restarted = start(job.replica.log().clone());
        for member in self.members.iter().chain([&job, &restarted]) {
            self.check(member);
        }
        let stats = self.members[ADMIN].directory().stats();
        ClusterCost {
            logs: stats.logs as u64,
            rows: (stats.paths + stats.stored_nars + stats.removals + stats.touches) as u64,
            log_bytes: self
                .members
                .iter()
                .map(ReplicaMember::log_bytes)
                .fold(0, u64::max),
            download_bytes,
            forgotten: job.directory().forgotten_jobs().count() as u64,
        }
    }

    fn check(&self, member: &ReplicaMember) {
        let directory = member.directory();
        let day = self.day;
        let paths: BTreeSet<_> = directory
            .paths(self.credentials.cache(), None, usize::MAX)
            .into_iter()
            .collect();
        assert!(
            paths.iter().eq(self.paths.keys()),
            "day {day}: a path is lost or has returned"
        );
        assert_eq!(directory.stats().ignored, 0, "day {day}");
        assert_eq!(
            directory.digest(),
            self.members[ADMIN].directory().digest(),
            "day {day}"
        );
    }

    fn write(&mut self, author: usize, records: Vec<Record>) {
        let now = self.millis();
        let segments = self.members[author].write(now, records);
        for other in (0..self.awake_count()).filter(|other| *other != author) {
            self.members[other].receive(now, &segments);
        }
    }

    fn awake_count(&self) -> usize {
        self.size.members - usize::from(ASLEEP.contains(&self.day))
    }

    fn turn(&self) -> usize {
        self.day as usize % self.awake_count()
    }

    fn now(&self) -> UnixTime {
        UnixTime(EPOCH + self.day * DAY)
    }

    fn millis(&self) -> UnixMillis {
        UnixMillis(self.now().0 * 1000)
    }
}

const ADMIN: usize = 0;
/// Numbers from here on are not those of jobs.
const FIRST_VISITOR: usize = 1 << 30;
const DAY: u64 = 24 * 60 * 60;
const RETENTION_DAYS: u64 = 30;
const ASLEEP: Range<u64> = 200..245;
const KILLED_EVERY: usize = 19;
const READ_EVERY: usize = 10;
const REMOVED_EVERY: usize = 97;
const SEALED_KEY_LEN: usize = 150;
const IN_MEMORY: &str = "the log is in memory";
