//! The logs and the directory of a member that exchanges segments directly, without a replica.

use std::sync::Arc;
use std::task::Poll;

use attic_p2p::buffered_log::MemoryFallbackLog;
use attic_p2p::directory::{Directory, DirectoryChange, KeylessUnsealer};
use attic_p2p::identity::Identity;
use attic_p2p::ids::NodeId;
use attic_p2p::log::{LogStore, MemoryLog};
use attic_p2p::membership::certificate::{CertIssuer, Certificate, CertificateSubject};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::Record;
use attic_p2p::segment::{Segment, SegmentPosition};
use attic_p2p::signed::Signed;

use crate::credentials::ClusterCredentials;
use crate::disk::SimulatedDisk;
use crate::seed::TestRng;

pub(crate) struct MemberLogs {
    pub(crate) id: NodeId,
    identity: Identity,
    pub(crate) certificate: Signed<Certificate>,
    pub(crate) directory: Directory,
    pub(crate) log: MemoryFallbackLog<SimulatedDisk>,
    pub(crate) mutant: Option<LogMutant>,
    /// The time that new segments carry.
    pub(crate) now: UnixTime,
    /// What the directory has reported, until a caller takes it.
    pub(crate) changes: Vec<DirectoryChange>,
}

/// A deliberate bug in the handling of logs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogMutant {
    WritesUnsynced,
    DropsCertificates,
    DropsUnwritten,
}

impl MemberLogs {
    pub(crate) fn new(
        credentials: &ClusterCredentials,
        number: usize,
        scopes: Scopes,
        now: UnixTime,
    ) -> MemberLogs {
        let identity = credentials.identity(number);
        let id = identity.node_id();
        let mut logs = MemberLogs {
            id,
            certificate: credentials.certificate(&identity, scopes),
            directory: Directory::new(credentials.genesis.clone(), Arc::new(KeylessUnsealer)),
            log: MemoryFallbackLog::new(SimulatedDisk::new(id, MemoryLog::default()), id),
            mutant: None,
            changes: Vec::new(),
            identity,
            now,
        };
        logs.append(&[Record::Member(logs.certificate.clone())]);
        logs
    }

    pub(crate) fn renew(&mut self, holder: CertificateSubject, credentials: &ClusterCredentials) {
        let old = self.certificate.value();
        let at = UnixTime(old.issued_at.0 + 1);
        let next = Certificate::new(old.cluster, holder, CertIssuer::Cluster, at, old.serial);
        self.certificate = Signed::new(next, &credentials.key);
        self.append(&[Record::Member(self.certificate.clone())]);
    }

    /// Writes one segment, unless there are no records.
    pub(crate) fn append(&mut self, records: &[Record]) {
        if records.is_empty() {
            return;
        }
        let body: Vec<u8> = records.iter().flat_map(encode).collect();
        let segment =
            Segment::append(&self.identity, self.next_position(), &body).expect("it fits");
        let removes = records
            .iter()
            .any(|record| matches!(record, Record::Remove(_)));
        if (removes || self.log.has_unwritten()) && self.mutant != Some(LogMutant::WritesUnsynced) {
            let staged = self.log.stage(&segment, true);
            assert!(
                matches!(staged, Poll::Ready(Ok(()))),
                "the reserve has room"
            );
        }
        self.write(&segment);
    }

    /// Returns whether all segments are durable.
    pub(crate) fn sync(&mut self) -> bool {
        self.log.sync().is_ok()
    }

    /// Writes none while other segments wait for room.
    pub(crate) fn checkpoint(&mut self) {
        if self.mutant != Some(LogMutant::WritesUnsynced) && !self.sync() {
            return;
        }
        let live = self
            .directory
            .live_records(self.id, &self.log)
            .expect("logs are in memory");
        let mut own = live.preamble(&self.certificate);
        if self.mutant == Some(LogMutant::DropsCertificates) {
            own.retain(
                |record| !matches!(record, Record::Member(other) if *other != self.certificate),
            );
        }
        let mut body = Vec::new();
        for (index, record) in (0..).zip(own) {
            body.extend(Segment::checkpoint_entry(0, index, &encode(&record)));
        }
        for record in live.read(&self.log, ..).expect("logs are in memory") {
            body.extend(record.to_checkpoint_entry());
        }
        let segment = Segment::checkpoint(&self.identity, self.next_position(), (0, 1), &body);
        self.write(&segment.expect("it fits"));
    }

    /// Loses some of the unsynced segments, and folds the rest anew.
    pub(crate) fn lose_power(&mut self, credentials: &ClusterCredentials, random: &mut TestRng) {
        self.log.disk.lose_power(random);
        self.reload(credentials);
    }

    /// Loses the segments that are only in memory.
    pub(crate) fn reload(&mut self, credentials: &ClusterCredentials) {
        self.log = MemoryFallbackLog::new(self.log.disk.clone(), self.id);
        self.changes.clear();
        self.directory = Directory::load(
            credentials.genesis.clone(),
            Arc::new(KeylessUnsealer),
            &mut self.log,
        )
        .expect("logs are in memory");
    }

    /// The segments that `other` lacks.
    pub(crate) fn segments_for(&self, other: &MemberLogs) -> Vec<Segment> {
        let mut segments = Vec::new();
        for node in self.log.nodes() {
            for seq in other.directory.next_missing_seq(node)..=self.log.last_seq(node) {
                segments.extend(self.log.segment(node, seq).expect("logs are in memory"));
            }
        }
        segments
    }

    pub(crate) fn apply_segments(&mut self, segments: &[Segment]) {
        // A segment may have to wait for one of another log.
        let mut left: Vec<&Segment> = segments.iter().collect();
        loop {
            let before = left.len();
            left.retain(|segment| !self.fold(segment));
            if left.len() == before {
                return;
            }
        }
    }

    /// Returns whether the directory took the segment.
    fn fold(&mut self, segment: &Segment) -> bool {
        let taken = if self.mutant == Some(LogMutant::DropsUnwritten) {
            self.directory.add_segment(segment, &mut self.log.disk)
        } else {
            self.directory.add_segment(segment, &mut self.log)
        };
        let Ok(folded) = taken else {
            return false;
        };
        for (node, seq) in folded.obsolete_before {
            if self.mutant != Some(LogMutant::WritesUnsynced) {
                self.log.disk.flush();
            }
            self.log
                .forget_before(node, seq)
                .expect("logs are in memory");
        }
        self.changes.extend(folded.changes);
        true
    }

    fn write(&mut self, segment: &Segment) {
        assert!(self.fold(segment), "a member takes its own segments");
    }

    fn next_position(&self) -> SegmentPosition {
        let tip = self.directory.tip(self.id);
        SegmentPosition {
            cluster: self.directory.cluster(),
            seq: tip.seq + 1,
            prev: tip.id,
            hlc: (self.now.0 * 1000).max(self.directory.hlc(self.id) + 1),
        }
    }
}

fn encode(record: &Record) -> Vec<u8> {
    record.encode().expect("records are short")
}
