//! Measures an update over a slow link: real Nix has a closure, and fetches its next version.

use std::time::Duration;

use super::fetch::{Fetch, Nix};
use super::origin::{Origin, install_signed};
use crate::bench::{Row, medians, progress};
use crate::corpus::Closure;
use crate::http::Request;
use crate::link::Link;
use crate::nix::NixClient;
use crate::program::until;
use crate::sys::env_number;

/// Where the member has both versions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HeldIn {
    Cache,
    NixStore,
}

/// Each location with its name, and its goals at 20 Mbit/s for time and bytes.
const GOALS: [(HeldIn, &str, f64, f64); 2] = [
    (HeldIn::Cache, "cache", 0.30, 0.22),
    (HeldIn::NixStore, "/nix/store", 0.30, 0.24),
];

/// The two versions, and the link between the machine that updates and the one that has both.
struct Update {
    old: Closure,
    new: Origin,
    link: Link,
}

/// A row for the time and one for the bytes, for each location.
pub(in crate::bench) fn update(repeat: u32) -> Vec<Row> {
    let mbit = env_number("ATTIC_NODE_BENCH_MBIT", 20);
    let update = Update {
        old: Closure::load("U1"),
        new: Origin::of("U2"),
        link: Link::long(mbit, Duration::from_millis(30)),
    };
    let nginx = update.link.serve_https(&update.new.static_cache("zstd"));
    let mut rows = Vec::new();
    for (place, name, time_goal, bytes_goal) in GOALS {
        let what = format!("an update from a member's {name}, {mbit} Mbit/s");
        let mut rounds = Vec::new();
        for number in 1..=repeat {
            progress(&format!("{what}, {number} of {repeat}"));
            let [nginx_seconds, nginx_mb] = update.fetch_from_nginx(&nginx.url());
            let [seconds, mb] = update.fetch_from_member(place);
            rounds.push([seconds, mb, nginx_seconds, nginx_mb]);
        }
        let [seconds, mb, nginx_seconds, nginx_mb] = medians(&rounds);
        let time = Row::new(format!("{what}: time"), seconds, "s").against("nginx", nginx_seconds);
        let bytes = Row::new(format!("{what}: bytes"), mb, "MB").against("nginx", nginx_mb);
        if mbit == 20 {
            rows.extend([time.at_most(time_goal), bytes.at_most(bytes_goal)]);
        } else {
            rows.extend([time, bytes]);
        }
    }
    rows
}

impl Update {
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
    fn fetch_from_member(&self, place: HeldIn) -> [f64; 2] {
        let client = self.client();
        let far_store = NixClient::empty();
        let key = &self.new.key;
        let member = self.link.member(&far_store.sharing_config(key));
        let receiver = self
            .link
            .joined_receiver(&member, &client.sharing_config(key));
        let keys = format!("{} {}", self.new.key.public, receiver.public_key("main"));
        let client = client.substituter(&receiver.url("main")).trusting(&keys);
        let publish = |closure: &Closure| {
            match place {
                HeldIn::Cache => drop(member.push(&[&closure.root]).succeeds()),
                HeldIn::NixStore => install_signed(&far_store, &closure.root, &self.new.key),
            }
            let is_offered = |path| receiver.send(Request::narinfo("main", path)).status == 200;
            until("the receiver to offer the closure", || {
                closure.all().all(is_offered)
            });
        };
        publish(&self.old);
        self.fetch(&self.old.root, &client);
        // A command waits until the downloads are stored.
        receiver.run_ok(&["du"]);

        let bytes_before = self.link.bytes();
        publish(&Closure::load("U2"));
        let seconds = self.fetch(&self.new.root, &client);
        [seconds, self.megabytes_since(bytes_before)]
    }

    fn client(&self) -> NixClient {
        NixClient::empty()
            .at(self.link.near())
            .trusting(&self.new.key.public)
    }

    fn fetch(&self, root: &str, client: &NixClient) -> f64 {
        let fetch = Fetch {
            nix: Nix::selected().unwrap_or(Nix::System),
            root,
            link: &self.link,
        };
        fetch.time_into(client)
    }

    fn megabytes_since(&self, bytes_before: u64) -> f64 {
        (self.link.bytes() - bytes_before) as f64 / 1e6
    }
}
