//! Tests that the log files survive restarts, torn writes, corruption and rewrites.

use attic_p2p::identity::Identity;
use attic_p2p::ids::ClusterId;
use attic_p2p::record::Record;
use attic_p2p::segment::{Segment, SegmentId, SegmentPosition};

use super::*;
use crate::directory::log::file::{HEAD_LEN, checksum, encode_entry};

fn node(n: u8) -> NodeId {
    Identity::from_seed([n; 32]).node_id()
}

fn segment(author: u8, seq: u64, text: impl AsRef<[u8]>) -> Bytes {
    let cluster = ClusterId::from_bytes([1; 16]);
    let position = SegmentPosition {
        cluster,
        seq,
        prev: SegmentId::before_first(&cluster),
        hlc: 0,
    };
    let body = text.as_ref().into();
    let record = Record::Unknown { kind: 200, body };
    let identity = Identity::from_seed([author; 32]);
    let segment = Segment::append(&identity, position, &record.encode().unwrap());
    segment.unwrap().bytes().clone()
}

fn open(dir: &Path) -> LogFiles {
    LogFiles::open(dir, node(1)).unwrap()
}

/// Logs in which `author` has written `texts`, numbered from 1.
fn filled(author: u8, texts: &[impl AsRef<str>]) -> (tempfile::TempDir, LogFiles) {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path());
    for (seq, text) in (1..).zip(texts) {
        put(&mut log, author, seq, text.as_ref());
    }
    (dir, log)
}

fn damage(log: &LogFiles, author: u8, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(log.path(&node(author))).unwrap();
    change(&mut bytes);
    fs::write(log.path(&node(author)), bytes).unwrap();
}

fn put(log: &mut LogFiles, author: u8, seq: u64, text: &str) {
    log.append(node(author), seq, segment(author, seq, text))
        .unwrap();
}

fn get(log: &LogFiles, author: u8, seq: u64) -> Option<String> {
    let segment = Segment::decode(log.read(node(author), seq).unwrap()?).unwrap();
    let entry = segment.entries().next().unwrap();
    let Record::Unknown { body, .. } = entry.record.decode() else {
        panic!("{:?}", entry.record.decode());
    };
    Some(String::from_utf8(body.to_vec()).unwrap())
}

#[test]
fn appended_segments_survive_a_restart() {
    let (dir, mut log) = filled(1, &["one 1", "one 2", "one 3"]);
    put(&mut log, 2, 7, "two");
    let log = open(dir.path());
    assert_eq!(log.range(node(1)), Some((1, 3)));
    assert_eq!(log.range(node(2)), Some((7, 7)));
    assert_eq!(log.range(node(3)), None);
    assert_eq!(get(&log, 1, 2).unwrap(), "one 2");
    assert_eq!(get(&log, 2, 1), None);
    assert_eq!(log.nodes().len(), 2);
    assert_eq!(log.count_segments(), 4);
}

#[test]
fn numbers_ascend() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path());
    put(&mut log, 1, 2, "x");
    for seq in [2, 1, 0] {
        let error = log.append(node(1), seq, Bytes::new()).unwrap_err();
        assert_eq!(error.source.kind(), io::ErrorKind::InvalidInput);
    }
    assert_eq!(log.range(node(1)), Some((2, 2)));
}

#[test]
fn a_torn_end_is_cut_off_and_can_be_written_again() {
    let entry_len = HEAD_LEN + segment(1, 2, "second segment").len();
    for left in 0..entry_len {
        let (dir, log) = filled(1, &["first segment", "second segment"]);
        damage(&log, 1, |bytes| {
            bytes.truncate(bytes.len() - entry_len + left)
        });
        let mut log = open(dir.path());
        assert_eq!(log.range(node(1)), Some((1, 1)), "{left} bytes left");
        put(&mut log, 1, 2, "again");
        assert_eq!(get(&open(dir.path()), 1, 2).unwrap(), "again");
    }
    let (dir, log) = filled(1, &["first segment"]);
    damage(&log, 1, |bytes| bytes.extend([0; 300]));
    assert_eq!(open(dir.path()).range(node(1)), Some((1, 1)));
}

/// Power fails after the length of the file was written down and before all of its pages were.
#[test]
fn an_end_of_which_a_page_was_never_written_is_cut_off() {
    for zeros in [1, 100, 4096] {
        let (dir, mut log) = filled(1, &["first"]);
        let second = log.total_len_bytes() as usize + HEAD_LEN;
        let around = second + HEAD_LEN + segment(1, 2, "").len();
        put(&mut log, 1, 2, &"x".repeat(8192 + zeros - around));
        damage(&log, 1, |bytes| {
            let page = (bytes.len() - 1) / 4096 * 4096;
            assert!((second..bytes.len()).contains(&page));
            bytes[page..].fill(0);
        });
        let mut log = open(dir.path());
        assert_eq!(log.range(node(1)), Some((1, 1)), "{zeros} bytes");
        put(&mut log, 1, 2, "again");
        // Zeros inside an entry are corruption, not a torn tail.
        damage(&log, 1, |bytes| bytes[second..][..50].fill(0));
        assert_eq!(open(dir.path()).range(node(1)), Some((1, 2)));
    }
}

/// A segment may embed bytes that look like log entries. They must be ignored even when the
/// segment's header is corrupt.
#[test]
fn entries_embedded_in_a_segment_are_ignored() {
    for inner in [
        Bytes::from_static(b"nobody signed this"),
        segment(3, 1, "somebody else signed this"),
        segment(2, 9, "it has another number"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut log = open(dir.path());
        let text = encode_entry(1, &inner, checksum(1, &inner));
        log.append(node(2), 1, segment(2, 1, &text)).unwrap();
        put(&mut log, 2, 2, "second");
        // Corrupt the length and the checksum.
        damage(&log, 2, |bytes| bytes[3] ^= 1);
        damage(&log, 2, |bytes| bytes[13] ^= 1);
        let log = open(dir.path());
        assert_eq!(log.range(node(2)), Some((1, 2)));
        assert_eq!(log.read(node(2), 1).unwrap(), None);
        assert_eq!(get(&log, 2, 2).unwrap(), "second");
    }
}

/// Whichever byte is corrupted, intact segments survive, and the damaged one keeps its number and
/// can be replaced only by repair.
#[test]
fn bit_rot_costs_one_segment_at_most_and_leaves_its_number() {
    let texts = ["first", "the second segment", "third"];
    let texts_len: usize = texts.iter().map(|text| text.len()).sum();
    let len = texts_len + 3 * (HEAD_LEN + segment(2, 1, "").len());
    for at in 0..len {
        let (dir, log) = filled(2, &texts);
        let path = log.path(&node(2));
        let sound = fs::read(&path).unwrap();
        damage(&log, 2, |bytes| bytes[at] ^= 0x41);

        let mut log = open(dir.path());
        assert_eq!(log.range(node(2)), Some((1, 3)), "byte {at}");
        let lost: Vec<u64> = (1..=3).filter(|seq| get(&log, 2, *seq).is_none()).collect();
        assert!(lost.len() <= 1, "byte {at}: {lost:?} lost");
        for seq in 1..=3 {
            let error = log.append(node(2), seq, Bytes::new()).unwrap_err();
            assert_eq!(error.source.kind(), io::ErrorKind::InvalidInput);
        }
        put(&mut log, 2, 4, "fourth");
        for lost in lost {
            let sound_one = segment(2, lost, texts[lost as usize - 1]);
            log.repair(node(2), lost, sound_one).unwrap();
            log.sync().unwrap();
        }
        for log in [log, open(dir.path())] {
            assert_eq!([1, 2, 3].map(|seq| get(&log, 2, seq).unwrap()), texts);
            assert_eq!(get(&log, 2, 4).unwrap(), "fourth");
        }
        assert!(fs::read(&path).unwrap().starts_with(&sound), "byte {at}");
    }
}

#[test]
fn unreadable_entries_keep_their_numbers_in_a_rewrite() {
    let texts: Vec<_> = (1..=9).map(|seq| seq.to_string().repeat(40)).collect();
    let (dir, log) = filled(1, &texts);
    // Heads and bodies of 5, 6 and 9.
    let len = log.total_len_bytes() as usize / 9;
    let spoilt = (4 * len..6 * len).chain(8 * len..9 * len);
    damage(&log, 1, |bytes| spoilt.for_each(|at| bytes[at] ^= 0xff));
    let mut log = open(dir.path());
    assert_eq!(log.range(node(1)), Some((1, 9)));
    log.forget_before(node(1), 5).unwrap();
    log.sync().unwrap();
    for seq in [9, 5, 6] {
        let mut again = open(dir.path());
        assert_eq!(again.range(node(1)), Some((5, 9)), "before {seq} is mended");
        assert_eq!(get(&again, 1, seq), None);
        let text = seq.to_string().repeat(40);
        again.repair(node(1), seq, segment(1, seq, text)).unwrap();
        again.sync().unwrap();
    }
    let log = open(dir.path());
    (5..=9).for_each(|seq| assert!(get(&log, 1, seq).is_some(), "{seq}"));
}

#[test]
fn forgetting_the_beginning_keeps_the_rest() {
    let (dir, mut log) = filled(1, &vec!["x".repeat(100); 9]);
    let before = log.total_len_bytes();
    log.forget_before(node(1), 3).unwrap();
    assert_eq!(log.total_len_bytes(), before, "too little to be worth it");
    log.forget_before(node(1), 7).unwrap();
    assert!(log.total_len_bytes() < before / 2);
    put(&mut log, 1, 10, "ten");
    log.sync().unwrap();
    for log in [log, open(dir.path())] {
        assert_eq!(log.range(node(1)), Some((7, 10)));
        assert_eq!(get(&log, 1, 6), None);
        assert_eq!(get(&log, 1, 10).unwrap(), "ten");
    }
}

#[test]
fn forgetting_the_end_frees_its_numbers() {
    let (dir, mut log) = filled(2, &["x"; 5]);
    log.forget_after(node(2), 2).unwrap();
    log.forget_after(node(2), u64::MAX).unwrap();
    assert_eq!(log.range(node(2)), Some((1, 2)));
    put(&mut log, 2, 3, "three");
    assert_eq!(get(&open(dir.path()), 2, 3).unwrap(), "three");
}

#[test]
fn a_segment_corrupted_after_opening_is_not_served() {
    let (_dir, log) = filled(1, &["segment"]);
    damage(&log, 1, |bytes| *bytes.last_mut().unwrap() ^= 1);
    assert_eq!(get(&log, 1, 1), None);
}

#[test]
fn a_crash_before_a_rewrite_is_synced_leaves_the_log_intact() {
    let (dir, mut log) = filled(2, &["x"; 9]);
    log.forget_before(node(2), 7).unwrap();
    assert_eq!(log.range(node(2)), Some((7, 9)));
    assert!(log.is_sync_due());
    assert_eq!(open(dir.path()).range(node(2)), Some((1, 9)));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

/// The log is rewritten at each moment at which the sync does not hold the lock.
#[test]
fn a_staged_segment_is_hidden_and_is_ready_only_when_a_restart_finds_it() {
    let next = Segment::decode(segment(1, 10, "ten")).unwrap();
    for (moment, relies_on_others) in (0..12).flat_map(|moment| [(moment, false), (moment, true)]) {
        let (dir, mut log) = filled(1, &["x"; 9]);
        log.forget_before(node(1), 7).unwrap();
        let log = RefCell::new(log);
        let locks = std::cell::Cell::new(0);
        let lock = || {
            let mut log = log.borrow_mut();
            assert_eq!(log.last_seq(node(1)), 9);
            if locks.replace(locks.get() + 1) == moment {
                log.repair(node(1), 8, segment(1, 8, "longer")).unwrap();
            }
            log
        };
        while lock()
            .stage(&next, relies_on_others)
            .map(Result::unwrap)
            .is_pending()
        {
            LogFiles::sync_due(&lock).unwrap();
        }
        let mut log = log.into_inner();
        put(&mut log, 1, 10, "ten");
        for log in [log, open(dir.path())] {
            assert_eq!(get(&log, 1, 10).unwrap(), "ten", "moment {moment}");
        }
    }
}

#[test]
fn an_abandoned_segment_gives_way_to_another_with_its_number() {
    let (dir, mut log) = filled(1, &["one"]);
    let abandoned = Segment::decode(segment(1, 2, "long".repeat(100))).unwrap();
    assert!(log.stage(&abandoned, false).is_pending());
    let log = RefCell::new(log);
    LogFiles::sync_due(&|| log.borrow_mut()).unwrap();
    put(&mut log.into_inner(), 1, 2, "two");
    let log = open(dir.path());
    assert_eq!(log.range(node(1)), Some((1, 2)));
    assert_eq!(get(&log, 1, 2).unwrap(), "two");
}

#[cfg(target_os = "linux")]
#[test]
fn the_logs_of_other_nodes_keep_no_files_open() {
    let (dir, mut log) = filled(1, &["own"]);
    let open_files = || {
        let files = fs::read_dir("/proc/self/fd").unwrap().flatten();
        files
            .filter(|file| {
                fs::read_link(file.path()).is_ok_and(|path| path.starts_with(dir.path()))
            })
            .count()
    };
    for author in 2..50 {
        put(&mut log, author, 1, "first");
    }
    assert_eq!(open_files(), 2);
    put(&mut log, 2, 2, "second");
    log.sync().unwrap();
    assert_eq!(open_files(), 1);

    drop(log);
    let log = open(dir.path());
    assert_eq!(get(&log, 2, 2).as_deref(), Some("second"));
    assert_eq!(open_files(), 1);
}

#[test]
fn a_forgotten_log_stays_on_disk_until_the_others_are_synced() {
    let (dir, mut log) = filled(2, &["job"]);
    log.forget(node(2)).unwrap();
    assert_eq!(log.nodes(), []);
    assert_eq!(open(dir.path()).nodes(), [node(2)]);
    log.sync().unwrap();
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}
