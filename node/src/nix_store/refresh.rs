//! Keeps the inventory up to date. A worker calls `refresh` every second. It scans the store again when its
//! [`ScanInputs`] change: the catalog, the rules for what to offer, or the set of private paths. Blocks on the disk.

use std::sync::Arc;
use std::time::Instant;

use crate::caches::CacheRegistry;
use crate::nix_store::LocalNixStore;
use crate::nix_store::scan::{ScanInputs, ScanState, UnchangedScanPeriod};
use crate::sys::worker::CpuShare;

impl LocalNixStore {
    /// Whether the store is shared, or the operator's `nix-store.pause-when` command may end a pause of the sharing.
    pub(crate) fn needs_refresh(&self) -> bool {
        self.is_shared() || self.config.pause_when.is_some()
    }

    /// Whether a lookup has left Nix's database open, which the next `refresh` closes. This never blocks.
    pub(crate) fn is_database_open(&self) -> bool {
        self.catalog.is_database_open()
    }

    /// Rebuilds the inventory if necessary, and closes the database and an unneeded connection to the Nix daemon. It
    /// costs only a few system calls while nothing has changed.
    pub(crate) fn refresh(&self, caches: &CacheRegistry) {
        let mut scan = self.scan.lock();
        // A path that was found damaged gets another chance once it has changed on disk.
        self.checks.forget_repaired(&self.catalog);

        if self.needs_refresh() && scan.is_probe_due() {
            scan.probed_at = Some(Instant::now());
            self.run_periodic_checks();
        }
        if self.is_shared() {
            // `is_paused` means the break after each scan, which limits the processor's load, not a pause of sharing.
            if !scan.is_paused() {
                self.rebuild_inventory(&mut scan, caches);
            }
            self.count_offered_builds(&mut scan.build_count, caches);
            self.catalog.session().close_if_idle();
        } else {
            self.catalog.session().release();
        }
        self.catalog.close_database();
    }

    /// Runs the pause command, and records for the status whether the Nix daemon refuses this user.
    fn run_periodic_checks(&self) {
        if let Some(command) = &self.config.pause_when {
            self.switch.run_pause_command(command);
        }
        let shut_out = self.is_shared() && self.catalog.session().is_denied();
        self.errors.lock().shut_out = shut_out;
    }

    fn rebuild_inventory(&self, scan: &mut ScanState, caches: &CacheRegistry) {
        let started = Instant::now();
        let privacy = self.privacy.now();
        let inputs = ScanInputs {
            catalog: self.catalog.version(),
            rules: self.rules(caches),
            privacy: privacy.version.clone(),
        };
        // Equal inputs need no scan, unless this user cannot see Nix's database. New signatures then change no input,
        // so the scan is repeated at intervals that grow with the time since `first_at`.
        let first_at = match scan.seen.as_ref().filter(|seen| seen.inputs == inputs) {
            Some(seen) if self.catalog.notices_signatures() || !seen.is_stale() => return,
            Some(seen) => seen.first_at,
            None => started,
        };
        let before = Arc::clone(&self.inventory.read());
        let rebuilt = before.rebuilt(&self.catalog, &inputs.rules, &privacy);
        self.errors.lock().unreadable = rebuilt.as_ref().err().map(ToString::to_string);
        if let Ok(rebuilt) = rebuilt {
            scan.build_count.set_builds(&rebuilt.local_builds);
            *self.inventory.write() = Arc::new(rebuilt);
            scan.seen = Some(UnchangedScanPeriod {
                inputs,
                first_at,
                last_at: started,
            });
        }
        // A huge store that keeps changing takes at most a tenth of a processor.
        scan.paused_until = Some(Instant::now() + CpuShare::Awaited.pause_after(started.elapsed()));
    }
}
