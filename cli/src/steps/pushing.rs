//! The state of `install --push`, and what remains after it has ended.

use attic_store::CacheName;

use crate::format::count;
use crate::machine::changes::Changes;
use crate::machine::unit::pushed_cache;
use crate::machine::{hook, service};
use crate::nix::effect::Settings;
use crate::path_filter::FilterArgs;
use crate::queue::Queue;

/// The cache to which the service pushes this machine's builds.
pub(crate) fn cache() -> Option<CacheName> {
    pushed_cache(&Settings::of_system().ok()?)
}

pub(crate) fn warn_of_leftovers(changes: Changes, filter: &FilterArgs) {
    if let Ok(queue) = Queue::new(service::queue()).read()
        && queue.len() > 0
    {
        changes.ui.warn(format_args!(
            "{} built here, but not pushed yet; `install --push CACHE{}` resumes",
            count(queue.len() as u64, "path"),
            filter.for_shell()
        ));
        changes.ui.hint(format_args!(
            "to forget the queue, delete {}",
            service::queue().display()
        ));
    }
    if !changes.dry_run {
        hook::warn_if_in_use(changes.ui);
    }
}
