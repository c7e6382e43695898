//! Measures how long real Nix takes to fetch a closure into an empty store, through a node and from nginx on the same
//! link, in turns. A fetch through a relay or a reverse proxy is compared with one by direct TCP instead.

use std::collections::BTreeMap;

use self::case::{BenchmarkCase, FetchRoute, HOME_MBIT, SLOW_MBIT};
use self::fetch::{NodeResourceUsage, TimedNixFetch};
use self::origin::SignedCorpus;
use super::{ResultRow, progress};
use crate::link::TwoHostLink;
use crate::nginx::NginxServer;
use crate::nix::NixClient;
use crate::node::TestNode;

mod case;
pub(super) mod crowd;
mod fetch;
pub(super) mod home;
pub(super) mod lines;
pub(super) mod memory;
mod origin;
pub(super) mod rivals;
pub(super) mod update;

/// One row for each case that the environment selects.
pub(super) fn closure(repeat: u32) -> Vec<ResultRow> {
    let mut origins = BTreeMap::new();
    let mut rows = Vec::new();
    for case in BenchmarkCase::selected() {
        let origin = origins
            .entry(case.corpus.clone())
            .or_insert_with_key(|corpus| SignedCorpus::from_corpus(corpus));
        rows.push(measure(&case, origin, repeat));
    }
    rows
}

enum BaselineSource {
    Nginx(NginxServer),
    /// The same nodes on a link that needs no relay or reverse proxy.
    Direct(TwoHostLink),
}

/// A fetch for the baseline, and the one by the route that followed it.
struct RoundTimings {
    baseline_seconds: f64,
    /// The processor time that Nix takes to fetch from nginx.
    nix_cpu_seconds: Option<f64>,
    seconds: f64,
    /// The receiver's, then the member's and the relay's if there are any.
    nodes: Vec<NodeResourceUsage>,
}

impl RoundTimings {
    fn ratio(&self) -> f64 {
        self.seconds / self.baseline_seconds
    }
}

/// All figures are those of the round with the median ratio.
fn measure(case: &BenchmarkCase, origin: &SignedCorpus, repeat: u32) -> ResultRow {
    let link = match case.route {
        FetchRoute::Warm | FetchRoute::Cache | FetchRoute::Store => TwoHostLink::lan(),
        FetchRoute::SlowCache | FetchRoute::SlowStore => TwoHostLink::limited(SLOW_MBIT),
        FetchRoute::Far | FetchRoute::Upstream => TwoHostLink::long(200, case.round_trip),
        FetchRoute::Relayed => TwoHostLink::through_hub(HOME_MBIT, case.round_trip),
        FetchRoute::Https => TwoHostLink::long(HOME_MBIT, case.round_trip).only_https(),
    };
    let baseline = match case.route {
        FetchRoute::Warm => BaselineSource::Nginx(link.serve_locally(&origin.static_cache("none"))),
        FetchRoute::Cache | FetchRoute::Store | FetchRoute::SlowCache | FetchRoute::SlowStore => {
            BaselineSource::Nginx(link.serve_http(&origin.static_cache("zstd")))
        }
        FetchRoute::Far | FetchRoute::Upstream => {
            BaselineSource::Nginx(link.serve_https(&origin.static_cache("zstd")))
        }
        FetchRoute::Relayed => {
            BaselineSource::Direct(TwoHostLink::past_hub(HOME_MBIT, case.round_trip))
        }
        FetchRoute::Https => BaselineSource::Direct(TwoHostLink::long(HOME_MBIT, case.round_trip)),
    };
    let fetch = TimedNixFetch {
        nix: case.nix,
        root: &origin.root,
        link: &link,
    };
    let through_nodes = |link: &TwoHostLink| {
        let client = NixClient::empty();
        let nodes = start_nodes(case.route, origin, link, &baseline, &client);
        TimedNixFetch { link, ..fetch }.time_through_nodes(client, &nodes, &origin.key.public)
    };
    let round = |number| {
        let (baseline_seconds, nix_cpu_seconds) = match &baseline {
            BaselineSource::Nginx(nginx) => {
                let client = NixClient::empty()
                    .in_netns(link.near())
                    .substituter(&nginx.url())
                    .trusting(&origin.key.public);
                let (seconds, cpu_seconds) = fetch.time_and_cpu(&client);
                (seconds, Some(cpu_seconds))
            }
            BaselineSource::Direct(direct) => (through_nodes(direct).0, None),
        };
        let (seconds, nodes) = through_nodes(&link);
        let name = case.route.baseline();
        let times = format!("{seconds:.2} s, {name} {baseline_seconds:.2} s");
        progress(&format!("{case}, {number} of {repeat}: {times}"));
        RoundTimings {
            baseline_seconds,
            nix_cpu_seconds,
            seconds,
            nodes,
        }
    };
    let mut rounds: Vec<_> = (1..=repeat).map(round).collect();
    rounds.sort_by(|a, b| a.ratio().total_cmp(&b.ratio()));
    row(case, &rounds[rounds.len() / 2])
}

/// New nodes, the receiver first, ready for Nix to fetch by this route. The receiver shares the
/// store of `client`.
fn start_nodes(
    route: FetchRoute,
    origin: &SignedCorpus,
    link: &TwoHostLink,
    baseline: &BaselineSource,
    client: &NixClient,
) -> Vec<TestNode> {
    let config = client.sharing_config(&origin.key);
    match route {
        FetchRoute::Warm => {
            let receiver = link.receiver(&config);
            receiver.push(&[&origin.root]).succeeds();
            vec![receiver]
        }
        FetchRoute::Cache | FetchRoute::SlowCache | FetchRoute::Far | FetchRoute::Https => {
            let member = link.member("");
            member.push(&[&origin.root]).succeeds();
            vec![
                link.receiver_of_cache(&member, origin.path_count, &config),
                member,
            ]
        }
        FetchRoute::Store | FetchRoute::SlowStore => {
            link.share_store(&origin.store, &origin.key, &config).into()
        }
        FetchRoute::Relayed => link
            .cache_beyond_hub(&origin.root, origin.path_count, &config)
            .into(),
        FetchRoute::Upstream => {
            let BaselineSource::Nginx(nginx) = baseline else {
                unreachable!("an upstream is its own baseline");
            };
            let url = nginx.url();
            let keys = format!("public-keys = [{:?}]\n", origin.key.public);
            vec![link.receiver(&format!("{config}[[upstream]]\nurl = {url:?}\n{keys}"))]
        }
    }
}

fn row(case: &BenchmarkCase, round: &RoundTimings) -> ResultRow {
    let mut row = ResultRow::new(case.to_string(), round.seconds, "s");
    for (name, usage) in ["receiver", "member", "relay"]
        .into_iter()
        .zip(&round.nodes)
    {
        row = row
            .detail(&format!("CPU of the {name}"), usage.cpu_seconds, "s")
            .detail(&format!("peak of the {name}"), usage.peak_mib, "MiB");
    }
    if let Some(nix) = round.nix_cpu_seconds {
        let nodes: f64 = round.nodes.iter().map(|usage| usage.cpu_seconds).sum();
        row = row.detail("cost", nodes / nix, "times Nix's CPU");
    }
    let row = row.against(case.route.baseline(), round.baseline_seconds);
    match case.goal() {
        Some(ratio) => row.at_most(ratio),
        None => row,
    }
}
