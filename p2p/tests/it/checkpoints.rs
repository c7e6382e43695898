//! Tests that promises, tombstones and signature notes survive the compaction of a log, encrypted or not.

use std::sync::Arc;

use attic_p2p::directory::Directory;
use attic_p2p::log::MemoryLog;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{
    AddedPathSignatures, MemberPresence, PromiseRecord, Record, RemovalReason, SignatureNotes,
    TombstoneRecord, VersionTag,
};
use attic_p2p::segment::Segment;

use crate::cluster::{ClusterFixture, TestLogWriter, del, node, path_hash, tag};

mod attachments;

#[test]
fn a_checkpoint_keeps_the_current_promises() {
    for mut author in CacheWriter::public_and_private() {
        let cache = author.cluster.cache();
        let build = |number| VersionTag::new(&path_hash(number), tag(number));
        let promises = |versions| PromiseRecord { cache, versions };
        author.append(Record::Promise(promises(vec![
            build(1),
            build(2),
            build(3),
        ])));
        author.append(Record::Withdraw(promises(vec![build(2), build(3)])));
        author.append(Record::Promise(promises(vec![build(3)])));
        let (directory, _) = author.compacted();
        let counts = [1, 2, 3].map(|number| directory.promisers(cache, build(number)).count());
        assert_eq!(counts, [1, 0, 1], "private: {}", author.is_private);
    }
}

#[test]
fn a_checkpoint_keeps_a_signature_that_only_a_note_has() {
    for mut author in CacheWriter::public_and_private() {
        let cache = author.cluster.cache();
        let hash = path_hash(7);
        let signed = author.cluster.path(7);
        let signatures = signed.info.signatures.clone();
        author.append(Record::Path(author.cluster.unsigned_path(7)));
        author.append(Record::Notes(SignatureNotes {
            cache,
            ended_keys: Vec::new(),
            paths: vec![AddedPathSignatures { hash, signatures }],
        }));
        let (directory, log) = author.compacted();
        let found = directory.path(&log, cache, hash).unwrap();
        assert_eq!(
            found.map(|(_, record)| record),
            Some(signed),
            "private: {}",
            author.is_private
        );
    }
}

#[test]
fn a_tombstone_outlasts_checkpoints_until_its_time_is_over() {
    let lasts = Directory::TOMBSTONE_LIFETIME.as_secs();
    for (age, expected) in [
        (0, Some(RemovalReason::Removed)),
        (lasts, Some(RemovalReason::Removed)),
        (lasts + 1, None),
    ] {
        for mut author in CacheWriter::public_and_private() {
            let cache = author.cluster.cache();
            let hash = path_hash(7);
            let dot = author.writer.next_dot();
            author.append(Record::Path(author.cluster.path(7)));
            author.append(Record::Tombstones(TombstoneRecord {
                marks: Default::default(),
                versions: Vec::new(),
                cache,
                reason: RemovalReason::Removed,
                at: NOW,
                paths: vec![hash],
            }));
            let presence = MemberPresence {
                at: UnixTime(NOW.0 + age),
                is_temporary: false,
                abilities: Default::default(),
                policy: Default::default(),
                is_paused: false,
                is_spared_as_relay: false,
                is_wireless: false,
            };
            author
                .writer
                .append(&[del(vec![dot]), Record::Presence(presence)]);
            let (directory, _) = author.compacted();
            assert_eq!(directory.announced_at(node(1), cache, hash), None);
            let reason = directory.removed_since(cache, hash, NOW);
            assert_eq!(
                reason, expected,
                "after {age} s, private: {}",
                author.is_private
            );
        }
    }
}

/// The only writer of a cache.
struct CacheWriter {
    cluster: ClusterFixture,
    writer: TestLogWriter,
    is_private: bool,
}

impl CacheWriter {
    fn public_and_private() -> [CacheWriter; 2] {
        [false, true].map(|is_private| {
            let cluster = ClusterFixture::new();
            let config = if is_private {
                cluster.private_config(1)
            } else {
                cluster.config(1)
            };
            let mut author = CacheWriter {
                writer: cluster.writer(1),
                cluster,
                is_private,
            };
            author.append(config);
            author
        })
    }

    fn append(&mut self, record: Record) {
        if self.is_private {
            self.writer
                .append_sealed(&self.cluster.keyring(1), self.cluster.cache(), &[record]);
        } else {
            self.writer.append(&[record]);
        }
    }

    /// What a new reader knows from the second of two checkpoints alone.
    fn compacted(&mut self) -> (Directory, MemoryLog) {
        let mut first = 0;
        for _ in 0..2 {
            let (directory, log) = self.fold(&self.writer.segments[first..]);
            let mut entries = vec![(0, 0, self.cluster.member(1))];
            let live = directory.live_records(node(1), &log).unwrap();
            for live in live.read(&log, ..).unwrap() {
                entries.push((live.seq, live.index, Record::decode(&live.encoded).unwrap()));
            }
            first = self.writer.segments.len();
            self.writer.checkpoint(&entries);
        }
        self.fold(&self.writer.segments[first..])
    }

    fn fold(&self, segments: &[Segment]) -> (Directory, MemoryLog) {
        let keyring = Arc::new(self.cluster.keyring(1));
        let mut directory = Directory::new(self.cluster.genesis.clone(), keyring);
        let mut log = MemoryLog::default();
        for segment in segments {
            directory.add_segment(segment, &mut log).unwrap();
        }
        (directory, log)
    }
}

const NOW: UnixTime = UnixTime(1_800_000_000);
