//! Reports on the automatic pushes of `install --push`: the cache that they go to, and what is left queued when they
//! are turned off.

use attic_store::CacheName;

use crate::format::count;
use crate::machine::changes::ChangeReporter;
use crate::machine::unit::pushed_cache;
use crate::machine::{hook, service};
use crate::nix::settings::NixSettings;
use crate::path_filter::FilterArgs;
use crate::queue::PushQueue;

/// Returns the cache to which the system service pushes this machine's builds, if it pushes them.
pub(crate) fn cache() -> Option<CacheName> {
    pushed_cache(&NixSettings::of_system().ok()?)
}

/// Warns, after pushes were turned off, of builds that are still queued and of a post-build-hook that Nix still runs.
/// `filter` has the options with which to resume, or is `None` if the queue is deleted.
pub(crate) fn warn_of_leftovers(changes: ChangeReporter, filter: Option<&FilterArgs>) {
    if let Ok(queue) = PushQueue::new(service::queue()).read()
        && queue.len() > 0
    {
        let ui = changes.ui;
        let paths = count(queue.len() as u64, "path");
        match filter.map(FilterArgs::for_shell) {
            Some(options) => {
                ui.warn(format_args!("{paths} built here, but not pushed yet; `install --push CACHE{options}` resumes"));
                let dir = service::queue().display().to_string();
                ui.hint(format_args!("to forget the queue, delete {dir}"));
            }
            None => ui.warn(format_args!("{paths} built here will not be pushed")),
        }
    }
    if !changes.dry_run {
        hook::warn_if_in_use(changes.ui);
    }
}
