//! The bucket of the copy simulation. The cache's owner fills it, and it silently loses objects.

use attic_p2p::record::Record;

use crate::copies::member::MemberRunState;
use crate::copies::path::SimulatedVersion;
use crate::copies::{CopySimulation, Mutant, OWNER};

impl CopySimulation {
    /// The keeper writes the announced builds that the bucket lacks, and calls them durable.
    pub(super) fn write_to_bucket(&mut self) {
        if self.is_bucket_gone {
            return;
        }
        self.log_step("the keeper writes to the bucket".to_owned());
        let mut dots = Vec::new();
        for path in self.paths.clone() {
            let directory = self.members[OWNER].directory();
            for build in self.members[OWNER].announced(path) {
                if self.has_source(build) {
                    self.bucket.insert(build);
                    dots.extend(directory.dots_of_version(path.cache, path.hash, build.nar));
                }
            }
            dots.retain(|dot| !directory.is_durable(*dot));
        }
        if !dots.is_empty() {
            self.members[OWNER].append(vec![Record::Durable(dots)]);
        }
    }

    pub(super) fn lose_objects(&mut self) {
        for build in self.bucket.clone() {
            if self.random.chance(0.5) {
                self.lose_object(build);
            }
        }
    }

    /// The bucket is deleted, and stays in the members' settings.
    pub(super) fn lose_bucket(&mut self) {
        self.is_bucket_gone = true;
        for build in self.bucket.clone() {
            self.lose_object(build);
        }
    }

    fn lose_object(&mut self, build: SimulatedVersion) {
        self.log_step(format!("the bucket loses {build}"));
        self.bucket.remove(&build);
        // Members may have evicted the build while the bucket had it.
        let mut members = self.members.iter();
        if !members
            .any(|member| member.state != MemberRunState::Left && member.keeps_version(build))
        {
            self.history.alive.remove(&build.path);
        }
    }

    /// Whether a member that is about to evict a durable build finds it in the bucket.
    pub(super) fn finds_in_bucket(&self, at: usize, build: SimulatedVersion) -> bool {
        let SimulatedVersion { path, nar } = build;
        let directory = self.members[at].directory();
        let dots = directory.dots_of_version(path.cache, path.hash, nar);
        dots.into_iter().any(|dot| directory.is_durable(dot))
            && (self.bucket.contains(&build) || self.has_mutant(Mutant::TrustsDurable))
    }
}
