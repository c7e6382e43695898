//! A soak test: five members work, fail, leave and are replaced in a seeded order, and must keep what was pushed.
//!
//! A round is some work, one event, a quiet period and a check. Every event happens at least once;
//! after that, no round begins later than `ATTIC_NODE_TEST_SOAK_MINUTES` (1) after the start. The
//! seed fixes the choices, but not the timing or the members' ids, which decide who gets a copy.

use std::fs::{self, File};
use std::time::{Duration, Instant};

use testnet::cluster::ProcessCluster;
use testnet::garage::GarageServer;
use testnet::moto::MotoServer;
use testnet::node::ISOLATED;
use testnet::s3::S3Access;
use testnet::seed::TestRng;
use testnet::sys::env_number;
use testnet::tools::has_garage;

use self::model::{CACHES, ExpectedPaths, pick, sample};

mod check;
mod model;
mod work;

#[test]
fn nothing_is_lost_and_nothing_returns_without_a_bucket() {
    SoakTest::start(TestRng::for_test("soak"), None).run();
}

#[test]
fn nothing_is_lost_and_nothing_returns_with_s3() {
    let seed = TestRng::for_test("soak with a bucket");
    if has_garage() {
        let garage = GarageServer::start();
        SoakTest::start(seed, Some(garage.access())).run();
    } else {
        let moto = MotoServer::start();
        SoakTest::start(seed, Some(moto.access())).run();
    }
}

struct SoakTest {
    cluster: ProcessCluster,
    seed: TestRng,
    model: ExpectedPaths,
    config: String,
    has_bucket: bool,
    /// The members that run and are in the cluster now.
    present: Vec<usize>,
    /// The member with a size cap.
    capped: usize,
    started: Instant,
}

#[derive(Clone, Copy, Debug)]
enum SoakEvent {
    PowerCut,
    Pause,
    Leave,
    Replace,
    ChangeKey,
}

impl SoakTest {
    fn start(mut seed: TestRng, bucket: Option<&S3Access>) -> SoakTest {
        let mut config = FREQUENT_GC.to_owned();
        if let Some(access) = bucket {
            config += &access.config().replace(ISOLATED, "");
        }
        let mut soak = SoakTest {
            cluster: ProcessCluster::on_loopback(MEMBERS, &config),
            model: ExpectedPaths::new(&mut seed),
            seed,
            config,
            has_bucket: bucket.is_some(),
            present: vec![STEADY],
            capped: MEMBERS - 1,
            started: Instant::now(),
        };
        soak.give_cap_to(MEMBERS - 1);
        soak.cluster[STEADY].run_ok(&["cluster", "init"]);
        soak.cluster[STEADY].run_ok(&["cache", "create", "staging", "--public"]);
        for member in 1..MEMBERS {
            soak.admit(member);
        }
        soak
    }

    fn run(mut self) {
        let duration = Duration::from_secs(60 * env_number("ATTIC_NODE_TEST_SOAK_MINUTES", 1));
        for member in self.present.clone() {
            self.push_new(member);
        }
        self.settle();

        let mut events = Vec::new();
        let mut round = 0;
        while round < EVENTS.len() || self.started.elapsed() < duration {
            if events.is_empty() {
                events = sample(&mut self.seed, EVENTS.to_vec(), EVENTS.len());
            }
            let event = events.pop().expect("just filled");
            self.remove_oldest();
            self.work();
            self.apply_event(event);
            self.settle();
            self.check();
            self.check_without(self.present[round % MEMBERS]);
            round += 1;
            self.report(round, event);
        }

        for member in self.present.clone() {
            self.check_without(member);
        }
        self.assert_absent(&self.model.settled_removals());
        self.end_the_day();
    }

    fn apply_event(&mut self, event: SoakEvent) {
        let mut others = self.present.clone();
        others.retain(|member| *member != STEADY);
        let member = pick(&mut self.seed, &others);
        others.retain(|other| *other != member);
        let second = pick(&mut self.seed, &others);
        match event {
            SoakEvent::PowerCut => self.cut_power([member, second]),
            SoakEvent::Pause => self.pause([member, second]),
            SoakEvent::Leave => self.leave_and_rejoin(member),
            SoakEvent::Replace => self.revoke_and_replace(member),
            SoakEvent::ChangeKey => self.change_key(),
        }
    }

    /// Two members lose power, and with it what they have just received of the others' logs.
    fn cut_power(&mut self, members: [usize; 2]) {
        let logs = members.map(|member| self.received_logs(member));
        for member in members {
            self.push_new(member);
            self.wait_announced(member);
        }
        self.push_new(members[0]);
        self.say(&format!("members {members:?} lose power and restart"));
        for member in members {
            self.cluster[member].kill();
        }
        // A log that was compacted meanwhile is another file by now, and stays whole.
        for (file, len) in logs.iter().flatten() {
            file.set_len(*len).expect("cut a log");
        }
        for member in members {
            self.cluster[member].start_again();
        }
    }

    /// A member's files of the other members' logs, with their lengths.
    fn received_logs(&self, member: usize) -> Vec<(File, u64)> {
        let node = &self.cluster[member];
        let mut logs = Vec::new();
        for id in self.cluster.connected(member) {
            let path = node.data_dir().join(format!("cluster/log/{id}.log"));
            let file = File::options().write(true).open(path).expect("open a log");
            let len = file.metadata().expect("stat a log").len();
            logs.push((file, len));
        }
        logs
    }

    fn pause(&mut self, members: [usize; 2]) {
        self.say(&format!("members {members:?} stop"));
        for member in members {
            self.cluster[member].stop();
            self.mark_absent(member);
        }
        self.work();
        self.say(&format!("members {members:?} start"));
        for member in members {
            self.cluster[member].start_again();
            self.mark_present(member);
        }
    }

    /// One member begins to keep all paths, and then serves every closure alone. This comes last,
    /// since its copies would hide the loss of others.
    fn end_the_day(&mut self) {
        let mut candidates = self.present.clone();
        candidates.retain(|member| ![STEADY, self.capped].contains(member));
        let server = pick(&mut self.seed, &candidates);
        self.say(&format!("member {server} keeps all, and the others go off"));
        self.restart_with(server, KEEP_ALL);
        self.wait_until_all_are_on(server);
        for member in std::mem::replace(&mut self.present, vec![server]) {
            if member != server {
                self.cluster[member].kill();
            }
        }
        self.cluster.wait_connected(&self.present);
        self.check();
    }

    fn leave_and_rejoin(&mut self, member: usize) {
        self.settle();
        // Only `leave` can save these: they have had no time to be copied.
        self.push_new(member);
        self.say(&format!("member {member} leaves"));
        self.cluster[member].run_ok(&["leave", "--no-confirm"]);
        self.mark_absent(member);
        self.wait_for_copies();
        self.work();
        self.say(&format!("member {member} joins again, as a reader"));
        self.cluster.admit(member, &["--read", "*"]);
        self.mark_present(member);
        self.settle();
        self.say(&format!("member {member} may write again"));
        let id = self.cluster[member].id();
        self.cluster[STEADY].run_ok(&["member", "set", &id, "--write", "*"]);
        self.wait_writable(member);
    }

    fn revoke_and_replace(&mut self, member: usize) {
        self.settle();
        self.say(&format!("member {member} is lost, revoked and replaced"));
        let id = self.cluster[member].id();
        self.cluster[member].kill();
        fs::remove_dir_all(self.cluster[member].data_dir()).expect("remove a data directory");
        self.mark_absent(member);
        self.cluster[STEADY].run_ok(&["revoke", &id, "--no-confirm"]);
        let successor = self.cluster.add();
        if member == self.capped {
            self.give_cap_to(successor);
        }
        self.admit(successor);
    }

    fn change_key(&mut self) {
        self.rotate_key();
        self.work();
        self.settle();
        for cache in CACHES {
            for key in self.key_names(cache).iter().skip(1) {
                self.say(&format!("key {key} is retired"));
                self.cluster[STEADY].run_ok(&["key", "retire", cache, key, "--no-confirm"]);
            }
        }
    }

    /// The names of a cache's valid keys, the current one first.
    fn key_names(&self, cache: &str) -> Vec<String> {
        let shown = self.cluster[self.present[0]].run_ok(&["key", "show", cache]);
        shown
            .lines()
            .filter_map(|key| key.split_once(':'))
            .map(|(name, _)| name.to_owned())
            .collect()
    }

    fn give_cap_to(&mut self, member: usize) {
        self.restart_with(member, SIZE_CAP);
        self.capped = member;
    }

    fn restart_with(&mut self, member: usize, settings: &str) {
        let node = &mut self.cluster[member];
        node.stop();
        node.configure(&format!("{settings}{}", self.config));
        node.start_again();
    }

    fn admit(&mut self, member: usize) {
        self.cluster.admit(member, &["--write", "*"]);
        self.mark_present(member);
        self.wait_writable(member);
    }

    fn wait_writable(&self, member: usize) {
        for cache in CACHES {
            self.cluster.wait_writable(member, cache);
        }
    }

    fn mark_present(&mut self, member: usize) {
        self.present.push(member);
        self.present.sort_unstable();
        self.cluster.wait_connected(&self.present);
    }

    fn mark_absent(&mut self, member: usize) {
        self.present.retain(|other| *other != member);
        self.cluster.wait_connected(&self.present);
    }

    /// Prints what must level off in a long run.
    fn report(&self, round: usize, event: SoakEvent) {
        let node = &self.cluster[STEADY];
        let resident = node.metric("attic_node_process_resident_memory_bytes");
        self.say(&format!(
            "round {round} ({event:?}): resident {:.1} MiB, heap {:.1} MiB, disk {:.1} MiB, \
             directory {} paths in {} records, logs {} bytes in {} segments; \
             model {} live, {} removed",
            resident.expect("resident memory") / MIB,
            self.heap_bytes() as f64 / MIB,
            node.disk_bytes() as f64 / MIB,
            node.view().paths,
            node.cluster_metric("path_records"),
            node.cluster_metric("log_size_bytes"),
            node.cluster_metric("log_segments"),
            self.model.live().len(),
            self.model.settled_removals().len(),
        ));
    }

    /// Anonymous resident memory, since `/metrics` has no figure for the heap.
    fn heap_bytes(&self) -> u64 {
        let pid = self.cluster[STEADY].pid().as_raw_nonzero();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it is running");
        let (_, rest) = status.split_once("RssAnon:").expect("RssAnon");
        let (kib, _) = rest.split_once("kB").expect("a unit");
        kib.trim().parse::<u64>().expect("a number") << 10
    }

    fn say(&self, text: &str) {
        println!("{:5} s  {text}", self.started.elapsed().as_secs());
    }
}

const MEMBERS: usize = 5;
/// The administrator and keeper. It is never restarted, so that a leak shows in its memory.
const STEADY: usize = 0;
const EVENTS: [SoakEvent; 5] = [
    SoakEvent::PowerCut,
    SoakEvent::Pause,
    SoakEvent::Leave,
    SoakEvent::Replace,
    SoakEvent::ChangeKey,
];
/// Removed paths would fill the disk in a long run.
const FREQUENT_GC: &str = "[gc]\ninterval = \"1m\"\n";
const SIZE_CAP: &str = "[store]\nsize-cap = \"12 MiB\"\n";
const KEEP_ALL: &str = "[mesh]\ncopies = \"all\"\n";
const MIB: f64 = 1024.0 * 1024.0;
