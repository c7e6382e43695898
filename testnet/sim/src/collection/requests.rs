//! Sends requests to the simulated bucket, where they may fail, get no response or take effect late.

use std::time::Duration;

use crate::collection::bucket::{BucketMutation, SimulatedObject};
use crate::collection::{CollectionEvent, CollectionSimulation};

impl CollectionSimulation {
    /// Sends a request. `None` if no response arrives: it may have taken effect, or may later.
    pub(super) fn send(&mut self, request: BucketMutation) -> Option<()> {
        self.reach_bucket()?;
        if !self.is_quiet && self.random.chance(self.setting.lost) {
            self.counts.lost += 1;
            match self.random.below(3) {
                0 => self.apply(request),
                1 => {
                    let late = self.random_duration(Duration::from_millis(1), LATE_MAX);
                    self.events.after(late, CollectionEvent::Apply(request));
                }
                _ => {}
            }
            return None;
        }
        self.apply(request);
        Some(())
    }

    /// `None` if a request fails, at random or during the outage.
    pub(super) fn reach_bucket(&mut self) -> Option<()> {
        let is_out = (OUT_AFTER..OUT_AFTER + self.setting.outage).contains(&self.events.now());
        (self.is_quiet || !(is_out || self.random.chance(self.setting.refused))).then_some(())
    }

    pub(super) fn apply(&mut self, request: BucketMutation) {
        let now = self.server_time();
        match request {
            BucketMutation::Put(key, object) => {
                if let SimulatedObject::Entry(entry) = &object {
                    self.oracle.record_reference(&entry.references);
                }
                self.bucket.objects.insert(key, (object, now));
            }
            BucketMutation::Delete(key) => {
                let gone = self.bucket.objects.remove(&key);
                if let Some((SimulatedObject::Pack(_), _)) = gone {
                    self.counts.deleted += 1;
                    self.check_losses("a pack was deleted");
                }
            }
        }
    }
}

/// Start of the outage, late enough that there is data to lose.
const OUT_AFTER: Duration = Duration::from_mins(10);
/// Maximum delay before an unanswered request takes effect.
const LATE_MAX: Duration = Duration::from_mins(10);
