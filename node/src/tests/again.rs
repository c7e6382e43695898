//! Repeated pushes and new signatures of a stored path that race with a removal on another node.
//!
//! A removal lists the records its author had seen. If it lists only records older than a push, it
//! is concurrent with that push, whenever it arrives.

use std::thread;

use attic_p2p::copies::SweepDepth;
use attic_p2p::ids::{CacheId, RecordId};
use attic_p2p::record::{PathRemovalRecord, Record, RemovalReason};
use attic_store::record::PathRow;
use attic_store::{SecretKey, StorePath, StorePathHash};
use serde_json::json;
use tokio::task::spawn_blocking;

use crate::api::PushPlanReply;
use crate::caches::announce::AnnounceCause;
use crate::cluster::log_writer::HasLogWriter;
use crate::service::Services;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

/// Two members that write a cache, and a path that the first pushed and both hold.
struct WriterPair {
    one: TestMember,
    two: TestMember,
    name: &'static str,
    id: CacheId,
    hash: StorePathHash,
    first: Vec<RecordId>,
}

impl WriterPair {
    /// `name` is the public cache `main`, or a private cache to create.
    async fn with_pushed_path(name: &'static str) -> Self {
        let one = TestMember::start().await;
        let two = TestMember::start().await;
        one.post("/cluster/init", json!({})).await;
        one.admit(&two, "*", &["*"]).await;
        if name != "main" {
            let create = json!({ "name": name, "settings": { "public": false } });
            one.post("/caches", create).await;
        }
        let id = one.cache_id(name);
        until("both may write", || {
            [&one, &two].iter().all(|member| {
                let writes = |of: &TestMember| {
                    member
                        .cluster()
                        .context
                        .view
                        .may_write(of.cluster().context.me, id)
                };
                let key = member.shared(&id);
                writes(&one) && writes(&two) && key.is_some_and(|cache| cache.secret.is_some())
            })
        })
        .await;
        let (hash, _) = one.publish(name, 1, noise(name, 50_000)).await;
        let mut pair = Self {
            one,
            two,
            name,
            id,
            hash,
            first: Vec::new(),
        };
        until("the path is announced", || !pair.dots(&pair.one).is_empty()).await;
        until("the outbox is empty", || {
            pair.one.cluster().member.announcer.count_pending() == 0
        })
        .await;
        pair.first = pair.dots(&pair.one);
        until("both know of it", || pair.dots(&pair.two) == pair.first).await;
        pair.two.store_copy(name, 1, noise(name, 50_000)).await;
        assert!(pair.is_here(&pair.two));
        pair
    }

    fn dots(&self, at: &TestMember) -> Vec<RecordId> {
        at.cluster().context.view.dots(self.id, &self.hash)
    }

    fn signatures(&self, at: &TestMember) -> usize {
        let record = at.cluster().context.view.path(self.id, &self.hash);
        record.map_or(0, |record| record.info.signatures.len())
    }

    fn is_here(&self, at: &TestMember) -> bool {
        at.row(self.name, &self.hash).is_some()
    }

    fn row(&self, at: &TestMember) -> PathRow {
        at.row(self.name, &self.hash).unwrap()
    }

    async fn plan(&self, at: &TestMember, dry_run: bool) {
        let reply = at.plan(self.name, self.hash, dry_run).await;
        assert!(reply.missing.is_empty() && reply.session.is_none());
    }

    /// Removes only the first record on `two` and waits until both members have the removal.
    async fn remove_first_at_two(&self) {
        let dots = self.first.clone();
        let reason = RemovalReason::Removed;
        let removal = Record::Remove(PathRemovalRecord { dots, reason });
        self.two.append(vec![removal]).await;
        for member in [&self.one, &self.two] {
            let removals = || member.cluster().context.view.sizes().0.removals;
            until("the removal arrives", || removals() > 0).await;
        }
    }

    /// Waits until both members have only a new record by `author`, and checks that `author` stores the path.
    async fn check_stays(&self, author: &TestMember) {
        let is_new = |dots: &[RecordId]| match dots {
            [dot] => dot.node == author.cluster().context.me && !self.first.contains(dot),
            _ => false,
        };
        for member in [&self.one, &self.two] {
            until("the new record is left", || is_new(&self.dots(member))).await;
            member.until_known(self.id, &self.hash).await;
        }
        assert!(self.is_here(author));
        let announcer = || author.cluster().member.announcer.count_pending();
        until("nothing is left to announce", || announcer() == 0).await;
    }

    /// Removes the path on `two` as its user does, and waits until it is gone from both.
    async fn remove_everywhere(&self) {
        let remove = json!({ "paths": [self.hash], "force": false, "dry_run": false });
        let route = format!("/caches/{}/remove", self.name);
        self.two.post(&route, remove).await;
        self.until_gone().await;
    }

    async fn until_gone(&self) {
        for member in [&self.one, &self.two] {
            until("the path is gone", || {
                self.dots(member).is_empty() && !self.is_here(member)
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repush_of_own_path_survives_a_concurrent_removal() {
    for name in ["main", "vault"] {
        let pair = WriterPair::with_pushed_path(name).await;
        pair.plan(&pair.one, false).await;
        until("announced again", || pair.dots(&pair.two) != pair.first).await;
        pair.remove_first_at_two().await;
        pair.check_stays(&pair.one).await;
        pair.remove_everywhere().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repush_of_a_peers_path_survives_a_concurrent_removal() {
    for name in ["main", "vault"] {
        let pair = WriterPair::with_pushed_path(name).await;
        pair.plan(&pair.two, false).await;
        until("both announce it", || pair.dots(&pair.one).len() == 2).await;
        pair.remove_first_at_two().await;
        pair.check_stays(&pair.two).await;
        pair.remove_everywhere().await;
    }
}

/// The removal arrives after the push is noted (which precedes the response) but before it is
/// announced, as when a node stops in between.
#[tokio::test(flavor = "multi_thread")]
async fn a_push_survives_a_removal_before_its_announcement() {
    for name in ["main", "vault"] {
        let pair = WriterPair::with_pushed_path(name).await;
        let announcer = pair.one.cluster().member.announcer.clone();
        let planner = pair.one.cluster().member.planner.clone();
        let id = pair.id;
        let hash = pair.hash;
        let note = move || {
            assert_eq!(
                announcer
                    .add_to_outbox(id, &[hash], AnnounceCause::Pushed)
                    .unwrap(),
                [hash]
            );
            // The earlier record must not count as the noted push.
            planner.on_records_changed(id, &[hash]);
        };
        spawn_blocking(note).await.unwrap();
        pair.remove_first_at_two().await;
        let announcer = pair.one.cluster().member.announcer.clone();
        let planner = pair.one.cluster().member.planner.clone();
        let look = move || {
            planner.on_records_changed(id, &[hash]);
            announcer.announce_pending(&announcer.backlog()).unwrap();
        };
        spawn_blocking(look).await.unwrap();
        pair.check_stays(&pair.one).await;
        pair.remove_everywhere().await;
    }
}

/// Regression: a retry took a path that was not committed yet for deleted and cleared its entry,
/// which left the path open to pruning.
#[tokio::test(flavor = "multi_thread")]
async fn a_retry_keeps_the_entry_of_a_push_that_is_being_committed() {
    let pair = WriterPair::with_pushed_path("main").await;
    let id = pair.id;
    let announcer = pair.one.cluster().member.announcer.clone();
    let cache = pair.one.cache("main");
    let hash = StorePathHash::from_bytes([2; 20]);
    let push = move || {
        let locks = &cache.lifecycle.paths;
        let _guard = locks.lock(&[hash]);
        announcer
            .add_to_outbox(id, &[hash], AnnounceCause::Pushed)
            .unwrap();
        let retrier = announcer.clone();
        let retry = thread::spawn(move || retrier.announce_pending(&[(id, hash)]).is_ok());
        // A correct retry gets as far as the lock, and a wrong one to its end.
        while !retry.is_finished() && !locks.waiters.lock().contains(&retry.thread().id()) {
            thread::yield_now();
        }
        announcer.is_pending(id, &hash)
    };
    assert!(spawn_blocking(push).await.unwrap());
}

/// Regression: the job that signs with a new key announced pushes.
#[tokio::test(flavor = "multi_thread")]
async fn a_path_signed_with_a_new_key_does_not_survive_a_concurrent_removal() {
    let pair = WriterPair::with_pushed_path("main").await;
    let id = pair.id;
    let member = pair.one.cluster().member.clone();
    let rotated = member.blocking(move |member| {
        let secret = SecretKey::generate("next", [2; 32]).unwrap();
        member.applier.change_cache(id, Some(&secret), |config| {
            config.rotate_key(secret.public(), None)
        })
    });
    rotated.await.unwrap();
    until("the new signature arrives", || {
        pair.signatures(&pair.two) == 2
    })
    .await;
    assert_eq!(pair.dots(&pair.two), pair.first, "a signature is no record");
    pair.remove_first_at_two().await;
    pair.until_gone().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeat_does_not_survive_a_removal_before_its_announcement() {
    let pair = WriterPair::with_pushed_path("main").await;
    let id = pair.id;
    let hash = pair.hash;
    let member = pair.one.cluster().member.clone();
    let noted = member.blocking(move |member| {
        member
            .announcer
            .add_to_outbox(id, &[hash], AnnounceCause::Repeated)
    });
    noted.await.unwrap();
    pair.remove_first_at_two().await;
    let retried = member.blocking(|member| {
        member
            .announcer
            .announce_pending(&member.announcer.backlog())
    });
    retried.await.unwrap();
    pair.until_gone().await;
}

/// Covers committing an existing path and re-uploading its narinfo.
#[tokio::test(flavor = "multi_thread")]
async fn republishing_an_unchanged_path_announces_it_again() {
    let pair = WriterPair::with_pushed_path("main").await;
    let contents = noise("main", 50_000);
    pair.one.publish("main", 1, contents).await;
    until("announced again", || pair.dots(&pair.two) != pair.first).await;
    pair.remove_first_at_two().await;
    pair.check_stays(&pair.one).await;
    pair.remove_everywhere().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_right_after_a_push_removes_the_new_record() {
    let pair = WriterPair::with_pushed_path("main").await;
    for _ in 0..3 {
        pair.plan(&pair.two, false).await;
    }
    pair.remove_everywhere().await;
    assert_eq!(pair.two.cluster().member.announcer.count_pending(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_runs_and_read_only_members_announce_nothing() {
    let pair = WriterPair::with_pushed_path("main").await;
    pair.plan(&pair.one, true).await;
    assert_eq!(pair.one.cluster().member.announcer.count_pending(), 0);
    assert_eq!(pair.dots(&pair.one), pair.first);

    let reader = TestMember::start().await;
    pair.one.admit(&reader, "*", &[]).await;
    until("the reader knows of the path", || {
        pair.dots(&reader) == pair.first && reader.shared(&pair.id).is_some()
    })
    .await;
    reader.store_copy("main", 1, noise("main", 50_000)).await;
    pair.plan(&reader, false).await;
    assert_eq!(reader.cluster().member.announcer.count_pending(), 0);
    assert_eq!(pair.dots(&reader), pair.first);
}

/// Simulates a partition that outlasted the path's signing key.
#[tokio::test(flavor = "multi_thread")]
async fn repush_signs_a_path_without_a_valid_signature() {
    let pair = WriterPair::with_pushed_path("main").await;
    let mut row = pair.row(&pair.two);
    row.info.signatures.clear();
    pair.two.services.local.store.publish(vec![row]).unwrap();
    pair.plan(&pair.two, false).await;
    assert_eq!(pair.row(&pair.two).info.signatures.len(), 1);
    until("it is announced with the signature", || {
        let record = pair.one.cluster().context.view.path(pair.id, &pair.hash);
        let is_new = pair.dots(&pair.one) != pair.first;
        is_new && record.is_some_and(|record| record.info.signatures.len() == 1)
    })
    .await;
}

impl TestMember {
    async fn plan(&self, cache: &str, hash: StorePathHash, dry_run: bool) -> PushPlanReply {
        let nar_hash = self.row(cache, &hash).expect("it is stored").info.nar_hash;
        let paths = [json!({ "hash": hash, "nar_hash": nar_hash })];
        let plan = json!({ "cache": cache, "paths": paths, "dry_run": dry_run });
        serde_json::from_value(self.post("/push", plan).await).unwrap()
    }
}

/// The node keeps and reports a path that is longer than a narinfo may be. It neither retries
/// forever nor treats the path as removed elsewhere.
#[tokio::test(flavor = "multi_thread")]
async fn an_unannounceable_path_stays_local_and_is_counted() {
    for name in ["main", "vault"] {
        let pair = WriterPair::with_pushed_path(name).await;
        let (hash, _) = pair.one.publish_referring(name, 25_000).await;
        let announcer = pair.one.cluster().member.announcer.clone();
        assert!(announcer.is_unannounceable(pair.id, &hash));

        let planner = pair.one.cluster().member.planner.clone();
        let look = move || {
            announcer.announce_pending(&announcer.backlog()).unwrap();
            planner.sweep(SweepDepth::Records).unwrap();
            (announcer.count_unannounceable(), announcer.count_pending())
        };
        until("the other path is announced", || {
            pair.one.cluster().member.announcer.count_pending() == 0
        })
        .await;
        assert_eq!(spawn_blocking(look).await.unwrap(), (1, 0), "{name}");
        let reply = pair.one.plan(name, hash, false).await;
        assert_eq!((reply.missing, reply.untold), (vec![], vec![hash]));
        assert!(
            pair.two
                .cluster()
                .context
                .view
                .path(pair.id, &hash)
                .is_none()
        );

        let remove = json!({ "paths": [hash], "force": false, "dry_run": false });
        let route = format!("/caches/{name}/remove");
        pair.one.post(&route, remove).await;
        assert_eq!(
            pair.one.cluster().member.announcer.count_unannounceable(),
            0
        );
    }
}

/// A node that receives a new key re-signs only its own pushes: the old key may have been retired
/// because of paths that other nodes signed.
#[tokio::test(flavor = "multi_thread")]
async fn only_local_pushes_are_signed_with_the_next_key() {
    let pair = WriterPair::with_pushed_path("main").await;
    let secret = || pair.two.cache("main").secret.clone().unwrap();
    let old = secret();
    let (own, _) = pair.two.publish("main", 2, noise("own", 1000)).await;
    let (changed, _) = pair.two.publish("main", 3, noise("changed", 1000)).await;
    // Stored locally, but not announced by this node.
    let theirs = StorePathHash::from_bytes([9; 20]);
    let rotate = json!({ "keep_old_seconds": 0 });
    pair.one.post("/caches/main/key/rotate", rotate).await;
    let keys_known = |member: &TestMember| {
        member
            .cluster()
            .context
            .view
            .cache(pair.id)
            .unwrap()
            .public_keys
            .len()
    };
    until("the old key is retired", || {
        let signing = &pair.two.cache("main").settings.signing;
        secret().public() != old.public() && keys_known(&pair.two) == 1 && signing.is_none()
    })
    .await;
    let new = secret();

    let signed_by = |hash: &StorePathHash| {
        let signatures = pair.two.row("main", hash).unwrap().info.signatures;
        let names = signatures.iter().map(|signature| signature.key_name());
        names.map(str::to_owned).collect::<Vec<_>>()
    };
    for hash in [own, changed] {
        until("the old signature is gone", || {
            signed_by(&hash) == [new.name()]
        })
        .await;
        // A pending renewal would announce the rows that are altered below.
        let is_noted = || {
            pair.two
                .cluster()
                .member
                .announcer
                .is_pending(pair.id, &hash)
        };
        until("the log has the new signature", || !is_noted()).await;
    }
    // Simulate these paths arriving under the old key, then the new key arriving.
    let before = old.clone();
    let after = new.clone();
    let give = move |services: &Services| {
        let name = "main".parse().unwrap();
        let row = |hash| services.local.store.path(&name, &hash).unwrap().unwrap();
        let contents = row(own).info;
        for hash in [own, changed, theirs] {
            let mut row = row(if hash == theirs { own } else { hash });
            if hash == theirs {
                row.info.path = StorePath::new(theirs, "file").unwrap();
            }
            if hash == changed {
                row.info.nar_hash = contents.nar_hash;
                row.info.nar_size = contents.nar_size;
            }
            let fingerprint = row.info.fingerprint(&Default::default());
            row.info.signatures.clear();
            row.info.add_signature(before.sign(fingerprint.as_ref()));
            services.local.store.publish(vec![row]).unwrap();
        }
        services.local.caches.install_key(&name, before).unwrap();
        services.local.caches.install_key(&name, after).unwrap();
    };
    pair.two.run_blocking(give).await;
    until("all was looked through", || {
        pair.two.cache("main").settings.signing.is_none()
    })
    .await;
    assert_eq!(signed_by(&own), [new.name()]);
    assert_eq!(signed_by(&changed), [old.name()]);
    assert_eq!(signed_by(&theirs), [old.name()]);
    let announced = pair.two.cluster().context.view.path(pair.id, &own).unwrap();
    assert_eq!(
        announced.info.signatures,
        pair.two.row("main", &own).unwrap().info.signatures
    );
}
