//! The soak test's checks: waits for the cluster to settle, and compares it with the expected paths.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use attic_node_core::api::bucket::{AwaitUploadReply, AwaitUploadRequest};
use testnet::http::Request;
use testnet::program::{eventually, until};
use testnet::sys::hash_part;

use super::model::{CACHES, SoakPath, pick, sample};
use super::{STEADY, SoakTest};

/// The present members that store each live path.
type HoldersByPath = BTreeMap<SoakPath, Vec<usize>>;

impl SoakTest {
    /// A quiet period: waits until all members know every change, and every path has its copies.
    pub(super) fn settle(&mut self) {
        self.cluster.wait_connected(&self.present);
        for member in &self.present {
            self.wait_announced(*member);
        }
        let removals = self.model.recent_removals();
        wait_for_no_faults("removals to reach all members", || self.served(&removals));
        wait_for_no_faults("all members to settle on one build", || self.disputed());
        self.wait_for_copies();
        wait_for_no_faults("all members to list the live paths", || self.lagging());
        self.model.settle();
    }

    pub(super) fn wait_announced(&self, member: usize) {
        until(&format!("member {member} to announce its pushes"), || {
            self.cluster[member].cluster_metric("gossip_queue_paths") == 0.0
        });
    }

    fn lagging(&self) -> Vec<String> {
        let live = self.model.live().len() as u64;
        let mut faults = Vec::new();
        for member in &self.present {
            let node = &self.cluster[*member];
            let listed = node.view().paths;
            let lag = node.cluster_metric("gossip_lag_segments");
            if listed != live || lag > 0.0 {
                faults.push(format!(
                    "member {member} lists {listed} of {live} paths, and lacks {lag} segments"
                ));
            }
        }
        faults
    }

    fn disputed(&self) -> Vec<String> {
        let mut entries = self.model.live();
        entries.retain(|entry| self.model.has_two_builds(*entry));
        let mut faults = Vec::new();
        for entry in entries {
            let mut builds = BTreeMap::<_, Vec<usize>>::new();
            for member in &self.present {
                let narinfo = self.cluster[*member].narinfo(entry.cache, self.model.path(entry));
                let build = (narinfo.status == 200).then(|| narinfo.fields()["NarHash"].clone());
                builds.entry(build).or_default().push(*member);
            }
            if builds.len() > 1 {
                faults.push(format!("{builds:?} for {}", self.model.describe(entry)));
            }
        }
        faults
    }

    pub(super) fn wait_until_all_are_on(&self, member: usize) {
        wait_for_no_faults(&format!("member {member} to store every path"), || {
            let mut missing = self.holders();
            missing.retain(|_, holders| !holders.contains(&member));
            missing
                .into_keys()
                .map(|entry| self.model.describe(entry))
                .collect()
        });
    }

    pub(super) fn wait_for_copies(&self) {
        wait_for_no_faults("every path to have two copies or be durable", || {
            let mut short = self.holders();
            short.retain(|_, holders| holders.len() < 2);
            let mut faults = Vec::new();
            for (entry, holders) in short {
                if !self.is_durable(entry) {
                    let path = self.model.describe(entry);
                    faults.push(format!("only {holders:?} store {path}"));
                }
            }
            faults
        });
    }

    fn holders(&self) -> HoldersByPath {
        let live = self.model.live();
        let mut holders: HoldersByPath =
            live.into_iter().map(|entry| (entry, Vec::new())).collect();
        for member in &self.present {
            for cache in CACHES {
                let listed = self.cluster[*member].run_ok(&["ls", cache]);
                let stored: BTreeSet<&str> = listed.lines().collect();
                for (entry, members) in &mut holders {
                    if entry.cache == cache && stored.contains(self.model.path(*entry)) {
                        members.push(*member);
                    }
                }
            }
        }
        holders
    }

    fn is_durable(&self, entry: SoakPath) -> bool {
        if !self.has_bucket {
            return false;
        }
        let question = AwaitUploadRequest {
            cache: entry.cache.parse().expect("a cache name"),
            paths: vec![hash_part(self.model.path(entry)).parse().expect("a hash")],
            timeout_seconds: 0,
        };
        let request = Request::json("POST", "/_node/v1/bucket/durable", &question);
        let response = self.cluster[STEADY].send_as_admin(request);
        assert_eq!(response.status, 200, "{}", response.text());
        let reply: AwaitUploadReply = serde_json::from_slice(&response.body).expect("a reply");
        reply.left.is_empty()
    }

    /// The present members serve every live path, and none of a sample of the removed ones.
    pub(super) fn check(&mut self) {
        self.assert_live_paths_are_served();
        let removals = sample(&mut self.seed, self.model.settled_removals(), 40);
        self.assert_absent(&removals);
    }

    pub(super) fn check_without(&mut self, member: usize) {
        self.wait_for_copies();
        self.say(&format!("check with member {member} off"));
        if member == STEADY {
            // A restart would reset the memory that is measured. Removed paths are not looked up,
            // since each lookup would wait for the frozen member.
            self.cluster[member].freeze();
            self.present.retain(|other| *other != member);
            self.assert_live_paths_are_served();
            self.cluster[member].thaw();
        } else {
            self.cluster[member].kill();
            self.mark_absent(member);
            self.check();
            self.cluster[member].start_again();
        }
        self.mark_present(member);
    }

    /// Downloads from a holder if there is one: a download elsewhere would make a copy, and so do
    /// the work of the repair. Another member is asked for the narinfo only.
    fn assert_live_paths_are_served(&mut self) {
        let keys = BTreeMap::from(CACHES.map(|cache| (cache, self.key_names(cache))));
        let mut left = self.model.live();
        wait_for_no_faults("every path to be served whole", || {
            let holders = self.holders();
            let mut faults = Vec::new();
            left.retain(|entry| {
                let reader = match holders[entry].as_slice() {
                    [] => pick(&mut self.seed, &self.present),
                    holders => pick(&mut self.seed, holders),
                };
                let queried = pick(&mut self.seed, &self.present);
                let outcome = self
                    .download(reader, *entry)
                    .and_then(|()| self.look_up(queried, *entry, &keys[entry.cache]));
                if let Err(fault) = &outcome {
                    faults.push(format!("{fault}: {}", self.model.describe(*entry)));
                }
                outcome.is_err()
            });
            faults
        });
    }

    fn look_up(&self, member: usize, entry: SoakPath, keys: &[String]) -> Result<(), String> {
        let narinfo = self.cluster[member].narinfo(entry.cache, self.model.path(entry));
        if narinfo.status != 200 {
            return Err(format!("narinfo {} on member {member}", narinfo.status));
        }
        let text = narinfo.text();
        if !keys
            .iter()
            .any(|key| text.contains(&format!("Sig: {key}:")))
        {
            return Err(format!("no signature of {keys:?} on member {member}"));
        }
        Ok(())
    }

    /// Fails if the member does not deliver the path, and panics if it delivers wrong bytes.
    pub(super) fn download(&self, member: usize, entry: SoakPath) -> Result<(), String> {
        let node = &self.cluster[member];
        let narinfo = node.narinfo(entry.cache, self.model.path(entry));
        if narinfo.status != 200 {
            return Err(format!("narinfo {} on member {member}", narinfo.status));
        }
        let fields = narinfo.fields();
        let file = node.get(&format!("/{}/{}", entry.cache, fields["URL"]));
        if file.status != 200 || !file.complete {
            return Err(format!("no whole NAR ({}) on member {member}", file.status));
        }
        let nar = match fields["Compression"].as_str() {
            "none" => file.body,
            "zstd" => zstd::decode_all(file.body.as_slice()).expect("a complete body is zstd"),
            other => panic!("unexpected compression {other}"),
        };
        let is_pushed = self
            .model
            .builds(entry)
            .iter()
            .any(|build| nar == build.nar && fields["NarHash"] == build.nar_hash().to_string());
        assert!(
            is_pushed,
            "member {member} serves wrong bytes for {}",
            self.model.describe(entry)
        );
        Ok(())
    }

    pub(super) fn assert_absent(&self, removals: &[SoakPath]) {
        let faults = self.served(removals);
        assert!(faults.is_empty(), "paths returned:\n{}", faults.join("\n"));
    }

    fn served(&self, removals: &[SoakPath]) -> Vec<String> {
        let mut faults = Vec::new();
        for entry in removals {
            for member in &self.present {
                let narinfo = self.cluster[*member].narinfo(entry.cache, self.model.path(*entry));
                if narinfo.status == 200 {
                    let path = self.model.describe(*entry);
                    faults.push(format!("member {member} serves the removed {path}"));
                }
            }
        }
        faults
    }
}

/// Like [`until`], with a longer timeout, and a failure lists what is still wrong.
#[track_caller]
fn wait_for_no_faults(what: &str, mut find_faults: impl FnMut() -> Vec<String>) {
    let started = Instant::now();
    eventually(what, Duration::MAX, || {
        // A slow attempt that began in time does not end the wait.
        let is_last = started.elapsed() > SETTLE_TIMEOUT;
        let faults = find_faults();
        if faults.is_empty() {
            return Some(());
        }
        assert!(
            !is_last,
            "waited {SETTLE_TIMEOUT:?} for {what}:\n{}",
            faults.join("\n")
        );
        None
    });
}

const SETTLE_TIMEOUT: Duration = Duration::from_mins(3);
