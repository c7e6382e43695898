//! The pushes, reads and removals that the soak test performs between its events.

use testnet::native;
use testnet::upload::SyntheticUpload;

use super::model::{CACHES, JOB_PATHS, SoakPath, pick, sample};
use super::{STEADY, SoakTest};

impl SoakTest {
    /// Does each kind of work at least once, in a random order and on random members.
    pub(super) fn work(&mut self) {
        let steps: Vec<fn(&mut SoakTest, usize)> = vec![
            SoakTest::push_new,
            SoakTest::push_new,
            SoakTest::push_new,
            SoakTest::push_two_builds,
            SoakTest::push_again,
            SoakTest::remove_some,
            SoakTest::remove_some,
            SoakTest::promote,
            SoakTest::read_some,
            SoakTest::do_rare_work,
        ];
        for step in sample(&mut self.seed, steps, usize::MAX) {
            let member = pick(&mut self.seed, &self.present);
            step(self, member);
        }
    }

    fn do_rare_work(&mut self, member: usize) {
        match self.seed.below(5) {
            0 | 1 => self.repeat_job(member),
            2 | 3 => self.fill_capped(member),
            _ => self.rotate_key(),
        }
    }

    /// Pushes a closure, in which each path needs the one before.
    pub(super) fn push_new(&mut self, member: usize) {
        let cache = pick(&mut self.seed, &CACHES);
        for depth in 0..2 + self.seed.below(5) {
            let len = pick(&mut self.seed, &[100, 4_000, 50_000, 250_000]);
            let number = self.model.new_path(&mut self.seed, len);
            if depth > 0 {
                self.model.add_reference(number, number - 1);
            }
            self.push(member, SoakPath { number, cache });
        }
    }

    fn push_two_builds(&mut self, member: usize) {
        let entry = SoakPath {
            number: self.model.new_path(&mut self.seed, 4_000),
            cache: pick(&mut self.seed, &CACHES),
        };
        self.model.add_build(&mut self.seed, entry.number);
        let mut others = self.present.clone();
        others.retain(|other| *other != member);
        let pushers = [member, pick(&mut self.seed, &others)];
        for (pusher, build) in pushers.into_iter().zip(self.model.builds(entry)) {
            self.push_build(pusher, entry, &build);
        }
    }

    fn push_again(&mut self, member: usize) {
        let mut entries = sample(&mut self.seed, self.model.settled_removals(), 3);
        entries.extend(sample(&mut self.seed, self.model.live(), 2));
        for entry in entries {
            self.push(member, entry);
        }
    }

    fn remove_some(&mut self, member: usize) {
        let subcommand = pick(&mut self.seed, &["rm", "quarantine"]);
        let entries = sample(&mut self.seed, self.model.removable(), 3);
        self.remove(member, subcommand, &entries);
        // The same member knows of the removal, so its push needs no quiet period.
        if self.seed.chance(0.3)
            && let Some(entry) = entries.first()
        {
            self.push(member, *entry);
        }
    }

    /// Bounds the live paths, so that only a leak makes memory grow. The job's paths stay.
    pub(super) fn remove_oldest(&mut self) {
        let mut entries = self.model.removable();
        entries.retain(|entry| entry.number >= JOB_PATHS);
        entries.truncate(entries.len().saturating_sub(LIVE_MAX));
        let member = pick(&mut self.seed, &self.present);
        self.remove(member, "rm", &entries);
    }

    fn promote(&mut self, member: usize) {
        let mut staged = self.model.removable();
        staged.retain(|entry| entry.cache == "staging");
        let staged = sample(&mut self.seed, staged, 3);
        for entry in &staged {
            let target = SoakPath {
                number: entry.number,
                cache: "main",
            };
            self.push_unless_just_removed(member, target);
        }
        if self.seed.chance(0.5) {
            self.remove(member, "rm", &staged);
        }
    }

    /// Only wrong bytes count here: a path may be new, or its only holder may be stopped.
    fn read_some(&mut self, member: usize) {
        for entry in sample(&mut self.seed, self.model.removable(), 4) {
            let _ = self.download(member, entry);
        }
    }

    fn fill_capped(&mut self, member: usize) {
        self.say(&format!("member {member} pushes large paths"));
        for _ in 0..5 {
            let entry = SoakPath {
                number: self.model.new_path(&mut self.seed, 1 << 20),
                cache: "main",
            };
            if self.push(member, entry) && self.present.contains(&self.capped) {
                let _ = self.download(self.capped, entry);
            }
        }
    }

    /// Makes most of a member's log obsolete, so that it is compacted.
    fn repeat_job(&mut self, member: usize) {
        self.say(&format!("member {member} repeats the job"));
        for _ in 0..5 {
            for number in 0..JOB_PATHS {
                let entry = SoakPath {
                    number,
                    cache: "main",
                };
                self.push_unless_just_removed(member, entry);
            }
            // Pushes of a path that wait together become one record.
            self.wait_announced(member);
        }
    }

    pub(super) fn rotate_key(&mut self) {
        let cache = pick(&mut self.seed, &CACHES);
        self.say(&format!("the key of {cache} is rotated"));
        self.cluster[STEADY].run_ok(&["key", "rotate", cache, "--no-confirm"]);
    }

    /// The outcome is open if another member removes a path at the same time.
    fn push_unless_just_removed(&mut self, member: usize, entry: SoakPath) {
        if !self.model.recent_removals().contains(&entry) {
            self.push(member, entry);
        }
    }

    fn push(&mut self, member: usize, entry: SoakPath) -> bool {
        self.push_build(member, entry, &self.model.builds(entry)[0])
    }

    /// Returns whether the member took it. It may have another build, or a cap and no room.
    fn push_build(&mut self, member: usize, entry: SoakPath, build: &SyntheticUpload) -> bool {
        let node = &self.cluster[member];
        for request in build.requests(entry.cache) {
            let response = node.send_as_admin(request);
            if response.status == 507 && member == self.capped {
                self.say(&format!("member {member} has no room for a push"));
                return false;
            }
            let has_two_builds = self.model.has_two_builds(entry);
            if response.status == 409 && self.model.follows_removal(entry) {
                // Only the node's own protocol lifts a quarantine, or leaves out a reference that was removed.
                let pushed = native::push_to(node.address(), &node.token(), entry.cache, build);
                if !matches!(pushed, Ok(true)) {
                    assert!(has_two_builds || member == self.capped, "{pushed:?}");
                    return false;
                }
            } else if response.status == 409 && has_two_builds {
                self.say(&format!("member {member} has another build"));
                return false;
            } else {
                response.assert_accepted();
            }
        }
        self.model
            .record_push(entry, self.describe_step("push", member));
        true
    }

    fn remove(&mut self, member: usize, subcommand: &str, entries: &[SoakPath]) {
        for cache in CACHES {
            let removed = || entries.iter().filter(|entry| entry.cache == cache);
            let paths: Vec<&str> = removed().map(|entry| self.model.path(*entry)).collect();
            let mut command = vec![subcommand, cache];
            // Otherwise a later push of the referrer may bring the path back.
            if subcommand == "rm" && removed().any(|entry| self.model.has_referrer(*entry)) {
                command.push("--force");
            }
            if !paths.is_empty() {
                self.cluster[member].run_ok(&[command, paths].concat());
            }
        }
        for entry in entries {
            self.model
                .record_removal(*entry, self.describe_step(subcommand, member));
        }
    }

    fn describe_step(&self, subcommand: &str, member: usize) -> String {
        let seconds = self.started.elapsed().as_secs();
        format!("{subcommand} on {member} at {seconds} s")
    }
}

const LIVE_MAX: usize = 100;
