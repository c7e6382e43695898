//! Keeps the inventory of offered paths up to date as the Nix store changes. A worker polls it. Blocks on the disk.

use std::sync::Arc;
use std::time::Instant;

use crate::caches::CacheRegistry;
use crate::nix_store::NixStore;
use crate::nix_store::scan::{Scan, ScanInputs, Seen};
use crate::sys::worker::CpuShare;

impl NixStore {
    /// Whether the store is shared, or there is a `nix-store.pause-when` command to run.
    pub(crate) fn needs_refresh(&self) -> bool {
        self.is_on() || self.config.pause_when.is_some()
    }

    /// Rebuilds the inventory if necessary. It costs only a few system calls while nothing has changed.
    pub(crate) fn refresh(&self, caches: &CacheRegistry) {
        let mut scan = self.scan.lock();
        self.checks.tidy(&self.catalog);

        if self.needs_refresh() && scan.is_probe_due() {
            scan.probed_at = Some(Instant::now());
            self.probe();
        }
        if !self.is_on() {
            self.catalog.release_session();
            return;
        }
        if !scan.is_paused() {
            self.renew_inventory(&mut scan, caches);
        }
        self.count_offered_builds(&mut scan.build_count, caches);
        self.catalog.tidy_session();
    }

    fn probe(&self) {
        if let Some(command) = &self.config.pause_when {
            self.switch.run_hook(command);
        }
        let shut_out = self.is_on() && self.catalog.is_shut_out();
        self.errors.lock().shut_out = shut_out;
    }

    fn renew_inventory(&self, scan: &mut Scan, caches: &CacheRegistry) {
        let started = Instant::now();
        let knowledge = self.privacy.now();
        let inputs = ScanInputs {
            catalog: self.catalog.version(),
            rules: self.rules(caches),
            privacy: knowledge.version.clone(),
        };
        let first = match scan.seen.as_ref().filter(|seen| seen.inputs == inputs) {
            Some(seen) if self.catalog.notices_signatures() || !seen.is_stale() => return,
            Some(seen) => seen.first,
            None => started,
        };
        let before = Arc::clone(&self.inventory.read());
        let renewed = before.renewed(&self.catalog, &inputs.rules, &knowledge);
        self.errors.lock().unreadable = renewed.as_ref().err().map(ToString::to_string);
        if let Ok(renewed) = renewed {
            scan.build_count.set_builds(&renewed.local_builds);
            *self.inventory.write() = Arc::new(renewed);
            scan.seen = Some(Seen {
                inputs,
                first,
                last: started,
            });
        }
        // A huge store that keeps changing takes at most a tenth of a processor.
        scan.paused_until = Some(Instant::now() + CpuShare::Awaited.rest(started.elapsed()));
    }
}
