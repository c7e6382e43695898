//! Private caches on nodes that have the keys, lack them, or receive them later.

use std::sync::Arc;

use attic_p2p::directory::{Directory, DirectoryChange, KeylessUnsealer};
use attic_p2p::ids::{CacheId, NodeId, RecordId};
use attic_p2p::log::{LogStore, MemoryLog};
use attic_p2p::membership::Role;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::private::{EpochKey, Keyring, open_read_grant};
use attic_p2p::record::{CacheRight, NarTag, PathRecord, Pin, Record};
use attic_p2p::segment::Segment;
use attic_store::StorePathHash;
use proptest::prelude::*;

use crate::cluster::{ClusterFixture, TestLogWriter, del, path_hash, tag};

/// A directory with its log.
struct DirectoryFixture {
    directory: Directory,
    log: MemoryLog,
}

impl DirectoryFixture {
    fn new(cluster: &ClusterFixture) -> DirectoryFixture {
        DirectoryFixture {
            directory: cluster.directory(),
            log: MemoryLog::default(),
        }
    }

    fn with_keys(cluster: &ClusterFixture, epoch: u32) -> DirectoryFixture {
        let mut node = DirectoryFixture::new(cluster);
        node.get_keys(cluster.keyring(epoch));
        node
    }

    fn get_keys(&mut self, keyring: Keyring) -> Vec<DirectoryChange> {
        let opened = self
            .directory
            .set_unsealer(Arc::new(keyring), &mut self.log);
        opened.unwrap()
    }

    fn apply(&mut self, segment: &Segment) {
        let folded = self.directory.add_segment(segment, &mut self.log).unwrap();
        for (node, seq) in folded.obsolete_before {
            self.log.forget_before(node, seq).unwrap();
        }
    }

    fn apply_all(mut self, writers: &[&TestLogWriter]) -> DirectoryFixture {
        for segment in writers.iter().flat_map(|writer| &writer.segments) {
            self.apply(segment);
        }
        self
    }

    fn has(&self, cluster: &ClusterFixture, number: u32) -> bool {
        let cache = cluster.cache();
        let hash = path_hash(number);
        let found = self.directory.path(&self.log, cache, hash);
        found.unwrap().is_some()
    }

    /// How many of the records in a checkpoint of `author`'s log are `predicate`.
    fn count_restated(&self, author: NodeId, predicate: impl Fn(&Record) -> bool) -> usize {
        let live = self.directory.live_records(author, &self.log).unwrap();
        let records = live.read(&self.log, ..).unwrap().into_iter();
        let records = records.map(|live| Record::decode(&live.encoded).unwrap());
        records.filter(predicate).count()
    }
}

/// A log with a private cache's configuration, holds, a pin and two paths, one of them removed.
fn private_log(cluster: &ClusterFixture) -> TestLogWriter {
    let mut writer = cluster.writer(1);
    let keyring = cluster.keyring(1);
    let cache = cluster.cache();
    let pin = Pin {
        created_at: UnixTime(1),
        cache,
        name: "app".into(),
        path: cluster.path(7).info.path,
        keep: 1,
        published: true,
    };
    let records = [
        cluster.private_config(1),
        Record::Path(cluster.path(7)),
        Record::Path(cluster.path(8)),
        Record::Have(vec![tag(7), tag(8)]),
        Record::Pin(pin),
    ];
    writer.append_sealed(&keyring, cache, &records);
    let eighth = RecordId {
        node: writer.node(),
        seq: 2,
        index: 2,
    };
    writer.append(&[del(vec![eighth])]);
    writer.append_sealed(&keyring, cache, &[Record::Release(vec![tag(8)])]);
    writer
}

fn check_reader(node: &DirectoryFixture, cluster: &ClusterFixture, writer: &TestLogWriter) {
    let cache = cluster.cache();
    assert!(node.has(cluster, 7));
    assert!(!node.has(cluster, 8));
    assert_eq!(node.directory.holders(tag(7)), [writer.node()]);
    assert!(node.directory.holders(tag(8)).is_empty());
    assert_eq!(node.directory.pins(cache).len(), 1);
    let name = "main".parse().unwrap();
    let found = node.directory.cache_by_name(&name);
    assert!(found.is_some_and(|view| view.id == cache && !view.config.public));
    let stored = node.directory.stored_under(cache, writer.node());
    assert_eq!(stored, [tag(7)]);
    assert!(node.directory.stored_by(writer.node()).is_empty());
}

#[test]
fn readers_see_a_private_cache_and_others_see_none() {
    let cluster = ClusterFixture::new();
    let writer = private_log(&cluster);
    let reader = DirectoryFixture::with_keys(&cluster, 1).apply_all(&[&writer]);
    check_reader(&reader, &cluster, &writer);
    let outsider = DirectoryFixture::new(&cluster).apply_all(&[&writer]);
    assert!(!outsider.has(&cluster, 7));
    assert!(outsider.directory.caches().is_empty());
    let unopened =
        |node: &DirectoryFixture| node.directory.undecrypted_caches().into_iter().collect();
    let (shut, open): (Vec<_>, Vec<_>) = (unopened(&outsider), unopened(&reader));
    assert_eq!((shut, open), (vec![cluster.cache()], Vec::new()));
    assert!(outsider.directory.holders(tag(7)).is_empty());
    assert!(outsider.directory.pins(cluster.cache()).is_empty());
    // The digests still match.
    assert_eq!(outsider.directory.digest(), reader.directory.digest());
}

/// A republished private path survives the removal of its earlier record. Nodes without the key get
/// the same digest.
#[test]
fn removal_spares_a_republished_sealed_path() {
    let cluster = ClusterFixture::new();
    let mut one = cluster.writer(1);
    let mut two = cluster.writer(2);
    let keyring = cluster.keyring(1);
    let cache = cluster.cache();
    let old = one.next_dot();
    let path = Record::Path(cluster.path(7));
    one.append_sealed(&keyring, cache, &[path.clone(), cluster.private_config(1)]);
    two.append(&[del(vec![old])]);
    let removed = DirectoryFixture::with_keys(&cluster, 1).apply_all(&[&one, &two]);
    assert!(!removed.has(&cluster, 7));
    let new = one.next_dot();
    one.append_sealed(&keyring, cache, &[path]);
    let reader = DirectoryFixture::with_keys(&cluster, 1).apply_all(&[&one, &two]);
    assert!(reader.has(&cluster, 7));
    assert_eq!(reader.directory.live_dots(cache, path_hash(7)), [new]);
    let outsider = DirectoryFixture::new(&cluster).apply_all(&[&one, &two]);
    assert_eq!(outsider.directory.digest(), reader.directory.digest());
    let directory = outsider.directory;
    assert_eq!(directory.announced_at(new.node, cache, path_hash(7)), None);
}

/// Sealed caches must not use up an author's quota of public caches, or nodes with and without keys
/// would disagree.
#[test]
fn many_private_caches_do_not_affect_public_state() {
    let cluster = ClusterFixture::new();
    let mut keyring = Keyring::new(cluster.genesis.cluster_id());
    let mut writer = cluster.writer(1);
    for number in 0..Keyring::CACHES_MAX as u128 {
        let cache = CacheId::from_bytes(number.to_be_bytes());
        assert!(keyring.insert(cache, EpochKey::derive(&[204; 32], 1).unwrap()));
        let path = PathRecord {
            cache,
            ..cluster.path(7)
        };
        writer.append_sealed(&keyring, cache, &[Record::Path(path)]);
    }
    writer.append(&[cluster.config(1), Record::Path(cluster.path(7))]);
    let mut reader = DirectoryFixture::new(&cluster);
    reader.get_keys(keyring);
    let reader = reader.apply_all(&[&writer]);
    let outsider = DirectoryFixture::new(&cluster).apply_all(&[&writer]);
    assert!(outsider.has(&cluster, 7));
    assert!(reader.has(&cluster, 7));
    assert_eq!(outsider.directory.digest(), reader.directory.digest());
}

#[test]
fn an_outsiders_log_has_no_name_and_no_hash() {
    let cluster = ClusterFixture::new();
    let writer = private_log(&cluster);
    let path = cluster.path(7);
    let hash = path_hash(7);
    let tag = tag(7);
    let secrets: [&[u8]; 7] = [
        b"main",
        path.info.path.name().as_bytes(),
        hash.as_bytes(),
        tag.as_bytes(),
        path.manifest.as_bytes(),
        path.file_hash.as_bytes(),
        b"cache-1",
    ];
    let segments = writer.segments.iter();
    let log: Vec<u8> = segments.flat_map(|one| one.bytes().to_vec()).collect();
    let mut open = cluster.writer(2);
    open.append(&[
        cluster.private_config(1),
        Record::Path(path.clone()),
        Record::Have(vec![tag]),
    ]);
    let open = open.segments[1].bytes();
    for secret in secrets {
        let is_in = |bytes: &[u8]| bytes.windows(secret.len()).any(|window| window == secret);
        assert!(is_in(open), "{secret:?} is not looked for in the right way");
        assert!(!is_in(&log), "{secret:?}");
    }
}

#[test]
fn late_key_opens_earlier_records() {
    let cluster = ClusterFixture::new();
    let writer = private_log(&cluster);
    let mut late = DirectoryFixture::new(&cluster).apply_all(&[&writer]);
    let digest = late.directory.digest();
    assert!(!late.get_keys(cluster.keyring(1)).is_empty());
    check_reader(&late, &cluster, &writer);
    assert_eq!(late.directory.digest(), digest);
    let again = late.get_keys(cluster.keyring(1));
    assert!(again.is_empty(), "nothing is left");
    // And after a restart with the key.
    let keyring = Arc::new(cluster.keyring(1));
    late.directory = Directory::load(cluster.genesis.clone(), keyring, &mut late.log).unwrap();
    check_reader(&late, &cluster, &writer);
}

#[test]
fn later_epoch_opens_earlier_epochs() {
    let cluster = ClusterFixture::new();
    let mut writer = private_log(&cluster);
    let second = cluster.keyring(2);
    let cache = cluster.cache();
    let records = [Record::Path(cluster.path(9)), Record::Have(vec![tag(9)])];
    writer.append_sealed(&second, cache, &records);
    let current = DirectoryFixture::with_keys(&cluster, 2).apply_all(&[&writer]);
    assert!(current.has(&cluster, 7) && current.has(&cluster, 9));
    assert!(!current.has(&cluster, 8));
    let mut former = DirectoryFixture::with_keys(&cluster, 1).apply_all(&[&writer]);
    assert!(former.has(&cluster, 7), "sealed with the old key");
    assert!(!former.has(&cluster, 9), "sealed with the new key");
    assert!(former.directory.holders(tag(9)).is_empty());
    former.get_keys(cluster.keyring(2));
    assert!(former.has(&cluster, 9), "as a reader again");
}

#[test]
fn sealed_record_is_invalid_in_another_log() {
    let cluster = ClusterFixture::new();
    let writer = private_log(&cluster);
    let entries: Vec<Record> = writer.segments[1]
        .entries()
        .map(|entry| entry.record.decode())
        .collect();
    let mut thief = cluster.newcomer(3);
    let certificate = cluster.certificate(3, Scopes::all());
    thief.append(&[Record::Member(certificate)]);
    thief.append(&entries);
    let reader = DirectoryFixture::with_keys(&cluster, 1).apply_all(&[&thief]);
    assert!(!reader.has(&cluster, 7));
    assert!(reader.directory.caches().is_empty());
}

#[test]
fn sealed_record_must_concern_its_private_cache() {
    let cluster = ClusterFixture::new();
    let mut writer = cluster.writer(1);
    let grant = cluster.read_grant(2, 1, cluster.owner());
    let records = [cluster.config(1), grant, del(Vec::new())];
    writer.append_sealed(&cluster.keyring(1), cluster.cache(), &records);
    let reader = DirectoryFixture::with_keys(&cluster, 1).apply_all(&[&writer]);
    assert!(reader.directory.caches().is_empty(), "a public one");
    let node = ClusterFixture::identity(2).node_id();
    assert_eq!(
        reader.directory.grants_to(node, CacheRight::Read).count(),
        0
    );
    assert_eq!(reader.directory.stats().ignored, 3);
}

#[test]
fn reader_ignores_forged_grants() {
    let cluster = ClusterFixture::new();
    let mut owner = private_log(&cluster);
    owner.append(&[cluster.read_grant(2, 1, cluster.owner())]);
    let mut liar = cluster.writer(3);
    let other = ClusterFixture::identity(99);
    liar.append(&[cluster.read_grant(2, 4000, &other)]);
    let mut node = DirectoryFixture::new(&cluster).apply_all(&[&owner, &liar]);
    let identity = ClusterFixture::identity(2);
    let opening = OpeningKey::from_identity(&identity);
    let id = cluster.genesis.cluster_id();
    let grants = node
        .directory
        .grants_to(identity.node_id(), CacheRight::Read);
    let opened: Vec<_> = grants
        .filter_map(|grant| open_read_grant(grant, &opening, id))
        .collect();
    let [(genesis, key)] = &opened[..] else {
        panic!("{} grants", opened.len());
    };
    assert_eq!(genesis.cache_id(), cluster.cache());
    let mut keyring = Keyring::new(id);
    keyring.insert(cluster.cache(), key.clone());
    node.get_keys(keyring);
    check_reader(&node, &cluster, &owner);
    // Once the cache is known the directory distinguishes them as well.
    let granted = node
        .directory
        .grants(cluster.cache(), identity.node_id(), CacheRight::Read);
    assert_eq!(granted.len(), 1);
    assert_eq!(granted[0].value().epoch, 1);
    // And a checkpoint of the owner's log keeps the good one.
    let kept = node.count_restated(owner.node(), |record| matches!(record, Record::Grant(_)));
    assert_eq!(kept, 1);
}

/// Only the owner's escrow record counts. It survives the loss of all nodes once a keeper declares
/// it durable.
#[test]
fn only_the_owner_can_escrow_a_cache() {
    let cluster = ClusterFixture::new();
    let mut owner = private_log(&cluster);
    let dot = owner.next_dot();
    owner.append(&[cluster.escrow(201, 2)]);
    let mut liar = cluster.writer(3);
    liar.append(&[cluster.escrow(99, 4000)]);
    let mut keeper = cluster.newcomer(4);
    let certificate = cluster.certificate_as(Role::Keeper, 4, Scopes::all());
    keeper.append(&[Record::Member(certificate)]);
    let mut reader = DirectoryFixture::with_keys(&cluster, 1).apply_all(&[&owner, &liar, &keeper]);
    assert_eq!(reader.directory.escrows(cluster.cache()), [(dot, 2)]);
    assert!(!reader.directory.is_durable(dot));
    let word = Record::Durable(vec![dot]);
    reader.apply(&keeper.append(std::slice::from_ref(&word)));
    assert!(reader.directory.is_durable(dot));
    // Checkpoints keep both.
    let escrow = cluster.escrow(201, 2);
    assert!(reader.count_restated(owner.node(), |record| *record == escrow) > 0);
    assert!(reader.count_restated(keeper.node(), |record| *record == word) > 0);
}

#[test]
fn node_without_key_restates_removals_of_sealed_records() {
    let cluster = ClusterFixture::new();
    let writer = private_log(&cluster);
    let mut remover = cluster.writer(2);
    let seventh = RecordId {
        node: writer.node(),
        seq: 2,
        index: 1,
    };
    remover.append(&[del(vec![seventh])]);
    let blind = DirectoryFixture::new(&cluster).apply_all(&[&writer, &remover]);
    let dels = blind.count_restated(remover.node(), |record| matches!(record, Record::Remove(_)));
    assert_eq!(dels, 1, "or the path would come back");
}

#[derive(Clone, Debug)]
enum LogOperation {
    Config,
    Path(u32),
    Hold(Vec<u32>),
    Release(Vec<u32>),
    Remove(u32),
    OpenHold(u32),
    OpenRelease(u32),
    Epoch,
    Checkpoint,
}

fn operation() -> impl Strategy<Value = LogOperation> {
    let numbers = || proptest::collection::vec(0u32..6, 1..3);
    prop_oneof![
        4 => (0u32..6).prop_map(LogOperation::Path),
        3 => numbers().prop_map(LogOperation::Hold),
        3 => numbers().prop_map(LogOperation::Release),
        2 => (0u32..6).prop_map(LogOperation::Remove),
        1 => (0u32..6).prop_map(LogOperation::OpenHold),
        1 => (0u32..6).prop_map(LogOperation::OpenRelease),
        1 => Just(LogOperation::Epoch),
        1 => Just(LogOperation::Checkpoint),
    ]
}

/// Paths, holders of each NAR, and the writer's public and sealed holds.
type PrivateCacheView = (
    Vec<StorePathHash>,
    Vec<Vec<NodeId>>,
    Vec<NarTag>,
    Vec<NarTag>,
);

/// A node's view of the private cache.
fn private_view(
    node: &DirectoryFixture,
    cluster: &ClusterFixture,
    writer: &TestLogWriter,
) -> PrivateCacheView {
    let directory = &node.directory;
    let holders: Vec<_> = (0..6).map(|n| directory.holders(tag(n))).collect();
    (
        directory.paths(cluster.cache(), None, 100),
        holders,
        directory.stored_by(writer.node()),
        directory.stored_under(cluster.cache(), writer.node()),
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// A checkpoint changes nothing, for readers and for others; and when a key comes does not matter.
    #[test]
    fn checkpoints_and_late_keys_change_nothing(
        operations in proptest::collection::vec(operation(), 1..40),
    ) {
        let cluster = ClusterFixture::new();
        let mut writer = cluster.writer(1);
        let cache = cluster.cache();
        let mut epoch = 1;
        let mut author = DirectoryFixture::with_keys(&cluster, epoch);
        author.apply(&writer.segments[0]);
        let mut outsider = DirectoryFixture::new(&cluster);
        outsider.apply(&writer.segments[0]);
        for operation in [LogOperation::Config].into_iter().chain(operations) {
            let keyring = cluster.keyring(epoch);
            let tags = |numbers: Vec<u32>| numbers.into_iter().map(tag).collect();
            let first_new = writer.segments.len();
            let before = private_view(&author, &cluster, &writer);
            let is_checkpoint = matches!(operation, LogOperation::Checkpoint);
            let mut seal = |record| drop(writer.append_sealed(&keyring, cache, &[record]));
            match operation {
                LogOperation::Config => seal(cluster.private_config(1)),
                LogOperation::Path(number) => seal(Record::Path(cluster.path(number))),
                LogOperation::Hold(numbers) => seal(Record::Have(tags(numbers))),
                LogOperation::Release(numbers) => seal(Record::Release(tags(numbers))),
                LogOperation::Remove(number) => {
                    writer.append(&[del(author.directory.live_dots(cache, path_hash(number)))]);
                }
                LogOperation::OpenHold(nar) => drop(writer.append(&[Record::Have(vec![tag(nar)])])),
                LogOperation::OpenRelease(nar) => drop(writer.append(&[Record::Release(vec![tag(nar)])])),
                LogOperation::Epoch => {
                    epoch += 1;
                    author.get_keys(cluster.keyring(epoch));
                }
                LogOperation::Checkpoint => {
                    let node = writer.node();
                    let live = author.directory.live_records(node, &author.log).unwrap();
                    let preamble = (0..).zip(live.preamble(&cluster.certificate(1, Scopes::all()))); let mut entries: Vec<_> = preamble.map(|(index, record)| (0, index, record)).collect();
                    entries.extend(live.read(&author.log, ..).unwrap().iter().map(|live| {
                        (live.seq, live.index, Record::decode(&live.encoded).unwrap())
                    }));
                    writer.checkpoint(&entries);
                }
            }
            for segment in &writer.segments[first_new..] {
                author.apply(segment);
                outsider.apply(segment);
            }
            if is_checkpoint {
                prop_assert_eq!(private_view(&author, &cluster, &writer), before);
            }
            prop_assert_eq!(outsider.directory.digest(), author.directory.digest());
            prop_assert!(outsider.directory.paths(cache, None, 1).is_empty());
        }
        outsider.get_keys(cluster.keyring(epoch));
        let late = private_view(&outsider, &cluster, &writer);
        prop_assert_eq!(&late, &private_view(&author, &cluster, &writer));
        let mut reader = DirectoryFixture::with_keys(&cluster, epoch);
        let needed = author.directory.first_needed_seq(writer.node());
        let needed = writer.segments.iter().filter(|segment| segment.head().seq >= needed);
        needed.for_each(|segment| reader.apply(segment));
        prop_assert_eq!(&late, &private_view(&reader, &cluster, &writer));
        let unkeyed = reader.directory.set_unsealer(Arc::new(KeylessUnsealer), &mut reader.log);
        prop_assert!(unkeyed.unwrap().is_empty(), "nothing was shut, so nothing is looked at");
    }
}
