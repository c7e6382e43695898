//! Keeps the inventory of the Nix store up to date. Blocking.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::caches::Caches;
use crate::nix_store::NixStore;
use crate::nix_store::scan::{Scan, Seen};
use crate::sys::worker::Pace;

impl NixStore {
    /// Whether the store is shared, or there is a hook to run.
    pub(crate) fn needs_refresh(&self) -> bool {
        self.is_on() || self.config.pause_when.is_some()
    }

    /// Costs four `stat` calls while nothing has changed.
    pub(crate) fn refresh(&self, caches: &Caches) {
        let mut scan = self.scan.lock();
        self.checks.tidy(&self.catalog);

        if self.needs_refresh()
            && scan
                .probed_at
                .is_none_or(|probed_at| probed_at.elapsed() >= PROBE_INTERVAL)
        {
            scan.probed_at = Some(Instant::now());
            self.probe();
        }
        if !self.is_on() {
            return self.catalog.session.lock().release();
        }
        if scan
            .paused_until
            .is_none_or(|until| until <= Instant::now())
        {
            self.renew_inventory(&mut scan, caches);
        }
        self.catalog.session.lock().tidy();
    }

    fn probe(&self) {
        if let Some(command) = &self.config.pause_when {
            self.switch.run_hook(command);
        }
        let shut_out = self.is_on() && self.catalog.session.lock().is_shut_out();
        self.errors.lock().shut_out = shut_out;
    }

    fn renew_inventory(&self, scan: &mut Scan, caches: &Caches) {
        let started = Instant::now();
        let knowledge = self.privacy.now();
        let state = (
            self.catalog.version(),
            self.rules(caches),
            knowledge.version,
        );
        let first = match scan.seen.as_ref().filter(|seen| seen.state == state) {
            Some(seen) if self.catalog.notices_signatures() || !seen.is_stale() => return,
            Some(seen) => seen.first,
            None => started,
        };
        let before = Arc::clone(&self.inventory.read());
        let renewed = before.renewed(&self.catalog, &state.1, &knowledge);
        self.errors.lock().unreadable = renewed.as_ref().err().map(ToString::to_string);
        if let Ok(renewed) = renewed {
            *self.inventory.write() = Arc::new(renewed);
            let last = started;
            scan.seen = Some(Seen { state, first, last });
        }
        // A huge store that keeps changing takes at most a tenth of a processor.
        scan.paused_until = Some(Instant::now() + Pace::Awaited.rest(started.elapsed()));
    }
}

const PROBE_INTERVAL: Duration = Duration::from_secs(10);
