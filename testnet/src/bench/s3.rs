//! Bucket benchmarks: making a push durable, and reading it back on an empty node. The Garage
//! server runs on the same machine.

use std::time::{Duration, Instant};

use attic_store::bucket::Bucket;
use bytes::Bytes;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::push::nar_bytes;
use super::{ResultRow, mib, progress, timed};
use crate::corpus::CorpusClosure;
use crate::garage::GarageServer;
use crate::node::TestNode;
use crate::proxy::FaultProxy;
use crate::s3::S3Access;
use crate::seed::TestRng;

/// L1 to the bucket and back to another node.
pub(super) fn s3() -> Vec<ResultRow> {
    let garage = GarageServer::start();
    let access = garage.access();
    let closure = CorpusClosure::load("L1");
    let nar_mib = mib(nar_bytes(&closure));

    progress("push L1 until it is durable, then upload as many bytes as plain objects");
    let pushed = push(access, &closure, "… wall clock");
    progress("both over an uplink of 200 Mbit/s");
    let uplink = FaultProxy::uplink(access.address(), UPLINK);
    let what = "… over an uplink of 200 Mbit/s";
    let over_uplink = push(&access.through(&uplink), &closure, what);

    progress("rebuild on another node and download L1");
    let near = cold_read(access, &pushed.cluster_key, &closure);
    progress("the same with 30 ms more for every request");
    let proxy = FaultProxy::delaying(access.address(), Duration::from_millis(30));
    let far = cold_read(&access.through(&proxy), &pushed.cluster_key, &closure);
    let per_gib =
        |what, requests: u64| ResultRow::new(what, requests as f64 / nar_mib * 1024.0, "");
    let speed = |what, seconds: f64| ResultRow::new(what, nar_mib / seconds, "MiB/s");
    let puts = "push of L1 until it is durable, PUTs per GiB of NAR";
    let cold = "L1 from the bucket to a node that has nothing, one NAR after the other";
    vec![
        per_gib(puts, pushed.puts).at_most(200.0),
        pushed.time,
        over_uplink.time,
        ResultRow::new("… memory of the node", mib(pushed.memory), "MiB").at_most(256.0),
        ResultRow::new("cluster rebuilt from the bucket", near.rebuilt, "s"),
        speed(cold, near.took),
        speed("… with 30 ms more for every request", far.took).at_least(80.0),
        per_gib("… requests that read, per GiB of NAR", far.gets),
    ]
}

/// Measurements of reading L1 on an empty node.
struct ColdReadResult {
    /// Seconds to rebuild the cluster.
    rebuilt: f64,
    /// Seconds to serve all NARs.
    took: f64,
    gets: u64,
}

/// Rebuilds the cluster from its bucket and downloads all NARs sequentially.
fn cold_read(access: &S3Access, key: &str, closure: &CorpusClosure) -> ColdReadResult {
    let node = TestNode::with_config(&access.config());
    let rebuilt = timed(|| node.rebuild_cluster(key));
    let mut connection = node.connect();
    let started = Instant::now();
    for path in closure.all() {
        connection.download(&node.nar_target(path));
    }
    ColdReadResult {
        rebuilt,
        took: started.elapsed().as_secs_f64(),
        gets: node.status().bucket.expect("a bucket").requests.get,
    }
}

/// Measurements of a push to a new cluster until it is durable.
struct DurablePushResult {
    time: ResultRow,
    puts: u64,
    memory: u64,
    cluster_key: String,
}

fn push(access: &S3Access, closure: &CorpusClosure, what: &str) -> DurablePushResult {
    let node = TestNode::start_founder(&access.config());
    let durable = timed(|| node.push_durably("main", &closure.root));
    let requests = node.status().bucket.expect("a bucket").requests;
    let memory = node.rss_peak();
    let cluster_key = node.cluster_key();
    drop(node);
    let raw = upload(access, requests.sent_bytes);
    let time =
        ResultRow::new(what, durable, "s").against("its bytes as objects, four at a time", raw);
    DurablePushResult {
        time: time.at_most(1.3),
        puts: requests.put,
        memory,
        cluster_key,
    }
}

/// Seconds to upload `bytes` in objects of 16 MiB.
fn upload(access: &S3Access, bytes: u64) -> f64 {
    const LEN: usize = 16 << 20;
    const AT_ONCE: usize = 4;
    let body = Bytes::from(TestRng::for_test("bench s3").bytes(LEN));
    let client = std::sync::Arc::new(access.client());
    let count = bytes.div_ceil(LEN as u64);
    let runtime = Runtime::new().expect("a runtime");
    let started = Instant::now();
    runtime.block_on(async {
        let mut running = JoinSet::new();
        for number in 0..count {
            if running.len() >= AT_ONCE {
                running.join_next().await;
            }
            let client = std::sync::Arc::clone(&client);
            let body = body.clone();
            running.spawn(async move {
                let key = format!("raw/{number}");
                client.put(&key, body).await.expect("an upload");
            });
        }
        running.join_all().await;
    });
    started.elapsed().as_secs_f64()
}

/// Bytes a second.
const UPLINK: u64 = 200_000_000 / 8;
