//! Tests that the bucket's journals carry log records between members that cannot reach each other.

use attic_p2p::copies::LogSyncState;
use attic_p2p::journal::{entry_key, journal_prefix};
use attic_store::bucket::Bucket;
use attic_store::bucket::memory::MemoryBucket;

use super::{TestKeeper, fetch};
use crate::tests::world::{noise, until};

/// Reads the journals now, and not within a minute.
fn refresh(keeper: &TestKeeper) {
    keeper
        .member
        .cluster()
        .context
        .bucket
        .as_ref()
        .unwrap()
        .refresh_due
        .notify_one();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_skipped_entries_gets_their_pushes_and_removals() {
    let server = TestKeeper::start_founder(MemoryBucket::new()).await;
    let laptop = server.admit_keeper().await;
    let (removed, _) = server.push_durable(100, noise("removed", 1000)).await;
    laptop.member.until_known(server.cache(), &removed).await;
    server.partition_from(&laptop).await;

    server.remove(&removed).await;
    let mut pushed = Vec::new();
    // More entries than are read for their packs.
    for number in 0..40 {
        pushed.push(
            server
                .push_durable(number, noise(&number.to_string(), 1000))
                .await,
        );
    }
    refresh(&laptop);
    until("the laptop has all news", || {
        pushed.iter().all(|(path, _)| !laptop.dots(path).is_empty())
            && laptop.dots(&removed).is_empty()
    })
    .await;
    fetch(&laptop.member, &pushed[0].1).await.unwrap();

    let view = laptop.member.cluster().context.view.clone();
    until("the reading is over", || {
        view.sync_state() != LogSyncState::CatchingUp
    })
    .await;
    assert_eq!(
        view.sync_state(),
        LogSyncState::Unconfirmed,
        "it would delete paths without a record"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn two_keepers_that_reach_each_other_get_the_skipped_entries_of_a_third() {
    let server = TestKeeper::start_founder(MemoryBucket::new()).await;
    let desktop = server.admit_keeper().await;
    let remote = server.admit_keeper().await;
    until("the desktop knows the third keeper", || {
        desktop.member.cluster().context.view.keepers().len() == 3
    })
    .await;
    remote.member.until_signer(server.cache()).await;
    remote.partition_from(&server).await;
    remote.partition_from(&desktop).await;

    let mut pushed = Vec::new();
    for number in 0..40 {
        let contents = noise(&number.to_string(), 1000);
        pushed.push(remote.push_durable(number, contents).await.0);
    }
    refresh(&server);
    for keeper in [&server, &desktop] {
        until("the office has all news", || {
            pushed.iter().all(|path| !keeper.dots(path).is_empty())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newcomer_reads_only_the_end_of_an_absent_keepers_journal() {
    let hub = TestKeeper::start_founder(MemoryBucket::new()).await;
    let absent = hub.admit_keeper().await;
    let keeper = absent.member.cluster().context.me;
    absent.member.until_signer(hub.cache()).await;
    let entries = || {
        let mut objects = hub.bucket.objects();
        objects.retain(|key, _| key.contains(&journal_prefix(&keeper)));
        objects
    };
    let (early, _) = absent.push_durable(1, noise("early", 1000)).await;
    hub.member.until_known(hub.cache(), &early).await;
    let (first_key, first) = entries().pop_first().unwrap();
    absent.partition_from(&hub).await;
    hub.bucket.set_down(true);
    let (late, _) = absent.push_durable(2, noise("late", 1000)).await;
    absent.member.cluster().stop().await;

    // The journal's real entries follow two thousand copies of its first one.
    let prefix = &first_key[..first_key.find(&journal_prefix(&keeper)).unwrap()];
    let mut journal = vec![first; 2000];
    for (key, entry) in entries() {
        hub.bucket.remove_object(&key);
        journal.push(entry);
    }
    for (number, entry) in (1..).zip(journal) {
        let key = format!("{prefix}{}", entry_key(&keeper, number, 0));
        hub.bucket.insert_object(&key, entry);
    }
    let newcomer = hub.admit_keeper().await;
    until("the newcomer has the path that the hub lacks", || {
        !newcomer.dots(&late).is_empty()
    })
    .await;
    let reads = newcomer.bucket.counters().get.requests;
    assert!(reads < 200, "{reads} objects were read");
}
