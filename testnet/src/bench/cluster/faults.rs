//! Measures how much stalled and unreachable peers slow down a download.

use rustix::process::{Signal, kill_process};

use super::{
    QUARTER_GIGABIT, ResultRow, download, median, nar, paths, percentile_99, progress, spread_to,
};
use crate::bench::timed;
use crate::cluster::{ONE_COPY, ProcessCluster};
use crate::http::Request;
use crate::seed::TestRng;

/// Node 4 fetches what nodes 0 to 3 hold.
struct FourHolderCluster {
    cluster: ProcessCluster,
    paths: std::vec::IntoIter<String>,
}

impl FourHolderCluster {
    fn new(name: &str, count: usize, len: u64) -> FourHolderCluster {
        let cluster = ProcessCluster::joined_with_config(5, ONE_COPY);
        progress("push to one node of five");
        let paths = paths(name, count, len);
        cluster[0].push(&paths).succeeds();
        spread_to(&cluster, &[1, 2, 3], &paths);
        FourHolderCluster {
            cluster,
            paths: paths.into_iter(),
        }
    }

    /// Restarts node 4 to reset its peer speed and reliability estimates, then fetches one NAR to
    /// prime them.
    fn refresh(&mut self) {
        self.cluster[4].crash_and_restart();
        self.cluster.wait_connected(&[0, 1, 2, 3, 4]);
        self.fetch(|| ());
    }

    /// Seconds for the next NAR, and what share of its bytes was asked for twice.
    fn fetch(&mut self, midway: impl FnOnce() + Send) -> (f64, f64) {
        let path = self.paths.next().expect("enough paths");
        let nar = nar(&self.cluster, 4, &path);
        let before = self.cluster[4].cluster_metric("hedged_bytes");
        let took = download(&self.cluster, 4, &nar, midway);
        let hedged = self.cluster[4].cluster_metric("hedged_bytes") - before;
        (took, hedged / nar.len as f64)
    }
}

/// One of four sources is stopped in the middle of a NAR.
pub(super) fn stalled(repeat: u32) -> Vec<ResultRow> {
    const LEN: u64 = 48 << 20;
    let rounds = repeat as usize * 3;
    let mut holders = FourHolderCluster::new("stalled", rounds * 3, LEN);
    for host in 0..4 {
        holders.cluster.network().limit(host, Some(QUARTER_GIGABIT));
    }
    let mut healthy = vec![];
    let mut stalled = vec![];
    let mut hedged = vec![];
    for round in 0..rounds {
        holders.refresh();
        healthy.push(holders.fetch(|| ()).0);
        let pid = holders.cluster[round % 4].pid();
        let stop = || kill_process(pid, Signal::STOP).expect("stop the node");
        let (took, twice) = holders.fetch(stop);
        holders.cluster[round % 4].thaw();
        let usual = healthy[round];
        progress(&format!("{usual:.3} s, {took:.3} s with a source stopped"));
        stalled.push(took);
        hedged.push(twice);
    }
    let usual = median(healthy.clone());
    let added = (percentile_99(stalled) - usual) * 1e3;
    let spread = (percentile_99(healthy) - usual) * 1e3;
    let hedged = percentile_99(hedged) * 100.0;
    let what = "one of four sources stopped in mid-transfer, added (p99)";
    vec![
        ResultRow::new(what, added, "ms").at_most(300.0),
        ResultRow::new("… by which healthy transfers differ (p99)", spread, "ms"),
        ResultRow::new("… asked for twice, of all bytes (p99)", hedged, "%").at_most(3.0),
    ]
}

/// Half of the peers silently drop all traffic while their connections stay open.
pub(super) fn black_holed(repeat: u32) -> Vec<ResultRow> {
    const LEN: u64 = 24 << 20;
    let rounds = repeat as usize * 2;
    let mut holders = FourHolderCluster::new("black-holed", rounds * 3, LEN);
    // Limit the receiver, so losing peers costs responses but no bandwidth.
    holders.cluster.network().limit(4, Some(QUARTER_GIGABIT));
    let mut seed = TestRng::new(1);
    let mut healthy = vec![];
    let mut partitioned = vec![];
    let mut misses = vec![];
    for round in 0..rounds {
        holders.refresh();
        healthy.push(holders.fetch(|| ()).0);
        let network = holders.cluster.network();
        network.partition(&[&[round % 4], &[(round + 1) % 4]]);
        misses.extend((0..5).map(|_| miss(&holders.cluster, &mut seed)));
        let (took, _) = holders.fetch(|| ());
        let usual = healthy[round];
        progress(&format!("{usual:.3} s, {took:.3} s from half of them"));
        partitioned.push(took);
        holders.cluster.network().heal_all();
    }
    let [usual, partitioned, miss] = [healthy, partitioned, misses].map(percentile_99);
    let what = "NAR while half of the peers are black holes (p99)";
    let slowed = ResultRow::new(what, partitioned, "s");
    vec![
        slowed.against("all of them (p99)", usual).at_most(2.0),
        ResultRow::new("… narinfo that nobody has (p99)", miss, "ms").at_most(DEADLINE_MS),
    ]
}

/// Milliseconds until node 4 returns 404 for an unknown path.
fn miss(cluster: &ProcessCluster, seed: &mut TestRng) -> f64 {
    let hash = attic_store::nixbase32::encode(&seed.bytes(20));
    let request = Request::narinfo("main", &hash);
    let mut client = cluster[4].connect();
    timed(|| assert_eq!(client.send(&request).expect("an answer").status, 404)) * 1e3
}

/// The default deadline for peer lookups.
const DEADLINE_MS: f64 = 250.0;
