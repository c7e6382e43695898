//! Measures an update over a slow link: real Nix has a closure, and fetches its next version.

use std::time::Duration;

use super::fetch::{NixVersion, TimedNixFetch};
use super::origin::{SignedCorpus, install_signed};
use crate::bench::{ResultRow, medians, progress};
use crate::corpus::CorpusClosure;
use crate::http::Request;
use crate::link::TwoHostLink;
use crate::nix::NixClient;
use crate::program::until;
use crate::sys::env_number;

/// Where the member has both versions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VersionLocation {
    Cache,
    NixStore,
    /// The cache, and the member is reachable only through nginx with TLS.
    HttpsCache,
}

/// Each location with its name, and its goals at 20 Mbit/s for time and bytes.
const GOALS: [(VersionLocation, &str, f64, f64); 3] = [
    (VersionLocation::Cache, "cache", 0.30, 0.22),
    (VersionLocation::NixStore, "/nix/store", 0.30, 0.24),
    (VersionLocation::HttpsCache, "cache over https", 0.30, 0.22),
];

/// The two versions, and the link between the machine that updates and the one that has both.
struct UpdateBenchmark<'a> {
    old: &'a CorpusClosure,
    new: &'a SignedCorpus,
    link: TwoHostLink,
}

/// A row for the time and one for the bytes, for each location.
pub(in crate::bench) fn update(repeat: u32) -> Vec<ResultRow> {
    let mbit = env_number("ATTIC_NODE_BENCH_MBIT", 20);
    let old = &CorpusClosure::load("U1");
    let new = &SignedCorpus::from_corpus("U2");
    let static_cache = new.static_cache("zstd");
    let mut rows = Vec::new();
    for (location, name, time_goal, bytes_goal) in GOALS {
        let mut link = TwoHostLink::long(mbit, Duration::from_millis(30));
        if location == VersionLocation::HttpsCache {
            link = link.only_https();
        }
        let update = UpdateBenchmark { old, new, link };
        let nginx = update.link.serve_https(&static_cache);
        let what = format!("an update from a member's {name}, {mbit} Mbit/s");
        let mut rounds = Vec::new();
        for number in 1..=repeat {
            progress(&format!("{what}, {number} of {repeat}"));
            let [nginx_seconds, nginx_mb] = update.fetch_from_nginx(&nginx.url());
            let [seconds, mb] = update.fetch_from_member(location);
            rounds.push([seconds, mb, nginx_seconds, nginx_mb]);
        }
        let [seconds, mb, nginx_seconds, nginx_mb] = medians(&rounds);
        let time =
            ResultRow::new(format!("{what}: time"), seconds, "s").against("nginx", nginx_seconds);
        let bytes = ResultRow::new(format!("{what}: bytes"), mb, "MB").against("nginx", nginx_mb);
        if mbit == 20 {
            rows.extend([time.at_most(time_goal), bytes.at_most(bytes_goal)]);
        } else {
            rows.extend([time, bytes]);
        }
    }
    rows
}

impl UpdateBenchmark<'_> {
    /// Seconds and megabytes.
    fn fetch_from_nginx(&self, url: &str) -> [f64; 2] {
        let client = self.client().substituter(url);
        install_signed(&client, &self.old.root, &self.new.key);
        let bytes_before = self.link.bytes();
        let seconds = self.fetch(&self.new.root, &client);
        [seconds, self.megabytes_since(bytes_before)]
    }

    /// Seconds and megabytes. The near machine has fetched the old version by the same route, and
    /// the bytes include the announcement of the new one.
    fn fetch_from_member(&self, location: VersionLocation) -> [f64; 2] {
        let client = self.client();
        let far_store = NixClient::empty();
        let key = &self.new.key;
        let member = self.link.member(&far_store.sharing_config(key));
        let receiver = self
            .link
            .joined_receiver(&member, &client.sharing_config(key));
        let keys = format!("{} {}", self.new.key.public, receiver.public_key("main"));
        let client = client.substituter(&receiver.url("main")).trusting(&keys);
        let publish = |closure: &CorpusClosure| {
            match location {
                VersionLocation::Cache | VersionLocation::HttpsCache => {
                    drop(member.push(&[&closure.root]).succeeds())
                }
                VersionLocation::NixStore => {
                    install_signed(&far_store, &closure.root, &self.new.key)
                }
            }
            let is_offered = |path| receiver.send(Request::narinfo("main", path)).status == 200;
            until("the receiver to offer the closure", || {
                closure.all().all(is_offered)
            });
        };
        publish(self.old);
        self.fetch(&self.old.root, &client);
        // A command waits until the downloads are stored.
        receiver.run_ok(&["du"]);

        let bytes_before = self.link.bytes();
        publish(&CorpusClosure::load("U2"));
        let seconds = self.fetch(&self.new.root, &client);
        [seconds, self.megabytes_since(bytes_before)]
    }

    fn client(&self) -> NixClient {
        NixClient::empty()
            .in_netns(self.link.near())
            .trusting(&self.new.key.public)
    }

    fn fetch(&self, root: &str, client: &NixClient) -> f64 {
        let fetch = TimedNixFetch {
            nix: NixVersion::selected().unwrap_or(NixVersion::System),
            root,
            link: &self.link,
        };
        fetch.time_into(client)
    }

    fn megabytes_since(&self, bytes_before: u64) -> f64 {
        (self.link.bytes() - bytes_before) as f64 / 1e6
    }
}
