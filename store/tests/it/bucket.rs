//! The in-memory bucket, without faults and with each kind of fault.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use attic_store::bucket::check::{CheckStatus, ConsistencyGuarantee, check};
use attic_store::bucket::conformance::find_violations;
use attic_store::bucket::memory::{FaultChances, InjectedFault, MemoryBucket};
use attic_store::bucket::{Bucket, BucketError, BucketOp};
use bytes::Bytes;

/// Asserts that an outcome is this variant of [`BucketError`].
macro_rules! assert_fails {
    ($outcome:expr, $variant:ident) => {
        let got = $outcome;
        assert!(matches!(got, Err(BucketError::$variant { .. })), "{got:?}");
    };
}
pub(crate) use assert_fails;

fn body(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

/// A bucket with one object, `here`.
async fn filled() -> MemoryBucket {
    let bucket = MemoryBucket::new();
    bucket.put("here", body("before")).await.expect("no faults");
    bucket
}

/// The keys of a bucket with small pages.
async fn keys(bucket: &MemoryBucket) -> Vec<String> {
    let page = bucket.list("", None).await.expect("lists");
    assert!(page.is_last);
    page.objects.into_iter().map(|object| object.key).collect()
}

fn clients_of(bucket: &MemoryBucket) -> Vec<Arc<dyn Bucket>> {
    (0..3)
        .map(|_| Arc::new(bucket.new_shared_client()) as Arc<dyn Bucket>)
        .collect()
}

#[tokio::test]
async fn memory_bucket_passes_the_conformance_suite() {
    let bucket = MemoryBucket::new();
    bucket.set_page_len(3);
    assert_eq!(
        find_violations(&bucket, "suite").await,
        Vec::<String>::new()
    );
}

#[tokio::test]
async fn a_lost_request_is_never_applied() {
    let bucket = filled().await;
    bucket.inject_faults([Some(InjectedFault::RequestLost); 5]);
    assert_fails!(bucket.put("new", body("x")).await, Unclear);
    assert_fails!(bucket.delete("here").await, Unclear);
    assert_fails!(bucket.get("here", 10).await, Unreachable);
    assert_fails!(bucket.head("here").await, Unreachable);
    assert_fails!(bucket.list("", None).await, Unreachable);
    assert_eq!(bucket.apply_delayed(), 0);
    assert_eq!(keys(&bucket).await, ["here"]);
}

#[tokio::test]
async fn a_request_whose_response_is_lost_is_applied() {
    let bucket = filled().await;
    bucket.inject_faults([Some(InjectedFault::ResponseLost); 2]);
    assert_fails!(bucket.put("new", body("x")).await, Unclear);
    assert_fails!(bucket.delete("here").await, Unclear);
    assert_eq!(keys(&bucket).await, ["new"]);
}

#[tokio::test]
async fn a_late_request_is_applied_after_later_ones() {
    let bucket = filled().await;
    bucket.inject_next_fault(BucketOp::Delete, InjectedFault::Late { requests: 2 });
    assert_fails!(bucket.delete("here").await, Unclear);
    let other = bucket.new_shared_client();
    assert_eq!(other.head("here").await, Ok(Some(6)));
    other
        .put("here", body("again"))
        .await
        .expect("no fault of its own");
    assert_eq!(other.head("here").await, Ok(None));

    bucket.inject_faults([Some(InjectedFault::Late { requests: 9 })]);
    assert_fails!(bucket.put("new", body("x")).await, Unclear);
    assert_eq!(keys(&bucket).await, Vec::<String>::new());
    assert_eq!(bucket.apply_delayed(), 1);
    assert_eq!(keys(&bucket).await, ["new"]);
}

#[tokio::test]
async fn a_repeated_write_restores_a_deleted_object() {
    let bucket = MemoryBucket::new();
    bucket.inject_faults([Some(InjectedFault::Repeated { requests: 1 })]);
    bucket.put("zombie", body("x")).await.expect("answered");
    bucket.delete("zombie").await.expect("answered");
    assert_eq!(bucket.head("zombie").await, Ok(Some(1)));
}

#[tokio::test]
async fn a_busy_server_changes_nothing_and_is_counted() {
    let bucket = filled().await;
    bucket.inject_faults([Some(InjectedFault::Busy), None, Some(InjectedFault::Busy)]);
    assert_fails!(bucket.put("new", body("x")).await, Busy);
    assert_eq!(keys(&bucket).await, ["here"]);
    assert_fails!(bucket.get("here", 10).await, Busy);
    let counters = bucket.counters();
    assert_eq!((counters.put.throttled, counters.put.failures), (1, 1));
    assert_eq!((counters.get.throttled, counters.get.bytes), (1, 0));
}

#[tokio::test]
async fn an_outage_is_reported_and_affects_only_its_client() {
    let bucket = filled().await;
    bucket.set_clock(SystemTime::UNIX_EPOCH + Duration::from_secs(60));
    let other = bucket.new_shared_client();
    bucket.set_down(true);
    let put = bucket.put("new", body("x")).await.expect_err("down");
    assert!(
        matches!(put, BucketError::Unreachable { .. }) && put.is_transient(),
        "{put:?}"
    );
    let health = bucket.health();
    let since = SystemTime::UNIX_EPOCH + Duration::from_secs(60);
    assert_eq!(health.failing_since, Some(since));
    assert_eq!(health.last_error, Some(put.to_string()));
    assert_eq!(other.head("here").await, Ok(Some(6)));
    bucket.set_down(false);
    assert_eq!(keys(&bucket).await, ["here"]);
    assert_eq!(bucket.health().failing_since, None);
}

#[tokio::test]
async fn a_lagging_listing_shows_stale_objects() {
    let bucket = filled().await;
    bucket.put("new", body("x")).await.expect("no faults");
    bucket.delete("here").await.expect("no faults");
    for (lag, expected) in [
        (0, vec!["new"]),
        (1, vec!["here", "new"]),
        (2, vec!["here"]),
        (3, vec![]),
    ] {
        bucket.set_list_lag(lag);
        assert_eq!(keys(&bucket).await, expected, "{lag} changes behind");
    }
}

/// The same seed gives the same faults, every kind of outcome occurs, and once delayed requests are
/// applied the objects match the responses.
#[tokio::test]
async fn random_faults_are_deterministic_and_responses_accurate() {
    for seed in 0..50 {
        let (first, objects) = random_run(seed).await;
        let (second, _) = random_run(seed).await;
        assert_eq!(first, second, "seed {seed}");
        for (key, outcome) in &first {
            let is_there = objects.contains_key(key);
            match outcome {
                Ok(()) => assert!(is_there, "seed {seed}: {key} was written"),
                Err(BucketError::Busy { .. }) => {
                    assert!(!is_there, "seed {seed}: {key} was refused")
                }
                Err(BucketError::Unclear { .. }) => {}
                Err(error) => panic!("seed {seed}: {key}: {error}"),
            }
        }
    }
    let mut kinds = [0; 3];
    for seed in 0..50 {
        for (_, outcome) in random_run(seed).await.0 {
            kinds[match outcome {
                Ok(()) => 0,
                Err(BucketError::Busy { .. }) => 1,
                Err(_) => 2,
            }] += 1;
        }
    }
    assert!(kinds.iter().all(|count| *count > 100), "{kinds:?}");
}

type WriteResults = Vec<(String, Result<(), BucketError>)>;

/// Writes twenty objects with distinct keys under random faults.
async fn random_run(seed: u64) -> (WriteResults, BTreeMap<String, Bytes>) {
    let bucket = MemoryBucket::new();
    let chances = FaultChances {
        request_lost: 100,
        response_lost: 100,
        late: 100,
        repeated: 100,
        busy: 200,
        delay_max: 5,
    };
    bucket.set_random_faults(seed, chances);
    let mut outcomes = Vec::new();
    for number in 0..20 {
        let key = format!("object/{number}");
        let outcome = bucket.put(&key, body("x")).await;
        outcomes.push((key, outcome));
    }
    bucket.apply_delayed();
    (outcomes, bucket.objects())
}

#[tokio::test]
async fn check_passes_on_a_consistent_server_and_cleans_up() {
    let bucket = filled().await;
    bucket.set_page_len(3);
    let report = check(&clients_of(&bucket), 3).await;
    assert!(report.is_consistent(), "{report:#?}");
    assert!(
        report.steps.iter().all(|step| step.tries >= 3),
        "{report:#?}"
    );
    assert_eq!(report.cleanup_error, None);
    assert_eq!(bucket.objects().keys().collect::<Vec<_>>(), ["here"]);
}

#[tokio::test]
async fn check_detects_lagging_listings() {
    let bucket = MemoryBucket::new();
    bucket.set_page_len(3);
    bucket.set_list_lag(1);
    let report = check(&clients_of(&bucket), 1).await;
    let violated: Vec<ConsistencyGuarantee> = report
        .steps
        .iter()
        .filter(|step| matches!(step.status, CheckStatus::Violated { .. }))
        .map(|step| step.guarantee)
        .collect();
    let expected = [
        ConsistencyGuarantee::PutThenList,
        ConsistencyGuarantee::Paging,
        ConsistencyGuarantee::DeleteThenList,
    ];
    assert_eq!(violated, expected, "{report:#?}");
    assert!(!report.is_consistent());
}

#[tokio::test]
async fn the_check_of_an_unresponsive_server_proves_nothing() {
    let bucket = MemoryBucket::new();
    let client = bucket.new_shared_client();
    client.set_down(true);
    let report = check(&[Arc::new(client)], 1).await;
    assert!(!report.is_consistent());
    for step in &report.steps {
        let is_unknown = matches!(step.status, CheckStatus::Unknown { .. });
        assert!(is_unknown, "{report:#?}");
    }
    assert!(report.cleanup_error.is_some());
}
