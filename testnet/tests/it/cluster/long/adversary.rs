//! Misbehaving members, as real processes with real certificates. Clients get correct bytes or
//! none, their node stays responsive, and the offender is reported.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use attic_node_core::api::{PeerState, PeerView};
use serde_json::Value;
use testnet::adversary::{self, AdversaryMode};
use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::nix::random_path;
use testnet::program::{self, RunningProgram, eventually, soon, until};
use testnet::proxy::FaultProxy;
use testnet::seed::TestRng;
use testnet::sharing::SharingCluster;
use testnet::static_cache::StaticCache;
use testnet::sys::hash_part;

use crate::cluster::{SPREAD_MAX, push_and_spread, realise};
use crate::sharing::LONG_DEADLINE;
use crate::support::narinfo_status;
use crate::upstream;
use crate::upstream::long::ranked;

/// A member that misbehaves, on a host of its own. Killed when dropped.
struct AdversaryProcess {
    mode: AdversaryMode,
    id: String,
    process: Option<RunningProgram>,
}

impl AdversaryProcess {
    fn seed(mode: AdversaryMode) -> u8 {
        100 + mode as u8
    }

    /// Starts an adversary on a new host, invited by node 0.
    fn join(cluster: &mut ProcessCluster, mode: AdversaryMode) -> AdversaryProcess {
        AdversaryProcess::with_seed(cluster, mode, AdversaryProcess::seed(mode))
    }

    fn with_seed(cluster: &mut ProcessCluster, mode: AdversaryMode, seed: u8) -> AdversaryProcess {
        let ticket = cluster.invite(0, &["--write", "*"]);
        let network = cluster.network();
        let host = network.add_host();
        let mut command = network.netns(host).command(env!("CARGO_BIN_EXE_testnet"));
        command.arg("adversary");
        AdversaryProcess::start(command, mode, seed, &ticket)
    }

    /// Starts an adversary on loopback.
    fn on_loopback(cluster: &ProcessCluster, mode: AdversaryMode) -> AdversaryProcess {
        let ticket = cluster.invite(0, &["--write", "*"]);
        let mut command = Command::new(env!("CARGO_BIN_EXE_testnet"));
        command.args(["adversary", "--listen", "/ip4/127.0.0.1/tcp/0"]);
        AdversaryProcess::start(command, mode, AdversaryProcess::seed(mode), &ticket)
    }

    fn start(
        mut command: Command,
        mode: AdversaryMode,
        seed: u8,
        ticket: &str,
    ) -> AdversaryProcess {
        command.args([&*mode.name(), "--ticket", ticket]);
        command.args(["--seed", &seed.to_string()]);
        AdversaryProcess {
            mode,
            id: adversary::identity(seed).node_id().to_string(),
            process: Some(program::start(&mut command)),
        }
    }

    fn join_all(cluster: &mut ProcessCluster, modes: &[AdversaryMode]) -> Vec<AdversaryProcess> {
        let adversaries: Vec<AdversaryProcess> = modes
            .iter()
            .map(|mode| AdversaryProcess::join(cluster, *mode))
            .collect();
        for adversary in &adversaries {
            let met = format!("{:?} to be let in", adversary.mode);
            soon(&met, || adversary.seen_by(cluster, 0));
        }
        adversaries
    }

    /// A node's view of this adversary.
    fn seen_by(&self, cluster: &ProcessCluster, node: usize) -> Option<PeerView> {
        cluster.peer(node, &self.id)
    }

    /// The reason for which a node banned this adversary, if it did.
    fn banned_by(&self, cluster: &ProcessCluster, node: usize) -> Option<String> {
        match self.seen_by(cluster, node)?.state {
            PeerState::Banned { reason, .. } => Some(reason),
            PeerState::Connected | PeerState::Away { .. } | PeerState::Left { .. } => None,
        }
    }

    /// Asserts that the ban shows in the API and in both output formats of `peers`.
    fn assert_shown_as_banned(&self, cluster: &ProcessCluster, node: usize) {
        let reason = self.banned_by(cluster, node).expect("banned");
        let seen = self.seen_by(cluster, node).expect("seen");
        assert!(seen.strikes >= 1, "{:?}", self.mode);
        let cli = cluster[node].cli();
        cli.run_ok(&["peers"]).prints(&reason);
        let shown = cli.json(&["peers"]);
        let shown = shown.as_array().expect("a list").iter();
        let shown = { shown }.find(|peer| peer["node"] == *self.id);
        let shown = shown.expect("it is listed");
        assert_eq!(shown["state"], "banned");
        assert_eq!(shown["reason"], *reason);
        assert!(shown["banned_until"].as_u64() > Some(0), "{shown}");
    }
}

impl Drop for AdversaryProcess {
    fn drop(&mut self) {
        if let Some(process) = self.process.take() {
            let outcome = process.kill();
            if std::thread::panicking() {
                eprintln!("--- {:?}, {}\n{outcome}", self.mode, self.id);
            }
        }
    }
}

#[test]
fn a_lying_nix_store_harms_no_download() {
    for mode in [AdversaryMode::WrongStore, AdversaryMode::EmptyStore] {
        let mut sharing = SharingCluster::new(&[LONG_DEADLINE; 2]);
        let install = |number| sharing.install(&[0], "tool", &TestRng::new(number).bytes(2 << 20));
        let mut paths: Vec<String> = (0..20).map(install).collect();
        // The liar would offer a path before the honest member's filter has arrived, and so be its only source.
        sharing.await_offer(1, 1, &paths.pop().unwrap());
        let _adversary = AdversaryProcess::join(&mut sharing.nodes, mode);
        // The order of sources differs from path to path.
        until("the liar to be used", || {
            let path = paths.pop().expect("the liar is used for one of the paths");
            sharing.await_offer(1, 2, &path);
            sharing.nodes[1].read_complete(&path);
            mode == AdversaryMode::EmptyStore || sharing.status(1).sources == 1
        });
        assert_eq!(
            sharing.nodes[1].log().contains("sent a wrong NAR"),
            mode == AdversaryMode::WrongStore
        );
        let bans = sharing.nodes[1]
            .log()
            .matches("exchange: peer banned")
            .count();
        assert_eq!(bans, usize::from(mode == AdversaryMode::WrongStore));
    }
}

/// A member fetching upstream NARs for peers sends wrong data. The peer detects that before any
/// client does, and fetches from the upstream itself.
#[test]
fn bytes_of_a_member_that_lies_about_upstreams_reach_no_client() {
    let upstream = StaticCache::serve("upstream-1");
    let proxy = FaultProxy::clean(upstream.address());
    let config = upstream::config(&[(&proxy, &*upstream.key.public)]);
    let cluster = ProcessCluster::on_loopback(2, &config).join_all();
    let adversary = AdversaryProcess::on_loopback(&cluster, AdversaryMode::WrongPulls);
    soon("the liar to be met", || adversary.seen_by(&cluster, 1));
    // Find a path for which the adversary ranks first.
    let nodes = [cluster[0].id(), cluster[1].id(), adversary.id.clone()];
    let mut paths =
        (0..).map(|number| random_path(&format!("adversary-upstream-{number}"), 3 << 20));
    let is_queried = |path: &String| ranked(&nodes, path)[0] == 2;
    let path = paths.find(is_queried).expect("there are many");
    upstream.add(&[&path], "xz");
    let nix = upstream::nix(&cluster[1], &[&upstream]);
    let url = cluster[1].url("main");
    let log = nix.copy_from(&url, &[&path]).succeeds();
    // No client had to ask again.
    assert!(!log.stderr.contains("retrying"), "{log}");
    nix.verify_store();
    assert_eq!(proxy.requests("/nar/").len(), 1);
    // No ban: the member may have received wrong bytes itself.
    assert_eq!(adversary.banned_by(&cluster, 1), None);
}

/// One honest holder, and seven members that claim to hold everything. They send wrong bytes, wrong
/// lengths, an endless chunk, garbage frames, a fake manifest, "not found", or nothing.
#[test]
fn bytes_of_lying_members_reach_no_client() {
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let liars = [
        AdversaryMode::WrongBytes,
        AdversaryMode::WrongLengths,
        AdversaryMode::Endless,
        AdversaryMode::GarbageFrames,
        AdversaryMode::WrongManifest,
    ];
    let useless = [AdversaryMode::NotFound, AdversaryMode::Silent];
    let adversaries = AdversaryProcess::join_all(&mut cluster, &[&liars[..], &useless].concat());
    for adversary in &adversaries {
        let met = format!("{:?} to be met", adversary.mode);
        soon(&met, || adversary.seen_by(&cluster, 1));
    }
    let mut rounds = 0;
    let mut caught = BTreeMap::new();
    while caught.len() < liars.len() {
        rounds += 1;
        assert!(rounds <= ROUNDS_MAX, "caught only {caught:#?}");
        let path = push_and_spread(
            &cluster,
            0,
            &[1],
            &format!("adversary-liars-{rounds}"),
            12 << 20,
        );
        realise(&cluster, 1, &[&path]);
        for adversary in adversaries.iter().filter(|v| liars.contains(&v.mode)) {
            if let Some(reason) = adversary.banned_by(&cluster, 1) {
                caught.insert(adversary.mode.name(), reason);
            }
        }
    }
    println!("=> all liars caught after {rounds} paths: {caught:#?}");
    for adversary in &adversaries {
        if liars.contains(&adversary.mode) {
            adversary.assert_shown_as_banned(&cluster, 1);
        } else {
            // Stale announcements and slowness are not grounds for a ban.
            assert_eq!(
                adversary.banned_by(&cluster, 1),
                None,
                "{:?}",
                adversary.mode
            );
        }
    }
    assert!(cluster[1].cluster_metric("bans_wrong_bytes") >= 3.0);
    assert!(cluster[1].cluster_metric("bans_protocol") >= 1.0);
    assert!(cluster[1].cluster_metric("banned") >= 5.0);
    assert_eq!(cluster[1].cluster_metric("flights_failed"), 0.0);
    cluster[1].run_ok(&["status"]).prints("banned");
    cluster.wait_connected_among(&[0, 1]);
}

/// Two members claim a NAR, are asked for its manifest before the real holder, and never answer.
#[test]
fn members_that_withhold_a_manifest_hide_no_holder() {
    let mut cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    // The lowest ids are asked first.
    let mut seeds: Vec<u8> = (0..=u8::MAX).collect();
    seeds.sort_by_cached_key(|seed| adversary::identity(*seed).node_id());
    let adversaries = [0, 1]
        .map(|at| AdversaryProcess::with_seed(&mut cluster, AdversaryMode::NoManifest, seeds[at]));
    for adversary in &adversaries {
        soon("an adversary to be met", || adversary.seen_by(&cluster, 1));
    }
    let path = push_and_spread(&cluster, 0, &[1], "adversary-no-manifest", 1 << 20);
    let report = format!("caches/main/paths/{}", hash_part(&path));
    until("all three to claim the NAR", || {
        // A 404 until the path's record arrives.
        let report = serde_json::from_str::<Value>(&cluster[1].api(&report, None).text());
        report.expect("JSON")["holders"][2].is_string()
    });
    cluster[1].read_complete(&path);
    assert_eq!(cluster[1].cluster_metric("flights_failed"), 0.0);
}

/// Forged, foreign, replayed, rolled-back and oversized segments, in gossip and in responses, have
/// no visible effect. Forgers are banned.
#[test]
fn forged_records_change_nothing_and_are_seen() {
    let mut cluster = ProcessCluster::joined(2);
    let before = push_and_spread(&cluster, 0, &[0, 1], "adversary-forgers-before", 2 << 20);
    let forgers = [
        AdversaryMode::GarbageGossip,
        AdversaryMode::ForgedGossip,
        AdversaryMode::StrangerGossip,
        AdversaryMode::GarbageSync,
        AdversaryMode::OversizedSync,
    ];
    // These records could be sent in good faith, or harm only their sender.
    let others = [
        AdversaryMode::Rollback,
        AdversaryMode::ForgedPath,
        AdversaryMode::ReplaySync,
    ];
    let adversaries = AdversaryProcess::join_all(&mut cluster, &[&forgers[..], &others].concat());
    for adversary in &adversaries {
        let mode = adversary.mode;
        if forgers.contains(&mode) {
            // The first receiver bans the adversary; the other node may receive nothing more from it.
            soon(&format!("{mode:?} to be kept out"), || {
                let by = |node| adversary.banned_by(&cluster, node);
                by(0).or_else(|| by(1))
            });
            let by = (0..2).find(|node| adversary.banned_by(&cluster, *node).is_some());
            adversary.assert_shown_as_banned(&cluster, by.expect("just seen"));
        }
        if mode == AdversaryMode::Rollback {
            for node in 0..2 {
                // The adversaries together keep both nodes busy.
                eventually("a second log to be noticed", SPREAD_MAX * 2, || {
                    adversary
                        .seen_by(&cluster, node)
                        .filter(|peer| peer.quarantined)
                });
                cluster[node]
                    .run_ok(&["peers"])
                    .prints("ignored: wrote two logs");
            }
        }
    }
    let bans: f64 = (0..2)
        .map(|node| cluster[node].cluster_metric("bans_records"))
        .sum();
    assert!(bans >= forgers.len() as f64, "{bans}");
    let rejected: f64 = (0..2)
        .map(|node| cluster[node].cluster_metric("gossip_rejected"))
        .sum();
    assert!(rejected >= 3.0, "{rejected}");

    // The cluster still works normally.
    let after = push_and_spread(&cluster, 1, &[0, 1], "adversary-forgers-after", 2 << 20);
    for node in 0..2 {
        realise(&cluster, node, &[&before, &after]);
    }
    cluster.wait_connected_among(&[0, 1]);
}

/// Floods of gossip, requests, streams and partial frames only slow clients down a little.
#[test]
fn floods_are_cut_off_and_localhost_is_served() {
    let mut cluster = ProcessCluster::joined(2);
    let known = push_and_spread(&cluster, 0, &[0, 1], "adversary-floods-known", 2 << 20);
    let quiet = latencies(&cluster, &known);
    // Start this flood first: on a small machine the others would starve it of CPU.
    let _gossiper = AdversaryProcess::join_all(&mut cluster, &[AdversaryMode::FloodGossip]);
    until("a flood of gossip", || {
        // A node that cannot keep up drops most messages.
        let counts = ["gossip_received", "gossip_limited", "gossip_dropped"];
        let arrived: f64 = counts
            .iter()
            .map(|name| cluster[0].cluster_metric(name))
            .sum();
        arrived > FLOOD_MIN
    });
    let modes = [
        AdversaryMode::FloodRequests,
        AdversaryMode::Streams,
        AdversaryMode::SlowLoris,
    ];
    let adversaries = AdversaryProcess::join_all(&mut cluster, &modes);
    let streams = { &adversaries }
        .iter()
        .find(|v| v.mode == AdversaryMode::Streams);
    let streams = streams.expect("started");
    soon("the one with the streams to be kept out", || {
        streams.banned_by(&cluster, 0)
    });
    streams.assert_shown_as_banned(&cluster, 0);
    assert!(cluster[0].cluster_metric("bans_flood") >= 1.0);
    assert!(cluster[0].cluster_metric("streams_dropped") >= 1.0);

    let flooded = latencies(&cluster, &known);
    let counts = ["gossip_limited", "requests_limited", "streams_dropped"];
    let counts = counts.map(|name| (name, cluster[0].cluster_metric(name)));
    println!("=> narinfo p50, p99 in ms: quiet {quiet:?}, flooded {flooded:?}; {counts:?}");
    // Honest peers still receive records and data.
    let fresh = push_and_spread(&cluster, 0, &[1], "adversary-floods-fresh", 6 << 20);
    realise(&cluster, 1, &[&known, &fresh]);
    assert_eq!(cluster[0].cluster_metric("network_restarts"), 0.0);
    for adversary in adversaries
        .iter()
        .filter(|v| v.mode == AdversaryMode::SlowLoris)
    {
        assert_eq!(adversary.banned_by(&cluster, 0), None, "slow is no crime");
    }
    cluster.wait_connected_among(&[0, 1]);
}

/// A member that publishes valid records endlessly is cut off at its log limit, without affecting
/// others.
#[test]
fn a_member_that_publishes_endlessly_fills_no_disk() {
    let mut cluster = ProcessCluster::joined_with_config(2, "[mesh]\nlog-max = \"2 MiB\"\n");
    let adversaries = AdversaryProcess::join_all(&mut cluster, &[AdversaryMode::Chatter]);
    for node in [0, 1] {
        eventually("the log to be too long", CHATTER_MAX, || {
            let seen = adversaries[0].seen_by(&cluster, node)?;
            seen.log_too_long.then_some(())
        });
        assert_eq!(cluster[node].cluster_metric("logs_too_long"), 1.0);
        let kept = cluster[node].cluster_metric("log_size_bytes");
        assert!(kept < f64::from(9 << 18), "{kept} bytes");
        let peers = cluster[node].run(&["peers"]);
        peers.succeeds().prints("more than is kept");
    }
    let fresh = push_and_spread(&cluster, 0, &[1], "adversary-chatter", 2 << 20);
    realise(&cluster, 1, &[&fresh]);
    let kept = cluster[0].cluster_metric("log_size_bytes");
    assert!(kept < f64::from(9 << 18), "{kept} bytes");
}

/// Median and 99th percentile of how long node 0 takes to answer for a path it has.
fn latencies(cluster: &ProcessCluster, path: &str) -> (f64, f64) {
    let mut taken: Vec<f64> = (0..400)
        .map(|_| {
            let started = Instant::now();
            assert_eq!(narinfo_status(&cluster[0], path), 200);
            started.elapsed().as_secs_f64() * 1000.0
        })
        .collect();
    taken.sort_by(f64::total_cmp);
    (taken[taken.len() / 2], taken[taken.len() * 99 / 100])
}

/// Timeout for 2 MiB of records to spread on a busy machine.
const CHATTER_MAX: Duration = Duration::from_mins(2);
/// Maximum number of paths to read before every liar is caught.
const ROUNDS_MAX: usize = 12;
/// Message count that indicates a flood: more than an honest node of three sends, yet reachable on
/// a busy machine.
const FLOOD_MIN: f64 = 2000.0;
