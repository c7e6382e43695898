//! The log of a CI job or a former member is dropped only when nothing is lost with it.

use attic_p2p::directory::{OutdatedMember, RecordLiveness, RecordsToRepeat, SegmentRejection};
use attic_p2p::ids::RecordId;
use attic_p2p::log::LogStore;
use attic_p2p::membership::Role;
use attic_p2p::membership::ended_jobs::EndedJobs;
use attic_p2p::membership::genesis::ClusterKey;
use attic_p2p::membership::revocation::{Revocation, RevocationSubject};
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::record::{
    Attachment, DepartureRecord, OriginalPush, PathRecord, Pin, Record, RemovalReason,
    TombstoneRecord,
};
use attic_p2p::signed::Signed;
use attic_store::NarHash;

use super::jobs::{day, presence};
use super::{CLUSTER, DirectoryFixture, fold, touch};
use crate::cluster::{TestLogWriter, del, node, path_hash};

#[test]
fn live_records_outlast_their_job_with_their_times() {
    let cache = CLUSTER.cache();
    let build_log = Attachment {
        cache,
        path: path_hash(7),
        key: "log/a.drv".to_owned(),
        len: 1,
        digest: [1; 32],
    };
    let mut member = CLUSTER.writer(3);
    let removed = member.next_dot();
    member.append(&[push(8)]);
    let mut records = vec![
        push(7),
        Record::Attachment(build_log.clone()),
        touch(500_100, &[7]),
        tombstone(8),
        del(vec![removed]),
    ];
    records.extend(CLUSTER.long_path(9, 1400).into_records().unwrap());
    let job = job(&records);
    let mut admin = admin();
    let mut fold = fold(&[&admin, &member, &job]);
    assert!(write_repeats(&mut fold, &mut admin));
    fold.append(&mut admin, forget(&CLUSTER.key));

    assert_eq!(fold.log.range(job.node()), None);
    assert!(matches!(
        fold.apply(&job.segments[0]),
        Err(SegmentRejection::Revoked)
    ));
    let DirectoryFixture { directory, log } = &fold;
    let (_, path) = directory.path(log, cache, path_hash(7)).unwrap().unwrap();
    assert_eq!(
        (path.origin, path.used_at),
        (OriginalPush::Repeat(day(0)), day(0))
    );
    let pushers = directory.pushers(log, (cache, path_hash(7)), &path.info.nar_hash);
    let first = pushers
        .unwrap()
        .first()
        .map(|pusher| (pusher.node, pusher.at));
    assert_eq!(first, Some((*job.node().as_bytes(), day(0).0)));
    assert_eq!(directory.touched_at(cache, path_hash(7)).0, 500_101 * 3600);
    assert_eq!(
        directory.attachments(log, cache, path_hash(7)).unwrap(),
        [build_log]
    );
    assert!(
        directory
            .removed_since(cache, path_hash(8), day(0))
            .is_some()
    );
    assert!(!fold.has(8) && fold.has(9));
}

#[test]
fn a_record_that_cannot_be_repeated_keeps_the_log() {
    let pin = Record::Pin(Pin {
        cache: CLUSTER.cache(),
        name: "release".to_owned(),
        path: CLUSTER.path(7).info.path,
        keep: 1,
        created_at: day(0),
        published: false,
    });
    let mut rival = CLUSTER.path(7);
    rival.info.nar_hash = NarHash::of(b"another build");
    let sealed = CLUSTER
        .keyring(1)
        .seal(node(JOB), CLUSTER.cache(), &push(7), [1; 24])
        .unwrap();
    for (case, of_job, of_admin) in [
        ("pin", pin, None),
        ("two builds", push(7), Some(Record::Path(rival))),
        ("concurrent removal", push(7), Some(tombstone(7))),
        (
            "no signature yet",
            Record::Path(CLUSTER.unsigned_path(7)),
            None,
        ),
        ("no key", sealed, None),
        (
            "newer version",
            Record::Unknown {
                kind: 200,
                body: [].into(),
            },
            None,
        ),
    ] {
        let mut admin = admin();
        admin.append(of_admin.as_slice());
        let mut fold = fold(&[&admin, &job(&[of_job])]);
        let end = admin.next_dot();
        assert!(!write_repeats(&mut fold, &mut admin), "{case}");
        assert_eq!(admin.next_dot(), end, "{case}");
    }
}

#[test]
fn records_that_a_job_had_no_right_to_write_are_not_repeated() {
    let mut admin = admin();
    let kept = admin.next_dot();
    admin.append(&[push(8)]);
    let mut job = CLUSTER.newcomer(JOB);
    let scopes = Scopes::new(vec!["*".parse().unwrap()], Vec::new()).unwrap();
    job.append(&[
        Record::Member(CLUSTER.certificate(JOB, scopes)),
        push(7),
        tombstone(8),
        del(vec![kept]),
    ]);
    let mut fold = fold(&[&admin, &job]);
    let end = admin.next_dot();
    assert!(write_repeats(&mut fold, &mut admin));
    assert_eq!(admin.next_dot(), end);
}

#[test]
fn a_durable_path_keeps_its_job_until_the_repeat_is_durable() {
    let mut admin = admin();
    admin.append(&[Record::Durable(vec![first_of_job()])]);
    let mut fold = fold(&[&admin, &job(&[push(7)])]);
    let repeat = admin.next_dot();
    assert!(!write_repeats(&mut fold, &mut admin));
    fold.append(&mut admin, Record::Durable(vec![repeat]));
    assert!(write_repeats(&mut fold, &mut admin));
    fold.append(&mut admin, forget(&CLUSTER.key));
    let liveness = |dot| fold.directory.liveness(&fold.log, dot).unwrap();
    assert_eq!(
        [first_of_job(), repeat].map(liveness),
        [RecordLiveness::Dead, RecordLiveness::Durable]
    );
}

#[test]
fn a_removal_that_missed_the_repeat_ends_it() {
    let mut admin = admin();
    let mut fold = fold(&[&admin, &job(&[push(7)])]);
    assert!(write_repeats(&mut fold, &mut admin));
    fold.append(&mut admin, forget(&CLUSTER.key));
    let mut sleeper = CLUSTER.writer(3);
    sleeper.append(&[tombstone(7), del(vec![first_of_job()])]);
    fold.apply_all(sleeper.segments.iter());
    assert!(!fold.has(7));
}

#[test]
fn a_restart_or_a_journal_brings_back_neither_a_job_nor_its_removed_path() {
    let job = job(&[push(7)]);
    let mut admin = admin();
    admin.append(&[del(vec![first_of_job()])]);
    admin.append(&[forget(&CLUSTER.key)]);
    let DirectoryFixture { directory, mut log } = fold(&[&admin, &job]);
    assert_eq!(CLUSTER.load(&mut log).digest(), directory.digest());
    for segment in &job.segments {
        log.append(job.node(), segment.head().seq, segment.bytes().clone())
            .unwrap();
    }
    assert_eq!(CLUSTER.load(&mut log).digest(), directory.digest());
    assert_eq!(log.nodes(), [admin.node()]);
}

#[test]
fn a_checkpoint_omits_a_removal_only_if_it_waits_for_the_end_of_the_job() {
    let job = job(&[push(7)]);
    let mut member = CLUSTER.writer(3);
    member.append(&[del(vec![first_of_job()])]);
    let mut admin = admin();
    admin.append(&[forget(&CLUSTER.key)]);
    let mut all = fold(&[&job, &member, &admin]);
    assert_eq!(all.live(member.node()).len(), 1);

    for (writer, number) in [(&mut admin, 1), (&mut member, 3)] {
        let live = all.directory.live_records(writer.node(), &all.log).unwrap();
        let preamble = live.preamble(&CLUSTER.certificate(number, Scopes::all()));
        let mut entries: Vec<_> = (0..)
            .zip(preamble)
            .map(|(index, record)| (0, index, record))
            .collect();
        entries.extend(all.live(writer.node()));
        writer.checkpoint(&entries);
        all.apply_all(writer.segments.iter());
    }
    assert_eq!(all.live(member.node()), []);
    let mut sleeper = fold(&[&self::admin(), &job, &member]);
    assert!(!sleeper.has(7));
    sleeper.apply_all(admin.segments.iter());
    assert_eq!(sleeper.directory.digest(), all.directory.digest());
}

#[test]
fn only_the_cluster_key_drops_a_log() {
    let mut admin = admin();
    admin.append(&[forget(&ClusterKey::from_seed([9; 32]))]);
    assert!(fold(&[&admin, &job(&[push(7)])]).has(7));
}

#[test]
fn a_job_ends_after_its_certificate_and_the_last_older_member() {
    let mut older = CLUSTER.writer(3);
    let mut fold = fold(&[&admin(), &older, &job(&[left(0)])]);
    assert_eq!(fold.directory.ended_logs(day(31)), Ok(Vec::new()));
    assert_eq!(
        fold.directory.ended_logs(day(33)),
        Err(OutdatedMember(older.node()))
    );
    fold.append(&mut older, presence(1, false));
    assert_eq!(fold.directory.ended_logs(day(33)), Ok(vec![node(JOB)]));
}

#[test]
fn a_killed_job_ends_once_every_member_has_sent_a_later_heartbeat() {
    let mut sleeper = CLUSTER.writer(3);
    sleeper.append(&[presence(0, false)]);
    let mut fold = fold(&[&admin(), &sleeper, &job(&[])]);
    assert_eq!(fold.directory.ended_logs(day(33)), Ok(Vec::new()));
    fold.append(&mut sleeper, presence(33, false));
    assert_eq!(fold.directory.ended_logs(day(33)), Ok(vec![node(JOB)]));
}

#[test]
fn a_former_member_ends_once_all_members_refuse_its_id() {
    let mut former = CLUSTER.writer(JOB);
    former.append(&[presence(0, false), left(40)]);
    let mut older = CLUSTER.writer(3);
    let Record::Presence(mut heartbeat) = presence(41, false) else {
        unreachable!();
    };
    // The abilities of 0.8.0.
    heartbeat.abilities = postcard::from_bytes(&[0xf3, 0x02]).unwrap();
    older.append(&[Record::Presence(heartbeat)]);
    let mut fold = fold(&[&admin(), &older, &former]);
    assert_eq!(
        fold.directory.ended_logs(day(43)),
        Err(OutdatedMember(older.node()))
    );
    fold.append(&mut older, presence(42, false));
    assert_eq!(fold.directory.ended_logs(day(42)), Ok(Vec::new()));
    assert_eq!(fold.directory.ended_logs(day(43)), Ok(vec![node(JOB)]));
}

#[test]
fn a_former_keeper_never_ends() {
    let mut former = CLUSTER.newcomer(JOB);
    let certificate = CLUSTER.certificate_as(Role::Keeper, JOB, Scopes::all());
    former.append(&[Record::Member(certificate), presence(0, false), left(0)]);
    let fold = fold(&[&admin(), &former]);
    assert_eq!(fold.directory.ended_logs(day(33)), Ok(Vec::new()));
}

#[test]
fn the_log_of_a_revoked_member_stays_while_it_has_a_live_record() {
    let mut admin = admin();
    let revocation = Revocation::new(
        CLUSTER.genesis.cluster_id(),
        RevocationSubject::Node(node(JOB)),
        day(1),
    );
    admin.append(&[Record::Revoke(Signed::new(revocation, &CLUSTER.key))]);
    let mut fold = fold(&[&job(&[push(7), left(0)]), &admin]);
    let end = admin.next_dot();
    assert!(!write_repeats(&mut fold, &mut admin));
    assert_eq!(admin.next_dot(), end);
    fold.append(&mut admin, del(vec![first_of_job()]));
    assert!(write_repeats(&mut fold, &mut admin));
    fold.append(&mut admin, forget(&CLUSTER.key));
    assert!(fold.directory.is_revoked(node(JOB)));
}

#[test]
fn a_log_with_a_checkpoint_is_dropped_once_every_member_has_been_back() {
    let mut job = job(&[push(7), left(0)]);
    let mut admin = admin();
    let mut sleeper = CLUSTER.writer(3);
    sleeper.append(&[presence(0, false)]);
    let mut fold = fold(&[&admin, &sleeper, &job]);
    let mut entries = vec![(
        0,
        0,
        Record::Member(CLUSTER.certificate(JOB, Scopes::all())),
    )];
    entries.extend(fold.live(job.node()));
    job.checkpoint(&entries);
    fold.apply_all(job.segments.iter());
    assert!(fold.directory.first_needed_seq(job.node()) > 1);
    assert_eq!(fold.directory.ended_logs(day(33)), Ok(Vec::new()));

    fold.append(&mut sleeper, presence(33, false));
    assert_eq!(fold.directory.ended_logs(day(33)), Ok(vec![node(JOB)]));
    assert!(write_repeats(&mut fold, &mut admin));
    fold.append(&mut admin, forget(&CLUSTER.key));
    assert!(fold.has(7));
}

/// Writes the repeats, and returns whether the job can go then.
fn write_repeats(fold: &mut DirectoryFixture, admin: &mut TestLogWriter) -> bool {
    let review = |fold: &DirectoryFixture, repeats: &mut RecordsToRepeat| {
        fold.directory
            .collect_repeats(&fold.log, node(1), node(JOB), repeats)
            .unwrap()
    };
    let mut repeats = RecordsToRepeat::default();
    review(fold, &mut repeats);
    let mut records = repeats.removals;
    records.extend(repeats.cache_records.into_iter().map(|(_, record)| record));
    for (cache, hash) in repeats.paths {
        if let Some(path) = fold
            .directory
            .merged_path_record(&fold.log, cache, hash)
            .unwrap()
        {
            records.extend(path.into_records().unwrap());
        }
    }
    for record in records {
        fold.append(admin, record);
    }
    review(fold, &mut RecordsToRepeat::default())
}

fn admin() -> TestLogWriter {
    let mut admin = CLUSTER.newcomer(1);
    admin.append(&[
        Record::Member(CLUSTER.certificate_as(Role::Keeper, 1, Scopes::all())),
        CLUSTER.config(1),
        presence(33, false),
    ]);
    admin
}

fn job(records: &[Record]) -> TestLogWriter {
    let mut job = CLUSTER.writer(JOB);
    job.append(&[presence(0, true)]);
    for record in records.chunks(1) {
        job.append(record);
    }
    job
}

fn first_of_job() -> RecordId {
    job(&[]).next_dot()
}

fn push(number: u32) -> Record {
    Record::Path(PathRecord {
        origin: OriginalPush::Push(day(0)),
        used_at: day(0),
        ..CLUSTER.path(number)
    })
}

fn left(on: u64) -> Record {
    Record::Left(DepartureRecord { at: day(on) })
}

fn tombstone(number: u32) -> Record {
    Record::Tombstones(TombstoneRecord {
        marks: Default::default(),
        versions: Vec::new(),
        cache: CLUSTER.cache(),
        reason: RemovalReason::Removed,
        at: day(1),
        paths: vec![path_hash(number)],
    })
}

fn forget(key: &ClusterKey) -> Record {
    let jobs = EndedJobs {
        cluster: CLUSTER.genesis.cluster_id(),
        nodes: vec![node(JOB)],
    };
    Record::Forget(Signed::new(jobs, key))
}

const JOB: u8 = 2;
