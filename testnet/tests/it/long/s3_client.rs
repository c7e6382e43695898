//! The node's S3 client against real servers.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use attic_store::bucket::check::check;
use attic_store::bucket::conformance::find_violations;
use attic_store::bucket::s3::{S3Bucket, S3Options, S3RetryPolicy};
use attic_store::bucket::{Bucket, BucketError};
use bytes::Bytes;
use testnet::garage::GarageServer;
use testnet::http::Request;
use testnet::moto::MotoServer;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::proxy::{FaultProxy, ProxyFault};
use testnet::s3::S3Access;

/// Runs `work` on a runtime of its own.
fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Runtime::new().expect("start a runtime");
    runtime.block_on(work)
}

fn bucket(options: S3Options) -> S3Bucket {
    S3Bucket::new(options).expect("right options")
}

/// The usual options with few retries and a short timeout.
fn short_timeout_options(access: &S3Access) -> S3Options {
    let policy = S3RetryPolicy {
        tries_max: 2,
        pause_first: Duration::from_millis(1),
        attempt_time_max: Duration::from_millis(500),
        ..S3RetryPolicy::default()
    };
    S3Options {
        policy,
        ..access.options()
    }
}

/// Runs the conformance suite, with and without a prefix, and the bucket check.
fn assert_conforms(access: &S3Access) {
    block_on(async {
        let found = find_violations(&access.client(), "suite").await;
        assert_eq!(found, Vec::<String>::new());
        let prefixed = bucket(S3Options {
            prefix: "cluster-1/".to_owned(),
            ..access.options()
        });
        let found = find_violations(&prefixed, "suite").await;
        assert_eq!(found, Vec::<String>::new());

        let client = || Arc::new(access.client()) as Arc<dyn Bucket>;
        let clients = [client(), client(), client(), client()];
        let report = check(&clients, 2).await;
        assert!(report.is_consistent(), "{report:#?}");
        assert_eq!(report.cleanup_error, None);
        let left = access.client().list("check/", None).await;
        assert_eq!(left.expect("lists").objects, []);
    });
}

#[test]
fn the_client_conforms_with_garage() {
    assert_conforms(GarageServer::start().access());
}

#[test]
fn the_client_conforms_with_moto() {
    assert_conforms(MotoServer::start().access());
}

/// Moto supports S3's optional versioning.
#[test]
fn a_bucket_that_keeps_old_versions_is_found_out_with_moto() {
    let moto = MotoServer::start();
    let access = moto.access();
    let keeps_versions = || {
        let clients = [Arc::new(access.client()) as Arc<dyn Bucket>];
        let report = block_on(check(&clients, 1));
        assert!(report.is_consistent(), "{report:#?}");
        report.keeps_versions
    };
    assert!(!keeps_versions());
    let enabled = "<VersioningConfiguration xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
                   <Status>Enabled</Status></VersioningConfiguration>";
    let target = format!("/{}?versioning", access.bucket);
    let response = Request::put(&target, enabled).send(access.address());
    assert_eq!(response.expect("an answer").status, 200);
    assert!(keeps_versions());
}

#[test]
fn refusals_name_their_cause_with_garage() {
    let garage = GarageServer::start();
    let with = |change: fn(&mut S3Access)| {
        let mut access = garage.access().clone();
        change(&mut access);
        block_on(async {
            let bucket = access.client();
            let errors = [
                bucket.put("k", Bytes::from_static(b"x")).await.map(drop),
                bucket.get("k", 10).await.map(drop),
                bucket.list("", None).await.map(drop),
            ];
            errors.map(|outcome| outcome.expect_err("it is refused"))
        })
    };
    let wrong_secret = with(|access| access.secret = "0".repeat(64));
    for error in &wrong_secret {
        assert!(matches!(error, BucketError::Denied { .. }), "{error:?}");
        let output = error.to_string();
        assert!(!output.contains(&"0".repeat(64)), "{output}");
    }
    for error in with(|access| access.key_id = format!("GK{}", "0".repeat(24))) {
        assert!(matches!(error, BucketError::Denied { .. }), "{error:?}");
    }
    for error in with(|access| access.region = "elsewhere".to_owned()) {
        assert!(
            matches!(error, BucketError::WrongRegion { .. }),
            "{error:?}"
        );
    }
    for error in with(|access| access.bucket = "no-such-bucket".to_owned()) {
        assert!(matches!(error, BucketError::NoBucket { .. }), "{error:?}");
    }
}

#[test]
fn a_write_whose_response_is_lost_was_sent_once_and_is_there_with_garage() {
    let garage = GarageServer::start();
    let proxy = FaultProxy::new(garage.access().address(), |head| {
        match head.method.as_str() {
            "PUT" => ProxyFault::LoseAnswer,
            // Cut the first GET to force a retry.
            "GET" if head.number < 2 => ProxyFault::CutAnswer(10),
            _ => ProxyFault::None,
        }
    });
    let access = garage.access().through(&proxy);
    block_on(async {
        let bucket = access.client();
        let body = Bytes::from(vec![7; 100_000]);
        let put = bucket.put("object", body.clone()).await;
        assert!(matches!(put, Err(BucketError::Unclear { .. })), "{put:?}");
        assert_eq!(bucket.get("object", 100_000).await, Ok(body));
        assert_eq!(bucket.counters().get.retries, 1);
    });
    let puts = proxy
        .log()
        .into_iter()
        .filter(|exchange| exchange.head.method == "PUT");
    assert_eq!(puts.count(), 1);
}

#[test]
fn a_server_that_hangs_or_dies_is_unreachable_and_comes_back_with_garage() {
    let mut garage = GarageServer::start();
    let access = garage.access().clone();
    let body = Bytes::from_static(b"kept");
    block_on(async {
        access
            .client()
            .put("before", body.clone())
            .await
            .expect("it is up");
    });

    garage.freeze();
    block_on(async {
        let bucket = bucket(short_timeout_options(&access));
        let put = bucket.put("while-frozen", body.clone()).await;
        assert!(matches!(put, Err(BucketError::Unclear { .. })), "{put:?}");
        let get = bucket.get("before", 10).await;
        assert!(
            matches!(get, Err(BucketError::Unreachable { .. })),
            "{get:?}"
        );
    });
    garage.thaw();
    block_on(async {
        assert_eq!(access.client().get("before", 10).await, Ok(body.clone()));
    });

    garage.kill();
    block_on(async {
        let bucket = bucket(short_timeout_options(&access));
        let put = bucket.put("while-dead", body.clone()).await;
        assert!(
            matches!(put, Err(BucketError::Unreachable { .. })),
            "{put:?}"
        );
    });
    garage.start_again();
    block_on(async {
        let bucket = access.client();
        assert_eq!(bucket.get("before", 10).await, Ok(body));
        assert_eq!(bucket.head("while-dead").await, Ok(None));
    });
}

#[test]
fn the_commands_show_a_path_in_the_bucket_and_when_its_pack_goes_with_garage() {
    let garage = GarageServer::start();
    let node = TestNode::start_founder(&garage.access().config());
    let path = NixClient::host().add_file("within-the-grace", b"x");
    node.push_durably("main", &path);
    node.run_ok(&["ls", "main", "--cluster", "-l"])
        .prints("(this node, the bucket)");
    node.run(&["doctor", &path])
        .prints("stored by this node, the bucket");
    node.run_ok(&["rm", "main", &path]);
    node.run_ok(&["s3", "gc", "--force"])
        .prints("the first collection after 2");
}

#[test]
fn a_bucket_at_its_quota_is_freed_as_the_collection_advises_with_garage() {
    let garage = GarageServer::start();
    let bucket = &garage.access().bucket;
    let node = TestNode::with_config(&(garage.access().config() + "grace = \"0s\"\n"));
    node.run_ok(&["cluster", "init"]);
    let path = NixClient::host().add_file("over-the-quota", b"x");
    node.run_ok(&["push", "main", &path, "--wait=durable"]);
    garage.run(&format!("bucket set-quotas {bucket} --max-size 1"));
    node.run_ok(&["rm", "main", &path]);
    node.run(&["s3", "gc", "--force"])
        .fails()
        .prints("is full")
        .prints("after s3.grace");

    garage.run(&format!("bucket set-quotas {bucket} --max-size 1MiB"));
    let reply = node.run_ok(&["s3", "gc", "--force", "--json"]);
    let reply: serde_json::Value = serde_json::from_str(&reply.stdout).unwrap();
    assert_eq!(reply["deleted"]["count"], 1, "{reply}");
}
