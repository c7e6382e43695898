//! Measures a laptop at home that has a fast line to the public cache, while a colleague behind a slower uplink
//! shares the same packages. Real Nix fetches them with and without a node.

use std::time::Duration;
use std::{env, fs};

use super::fetch::{NixVersion, TimedNixFetch};
use super::origin::SignedCorpus;
use crate::bench::{ResultRow, medians, progress};
use crate::link::{LineConditions, TwoHostLink};
use crate::nix::{NixClient, NixKeyPair};
use crate::seed::TestRng;

#[derive(Clone, Copy, PartialEq)]
enum HomeScenario {
    FirstFetch,
    /// The node has the public cache as an upstream.
    Upstream,
    /// Both have older versions, which differ by this many percent.
    Update(usize),
    /// The colleague is 2 ms away.
    Neighbour,
}

/// Each with the colleague's Mbit/s, and the goal.
const CASES: [(HomeScenario, f64, f64); 6] = [
    (HomeScenario::FirstFetch, 10.0, 1.3),
    (HomeScenario::FirstFetch, 40.0, 1.3),
    (HomeScenario::Upstream, 10.0, 1.3),
    (HomeScenario::Neighbour, 20.0, 1.4),
    (HomeScenario::Update(70), 10.0, 1.4),
    (HomeScenario::Update(20), 10.0, 1.4),
];

const TO_PUBLIC_CACHE: LineConditions = LineConditions {
    mbit: 100.0,
    round_trip: Duration::from_millis(15),
    loss_percent: 0,
};

pub(in crate::bench) fn home(repeat: u32) -> Vec<ResultRow> {
    let corpus = env::var("ATTIC_NODE_BENCH_CORPUS").unwrap_or("S".to_owned());
    let mut rows = Vec::new();
    for (case, mbit, goal) in CASES {
        let uplink = LineConditions {
            mbit,
            round_trip: Duration::from_millis(if case == HomeScenario::Neighbour {
                2
            } else {
                30
            }),
            loss_percent: 0,
        };
        let link = TwoHostLink::at_home(TO_PUBLIC_CACHE, uplink);
        // The node finds a key's cache by its name, as for cache.nixos.org-1.
        let key_name = format!("{}-1", link.far_address());
        let origin = match case {
            HomeScenario::Update(percent) => {
                let origin = SignedCorpus::from_files(packages("1.1", percent), &key_name);
                install_old(&origin.store, &origin.key);
                origin
            }
            HomeScenario::FirstFetch | HomeScenario::Upstream | HomeScenario::Neighbour => {
                SignedCorpus::signed_by(&corpus, &key_name)
            }
        };
        let files = origin.static_cache("zstd");
        let info = "StoreDir: /nix/store\nWantMassQuery: 1\nPriority: 40\n";
        fs::write(files.join("nix-cache-info"), info).expect("write nix-cache-info");
        let nginx = link.serve_https(&files);
        let home = HomeBenchmark {
            link: &link,
            origin: &origin,
            public_url: nginx.url(),
        };

        let colleague = format!("at home, with a colleague at {mbit} Mbit/s");
        let what = match case {
            HomeScenario::FirstFetch => format!("{corpus} {colleague}"),
            HomeScenario::Upstream => format!("{corpus} {colleague} and an upstream"),
            HomeScenario::Update(percent) => format!("an update of {percent} % {colleague}"),
            HomeScenario::Neighbour => format!("{corpus} beside a neighbour at {mbit} Mbit/s"),
        };
        progress(&what);
        let rounds: Vec<_> = (0..repeat)
            .map(|_| [home.without_node(), home.with_node(case)])
            .collect();
        let [alone, seconds] = medians(&rounds);
        let row = ResultRow::new(what, seconds, "s").against("without a node", alone);
        rows.push(row.at_most(goal));
    }
    rows
}

struct HomeBenchmark<'a> {
    link: &'a TwoHostLink,
    origin: &'a SignedCorpus,
    public_url: String,
}

impl HomeBenchmark<'_> {
    fn without_node(&self) -> f64 {
        self.fetch().time(&self.public_url, &self.origin.key.public)
    }

    fn with_node(&self, case: HomeScenario) -> f64 {
        let key = &self.origin.key;
        let client = NixClient::empty().in_netns(self.link.near());
        let mut config = client.sharing_config(key);
        if let HomeScenario::Update(_) = case {
            install_old(&client, key);
        }
        if case == HomeScenario::Upstream {
            let url = &self.public_url;
            config += &format!(
                "[[upstream]]\nurl = {url:?}\npublic-keys = [{:?}]\n",
                key.public
            );
        }
        let colleague = self.link.colleague(&self.origin.store.sharing_config(key));
        let [laptop, _colleague] = self.link.receiver_of_store(colleague, &config);

        let urls = format!("{} {}", laptop.url("main"), self.public_url);
        let keys = format!("{} {}", laptop.public_key("main"), key.public);
        let settings = format!("substituters = {urls}\ntrusted-public-keys = {keys}\n");
        fs::write(self.link.nix_conf(), settings).expect("write nix.conf");
        self.fetch()
            .time_into(&client.substituter(&urls).trusting(&keys))
    }

    fn fetch(&self) -> TimedNixFetch<'_> {
        TimedNixFetch {
            nix: NixVersion::selected().unwrap_or(NixVersion::Newer),
            root: &self.origin.root,
            link: self.link,
        }
    }
}

/// 32 packages of random bytes, 1 MiB each. In every 32 KiB, `percent` differ from the first version.
fn packages(version: &str, percent: usize) -> impl Iterator<Item = (String, Vec<u8>)> {
    (0..32).map(move |number| {
        let mut bytes = TestRng::new(number).bytes(1 << 20);
        let other = TestRng::new(!number).bytes(bytes.len());
        for (block, other) in bytes.chunks_mut(32 << 10).zip(other.chunks(32 << 10)) {
            let len = block.len() * percent / 100;
            block[..len].copy_from_slice(&other[..len]);
        }
        (format!("tool{number}x-{version}"), bytes)
    })
}

fn install_old(store: &NixClient, key: &NixKeyPair) {
    for (name, bytes) in packages("1.0", 0) {
        store.sign(&store.add_file(&name, &bytes), key);
    }
}
