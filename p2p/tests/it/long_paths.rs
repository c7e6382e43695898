//! Paths that are written in parts, because they are too long for one record.

use std::sync::{Arc, LazyLock};

use attic_p2p::collector::RecordLiveness;
use attic_p2p::directory::Directory;
use attic_p2p::log::MemoryLog;
use attic_p2p::record::{PathRecord, RECORD_LEN_MAX, Record, RecordError};
use attic_store::NarInfo;

use crate::cluster::{ClusterFixture, TestLogWriter, del, path_hash};

static CLUSTER: LazyLock<ClusterFixture> = LazyLock::new(ClusterFixture::new);

/// A log with the cache's configuration and these records, one in each segment.
fn log_of(records: &[Record]) -> TestLogWriter {
    let mut writer = CLUSTER.writer(1);
    writer.append(&[CLUSTER.config(1)]);
    append(&mut writer, records);
    writer
}

fn append(writer: &mut TestLogWriter, records: &[Record]) {
    for record in records.chunks(1) {
        writer.append(record);
    }
}

fn fold(writer: &TestLogWriter) -> (Directory, MemoryLog) {
    let mut directory = CLUSTER.directory();
    let mut log = MemoryLog::default();
    for segment in &writer.segments {
        directory.add_segment(segment, &mut log).unwrap();
    }
    (directory, log)
}

fn path_7((directory, log): &(Directory, MemoryLog)) -> Option<PathRecord> {
    let found = directory.path(log, CLUSTER.cache(), path_hash(7)).unwrap();
    found.map(|(_, path)| path)
}

/// Writes a checkpoint, and returns the number of parts in it.
fn compact(writer: &mut TestLogWriter) -> usize {
    let (directory, log) = fold(writer);
    let mut entries = vec![(0, 0, CLUSTER.member(1))];
    let live = directory.live_records(writer.node(), &log).unwrap();
    for live in live.read(&log, ..).unwrap() {
        entries.push((live.seq, live.index, Record::decode(&live.encoded).unwrap()));
    }
    writer.checkpoint(&entries);
    entries.retain(|(.., record)| matches!(record, Record::PathPart(_)));
    entries.len()
}

fn records_of(path: &PathRecord) -> Vec<Record> {
    path.clone().into_records().unwrap()
}

#[test]
fn a_path_is_found_with_as_many_references_as_fit_in_a_narinfo() {
    let most = NarInfo::LEN_MAX / "00000000000000000000000000000000-texlive-package-2024.1 ".len();
    for count in [5, 1_500, most as u32] {
        let path = CLUSTER.long_path(7, count);
        let message = path.to_message().unwrap();
        assert!(PathRecord::from_message(&message) == Some(path.clone()));
        let found = path_7(&fold(&log_of(&records_of(&path))));
        assert!(found == Some(path), "{count}");
    }
    let longer = CLUSTER.long_path(7, 2 * most as u32);
    assert_eq!(longer.into_records(), Err(RecordError::Length));
}

#[test]
fn a_short_path_is_one_record_also_in_a_message() {
    let path = CLUSTER.path(7);
    let record = Record::Path(CLUSTER.path(7));
    assert_eq!(path.to_message(), record.encode());
    assert_eq!(records_of(&path), [record]);
}

#[test]
fn a_path_of_any_length_near_the_limit_can_be_sealed() {
    let cache = CLUSTER.cache();
    let keyring = CLUSTER.keyring(1);
    let near = (RECORD_LEN_MAX / 43) as u32;
    for count in near - 12..near {
        let path = CLUSTER.long_path(7, count);
        let mut writer = CLUSTER.writer(1);
        for record in [CLUSTER.private_config(1)]
            .into_iter()
            .chain(records_of(&path))
        {
            writer.append_sealed(&keyring, cache, &[record]);
        }
        let (mut directory, mut log) = fold(&writer);
        let keys = Arc::new(keyring.clone());
        directory.set_unsealer(keys, &mut log).unwrap();
        assert!(path_7(&(directory, log)) == Some(path), "{count}");
    }
}

#[test]
fn a_version_without_parts_agrees_on_the_state_and_serves_nothing() {
    let records = records_of(&CLUSTER.long_path(7, 1_500));
    let unknown = |record: &Record| match record {
        Record::PathPart(part) => Record::Unknown {
            kind: 200,
            body: part.bytes.clone().into(),
        },
        other => other.clone(),
    };
    let (new, _) = fold(&log_of(&records));
    let old = fold(&log_of(&records.iter().map(unknown).collect::<Vec<_>>()));
    assert!(path_7(&old).is_none());
    let (old, log) = old;
    assert!((0..=u8::MAX).all(|shard| old.shard_digest(shard) == new.shard_digest(shard)));
    let dot = new.live_dots(CLUSTER.cache(), path_hash(7))[0];
    assert_eq!(old.liveness(&log, dot).unwrap(), RecordLiveness::Live);
}

#[test]
fn a_checkpoint_keeps_the_parts_of_live_paths_only() {
    let path = CLUSTER.long_path(7, 1_500);
    let records = records_of(&path);
    let mut writer = log_of(&[&records[..], &records].concat());
    assert_eq!(compact(&mut writer), records.len() - 1);
    let folded = fold(&writer);
    assert!(path_7(&folded) == Some(path));
    writer.append(&[del(folded.0.live_dots(CLUSTER.cache(), path_hash(7)))]);
    assert_eq!(compact(&mut writer), 0);
    assert!(path_7(&fold(&writer)).is_none());
}

#[test]
fn a_checkpoint_may_come_between_parts_and_head() {
    let path = CLUSTER.long_path(7, 1_500);
    let records = records_of(&path);
    for written in 1..records.len() {
        let mut writer = log_of(&records[..written]);
        compact(&mut writer);
        append(&mut writer, &records[written..]);
        assert!(path_7(&fold(&writer)) == Some(path.clone()), "{written}");
    }
}

#[test]
fn parts_that_a_crash_left_without_a_head_change_no_later_path() {
    let mut orphans = records_of(&CLUSTER.long_path(7, 3_000));
    orphans.pop();
    for path in [CLUSTER.path(7), CLUSTER.long_path(7, 1_500)] {
        let records = records_of(&path);
        let mut writer = log_of(&[&orphans[..], &records].concat());
        assert!(path_7(&fold(&writer)) == Some(path));
        assert_eq!(compact(&mut writer), records.len() - 1);
    }
}

/// Otherwise a removal of the head's path would leave another path in service.
#[test]
fn parts_of_another_path_are_not_served() {
    let mut records = records_of(&CLUSTER.long_path(8, 1_500));
    records.pop();
    records.extend(records_of(&CLUSTER.long_path(7, 1_500)).pop());
    assert!(path_7(&fold(&log_of(&records))).is_none());
}
