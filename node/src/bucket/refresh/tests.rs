//! Tests that the bucket index stays current, and how many requests that takes.

use std::sync::Arc;

use attic_p2p::identity::Identity;
use attic_p2p::ids::{ClusterId, RecordId};
use attic_p2p::journal::{JournalEntry, PackReference, entry_key};
use attic_p2p::signed::Signed;
use attic_store::PackId;
use attic_store::bucket::Bucket;
use attic_store::bucket::memory::{InjectedFault, MemoryBucket};
use attic_store::bucket::pack::PackBuilder;
use bytes::Bytes;
use tempfile::TempDir;

use crate::bucket::client::ClusterBucketClient;
use crate::bucket::{SharedBucket, UNSAVED_PACKS_MAX};
use crate::sys::random::random;

#[tokio::test]
async fn a_restart_costs_the_same_after_100_000_pushes_as_after_100() {
    let mut costs = Vec::new();
    for pushes in [100, 100_000] {
        let mut world = BucketFixture::new();
        world.push_and_collect(pushes);
        world.push();
        let newcomer = requests(&*world.start().await);
        assert!(newcomer <= 20, "{newcomer} requests");
        let restarted = world.start().await;
        let pack = world.push();
        assert!(world.finds(&restarted, pack).await);
        costs.push(requests(&restarted));
    }
    assert_eq!(costs, [6, 6]);
}

#[tokio::test]
async fn a_member_that_has_slept_skips_the_entries_and_misses_no_pack() {
    let mut world = BucketFixture::new();
    let member = world.start().await;
    world.push_and_collect(1500);
    let skipped = world.push();
    world.push_and_collect(1500);
    assert!(world.finds(&member, skipped).await);
    let later = world.push();
    assert!(world.finds(&member, later).await);
    assert!(requests(&member) <= 25, "{} requests", requests(&member));
}

#[tokio::test]
async fn the_last_packs_of_a_former_keeper_are_found() {
    let mut world = BucketFixture::new();
    world.push();
    let member = world.start().await;
    let last = world.push();
    member.index_new_packs(&[], drop).await.unwrap();
    assert!(member.index.covered_packs().contains(&last));
}

#[tokio::test]
async fn entries_are_skipped_only_if_the_packs_were_listed() {
    let mut world = BucketFixture::new();
    let client = Arc::new(world.bucket.new_shared_client());
    let member = world.open(client.clone());
    let pack = world.push();
    client.inject_faults([None, Some(InjectedFault::Busy)]);
    assert!(
        member
            .reindex_skipping_journals(&[world.keeper.node_id()])
            .await
            .is_err()
    );
    assert!(world.finds(&member, pack).await);
}

#[tokio::test]
async fn a_start_after_a_crash_reads_few_packs_again() {
    let mut world = BucketFixture::new();
    let member = world.start().await;
    for _ in 0..100 {
        let pack = world.push();
        assert!(world.finds(&member, pack).await);
    }
    drop(member);
    let restarted = world.start().await;
    assert_eq!(restarted.index.covered_packs().len(), 100);
    assert!(restarted.remote.counters().get.requests < UNSAVED_PACKS_MAX);
}

#[tokio::test]
async fn a_journal_is_followed_in_a_bucket_that_was_replaced() {
    let mut world = BucketFixture::new();
    world.push_and_collect(100);
    world.start().await;
    world.bucket = MemoryBucket::new();
    world.entries = 0;
    let restarted = world.start().await;
    let pack = world.push();
    assert!(world.finds(&restarted, pack).await);
}

#[tokio::test]
async fn a_member_notices_an_emptied_bucket_even_after_new_pushes() {
    for restarts in [false, true] {
        let mut world = BucketFixture::new();
        let old = world.push();
        let mut member = world.start().await;
        assert!(!member.losses.is_suspected());
        for key in world.bucket.objects().keys() {
            world.bucket.remove_object(key);
        }
        let new = world.push();
        if restarts {
            drop(member);
            member = world.start().await;
        }
        assert!(world.finds(&member, new).await);
        assert!(member.losses.is_suspected() && member.losses.is_index_current());
        assert!(!member.index.covered_packs().contains(&old));
    }
}

/// A bucket with one keeper, and the disk of another member.
struct BucketFixture {
    bucket: MemoryBucket,
    keeper: Identity,
    entries: u64,
    dir: TempDir,
}

impl BucketFixture {
    fn new() -> Self {
        Self {
            bucket: MemoryBucket::new(),
            keeper: Identity::from_seed([1; 32]),
            entries: 0,
            dir: TempDir::new().unwrap(),
        }
    }

    fn open(&self, client: Arc<dyn Bucket>) -> Arc<SharedBucket> {
        let client = ClusterBucketClient::new(client, String::new());
        Arc::new(
            SharedBucket::open(client, "memory".to_owned(), "", CLUSTER, self.dir.path()).unwrap(),
        )
    }

    async fn start(&self) -> Arc<SharedBucket> {
        let member = self.open(Arc::new(self.bucket.new_shared_client()));
        member
            .reindex_skipping_journals(&[self.keeper.node_id()])
            .await
            .unwrap();
        member
    }

    async fn finds(&self, member: &Arc<SharedBucket>, pack: PackId) -> bool {
        member
            .index_new_packs(&[self.keeper.node_id()], drop)
            .await
            .unwrap();
        member.index.covered_packs().contains(&pack)
    }

    fn push(&mut self) -> PackId {
        let mut builder = PackBuilder::new(random());
        builder.add_manifest(&self.entries.to_le_bytes());
        let pack = builder.finish();
        self.bucket.insert_object(&pack.id.object_key(), pack.bytes);
        let dot = RecordId {
            node: self.keeper.node_id(),
            seq: 1,
            index: 0,
        };
        let packs = vec![(pack.id, 8)];
        self.journal(vec![PackReference { dot, packs }], 1);
        pack.id
    }

    /// Leaves entries without packs.
    fn push_and_collect(&mut self, pushes: u64) {
        self.journal(Vec::new(), pushes);
    }

    fn journal(&mut self, references: Vec<PackReference>, times: u64) {
        let keeper = self.keeper.node_id();
        let entry = JournalEntry {
            cluster: CLUSTER,
            keeper,
            references,
            segments: Vec::new(),
        };
        let bytes = Bytes::from(Signed::new(entry, &self.keeper).encode());
        for _ in 0..times {
            self.entries += 1;
            self.bucket
                .insert_object(&entry_key(&keeper, self.entries, 0), bytes.clone());
        }
    }
}

fn requests(member: &SharedBucket) -> u64 {
    let counters = member.remote.counters();
    [
        counters.put,
        counters.get,
        counters.head,
        counters.list,
        counters.delete,
    ]
    .iter()
    .map(|operation| operation.requests)
    .sum()
}

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
