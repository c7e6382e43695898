//! Keeps the inventory of the Nix store up to date. Blocking.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::api::sharing::ShareState::{On, PausedByHook};
use crate::caches::Caches;
use crate::nix_store::NixStore;
use crate::nix_store::rules::Rules;
use crate::sys::stamp::Stamp;

#[derive(Default)]
pub(super) struct Scan {
    /// The state of the store and the rules that the inventory reflects.
    seen: Option<([Stamp; 3], Rules)>,
    rests_until: Option<Instant>,
    probed_at: Option<Instant>,
}

impl NixStore {
    /// Costs three `stat` calls while nothing has changed.
    pub(crate) fn refresh(&self, caches: &Caches) {
        let mut scan = self.scan.lock();
        self.checks.tidy(&self.catalog);
        let is_wanted = matches!(self.switch.state(), On | PausedByHook);
        let is_due = |probed_at: Instant| probed_at.elapsed() >= PROBE_INTERVAL;
        if is_wanted && scan.probed_at.is_none_or(is_due) {
            scan.probed_at = Some(Instant::now());
            if let Some(command) = &self.config.pause_when {
                self.switch.run_hook(command);
            }
            let shut_out = self.catalog.greet_daemon().is_err();
            self.trouble.lock().shut_out = shut_out;
        }
        let started = Instant::now();
        if !self.is_on() || scan.rests_until.is_some_and(|until| started < until) {
            return;
        }
        let now = (self.catalog.stamp(), self.rules(caches));
        if scan.seen.as_ref() == Some(&now) {
            return;
        }
        let before = Arc::clone(&self.inventory.read());
        let renewed = before.renewed(&self.catalog, &now.1);
        self.trouble.lock().unreadable = renewed.as_ref().err().map(ToString::to_string);
        if let Ok(renewed) = renewed {
            *self.inventory.write() = Arc::new(renewed);
            scan.seen = Some(now);
        }
        // A huge store that keeps changing takes at most a tenth of a processor.
        scan.rests_until = Some(started + started.elapsed() * 10);
    }
}

const PROBE_INTERVAL: Duration = Duration::from_secs(10);
