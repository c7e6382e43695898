//! A laptop at home has a fast line to the public cache, and a colleague behind a slower uplink
//! shares the same packages. Real Nix fetches them with and without a node.

use std::time::Duration;
use std::{env, fs};

use super::fetch::{Fetch, Nix};
use super::origin::Origin;
use crate::bench::{Row, medians, progress};
use crate::link::{Line, Link};
use crate::nix::NixClient;

/// The colleague's Mbit/s, whether the node has the public cache as an upstream, and the goal.
const CASES: [(f64, bool, f64); 3] = [(10.0, false, 1.4), (40.0, false, 1.4), (10.0, true, 1.6)];

const TO_PUBLIC_CACHE: Line = Line {
    mbit: 100.0,
    round_trip: Duration::from_millis(15),
    loss_percent: 0,
};

pub(in crate::bench) fn home(repeat: u32) -> Vec<Row> {
    let corpus = env::var("ATTIC_NODE_BENCH_CORPUS").unwrap_or("S".to_owned());
    let mut origin = None;
    let mut rows = Vec::new();
    for (mbit, is_upstream, goal) in CASES {
        let uplink = Line {
            mbit,
            round_trip: Duration::from_millis(30),
            loss_percent: 0,
        };
        let link = Link::at_home(TO_PUBLIC_CACHE, uplink);
        // The node finds a key's cache by its name, as for cache.nixos.org-1.
        let key_name = format!("{}-1", link.far_address());
        let origin = origin.get_or_insert_with(|| Origin::signed_by(&corpus, &key_name));
        let files = origin.static_cache("zstd");
        let info = "StoreDir: /nix/store\nWantMassQuery: 1\nPriority: 40\n";
        fs::write(files.join("nix-cache-info"), info).expect("write nix-cache-info");
        let nginx = link.serve_https(&files);
        let home = Home {
            link: &link,
            origin,
            public_url: nginx.url(),
        };

        let mut what = format!("{corpus} at home, with a colleague at {mbit} Mbit/s");
        if is_upstream {
            what += " and an upstream";
        }
        progress(&what);
        let rounds: Vec<_> = (0..repeat)
            .map(|_| [home.without_node(), home.with_node(is_upstream)])
            .collect();
        let [alone, seconds] = medians(&rounds);
        let row = Row::new(what, seconds, "s").against("without a node", alone);
        rows.push(row.at_most(goal));
    }
    rows
}

struct Home<'a> {
    link: &'a Link,
    origin: &'a Origin,
    public_url: String,
}

impl Home<'_> {
    fn without_node(&self) -> f64 {
        self.fetch().time(&self.public_url, &self.origin.key.public)
    }

    fn with_node(&self, is_upstream: bool) -> f64 {
        let key = &self.origin.key;
        let client = NixClient::empty().at(self.link.near());
        let mut config = client.sharing_config(key);
        if is_upstream {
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

    fn fetch(&self) -> Fetch<'_> {
        Fetch {
            nix: Nix::selected().unwrap_or(Nix::Newer),
            root: &self.origin.root,
            link: self.link,
        }
    }
}
