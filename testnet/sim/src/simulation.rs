//! One run of a scenario: builds the world, runs it, and collects the outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use attic_p2p::log::{LogStore, MemoryLog};
use attic_p2p::record::Record;
use attic_p2p::segment::{Segment, SegmentId, SegmentPosition};

use crate::content::{NarCatalog, RecordLedger};
use crate::credentials::{ClusterCredentials, EPOCH};
use crate::dialing::member_list;
use crate::event_queue::{EventQueue, TraceHasher};
use crate::host::SimulatedHost;
use crate::index::HostIndex;
use crate::link::NetworkModel;
use crate::measurements::{FigureInputs, RunMeasurements};
use crate::oracle::OracleState;
use crate::scenario::{ExpectedResults, HostBehaviour};
use crate::script::ScriptProgress;
use crate::seed::TestRng;
use crate::world::SimulatedWorld;
use crate::{PlotSamples, RunOptions, RunOutcome, Scenario};

/// Runs a scenario.
pub fn run(scenario: &Scenario, options: &RunOptions) -> RunOutcome {
    let mut world = initial_world(scenario, options);
    world.schedule_steps(scenario);
    world.run();
    collect_outcome(scenario, options, world)
}

/// The initial world: all present hosts have just started and know each other.
fn initial_world(scenario: &Scenario, options: &RunOptions) -> SimulatedWorld {
    let count = options.nodes.unwrap_or(scenario.nodes(options.scale));
    let mut random = TestRng::new(options.seed ^ SALT);
    let credentials = ClusterCredentials::new(options.seed);
    let absent = scenario.cluster.absent.select_from(count, &mut random);
    let mut behaviours = vec![HostBehaviour::Honest; count];
    for (hosts, behaviour) in &scenario.cluster.behaviours {
        for at in hosts.select_from(count, &mut random) {
            behaviours[at] = *behaviour;
        }
    }
    let log = first_logs(&credentials, count, &absent, &behaviours);
    let hosts = behaviours.iter().enumerate().map(|(at, behaviour)| {
        let log = if absent.contains(&at) {
            MemoryLog::default()
        } else {
            log.clone()
        };
        SimulatedHost::new(&credentials, &scenario.cluster, at, *behaviour, log)
    });
    let mut hosts: Vec<SimulatedHost> = hosts.collect();
    for (behind, line) in &scenario.cluster.lines {
        for at in behind.select_from(count, &mut random) {
            hosts[at].set_slow_line(*line);
        }
    }
    let by_node: BTreeMap<_, _> = hosts
        .iter()
        .enumerate()
        .map(|(at, host)| (host.node, at))
        .collect();
    let script = ScriptProgress {
        scale: options.scale,
        last_action_at: Duration::ZERO,
        settle_timeout: scenario.expect.settled.at(options.scale).0,
        linger: scenario.expect.linger.0,
    };
    let mut world = SimulatedWorld {
        members: member_list(by_node.keys().copied()),
        events: EventQueue::default(),
        random,
        links: NetworkModel::new(count, scenario.network),
        flows: BTreeMap::new(),
        hosts,
        by_node,
        content: NarCatalog::default(),
        ledger: RecordLedger::default(),
        script,
        oracle: OracleState::default(),
        measurements: RunMeasurements::new(count),
        trace: TraceHasher::default(),
        mutant: options.mutant,
        dials_pending: BTreeSet::new(),
        next_session: 0,
        reconnecting_until: Duration::ZERO,
        cluster: scenario.cluster.clone(),
        credentials,
    };
    for at in (0..count).filter(|at| !absent.contains(at)) {
        world.start(at);
    }
    world
}

/// The initial logs: a certificate in each, and the cache configuration in the first.
fn first_logs(
    credentials: &ClusterCredentials,
    count: usize,
    absent: &[HostIndex],
    behaviours: &[HostBehaviour],
) -> MemoryLog {
    let mut log = MemoryLog::default();
    let cluster = credentials.genesis.cluster_id();
    for at in (0..count).filter(|at| !absent.contains(at)) {
        let identity = credentials.identity(at);
        let certificate = credentials.certificate(&identity, behaviours[at].scopes());
        let mut records = vec![Record::Member(certificate)];
        if at == 0 {
            records.push(credentials.config());
        }
        let encode = |record: &Record| record.encode().expect("short records");
        let body: Vec<u8> = records.iter().flat_map(encode).collect();
        let position = SegmentPosition {
            cluster,
            seq: 1,
            prev: SegmentId::before_first(&cluster),
            hlc: EPOCH * 1_000,
        };
        let segment = Segment::append(&identity, position, &body).expect("a short body");
        let appended = log.append(identity.node_id(), 1, segment.bytes().clone());
        appended.expect("memory does not fail");
    }
    log
}

fn collect_outcome(
    scenario: &Scenario,
    options: &RunOptions,
    mut world: SimulatedWorld,
) -> RunOutcome {
    let traffic: Vec<_> = world.hosts.iter().map(|host| host.traffic).collect();
    let links = world.hosts.iter().map(|host| host.links.len()).sum();
    let lens = world
        .content
        .nars
        .iter()
        .map(|nar| nar.layout.total_bytes());
    let sums = FigureInputs {
        now: world.now(),
        traffic: &traffic,
        links,
        lens: lens.collect(),
        rates: world.hosts.iter().map(|host| host.down.rate).collect(),
    };
    let mut figures = world.measurements.figures(&sums);
    if let Some(most) = world.hosts.iter().map(|host| host.links.len()).max() {
        figures.insert("connections_max".to_owned(), most as f64);
    }
    let samples = PlotSamples {
        completion: world.measurements.completions(&sums),
        visible_ms: downsample(world.measurements.visible_millis()),
        sent: traffic
            .iter()
            .map(|traffic| [traffic.gossip, traffic.sync, traffic.bulk])
            .collect(),
    };
    // An unmeasured figure violates its bound.
    let ExpectedResults {
        at_most, at_least, ..
    } = &scenario.expect;
    for (bounds, sign, word) in [(at_most, 1.0, "more"), (at_least, -1.0, "less")] {
        for (name, bound) in bounds {
            let value = figures.get(name).copied().unwrap_or(sign * f64::INFINITY);
            let bound = bound.at(options.scale);
            let is_met = sign * value <= sign * bound;
            if !is_met {
                let what = format!("{name} is {value:.3}, {word} than {bound}");
                world.report_violation("figure", None, what);
            }
        }
    }
    RunOutcome {
        scenario: scenario.name.clone(),
        seed: options.seed,
        scale: options.scale,
        nodes: world.hosts.len(),
        mutant: options.mutant,
        trace: world.trace.hash(),
        events: world.trace.event_count,
        seconds: world.now().as_secs_f64(),
        figures,
        violations: std::mem::take(&mut world.oracle.violations),
        samples,
    }
}

/// Downsamples evenly to at most a thousand values.
fn downsample(samples: Vec<f64>) -> Vec<f64> {
    let step = samples.len().div_ceil(1_000).max(1);
    samples.into_iter().step_by(step).collect()
}

/// Separates the world's randomness from key derivation.
const SALT: u64 = 0x5eed_0f17_4e11_a3c5;
