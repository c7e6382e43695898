//! Finds the two ways by which this machine could publish builds that are made for a private cache: it may push its
//! builds to another cache automatically, or it may let other members fetch them from its Nix store.

use std::path::PathBuf;

use attic_node_core::config::data_dir::DataDir;
use attic_store::CacheName;

use crate::context::Context;
use crate::machine::hook;
use crate::machine::unit::pushed_cache;
use crate::nix::settings::NixSettings;
use crate::steps::sharing::are_builds_shared;
use crate::ui::Ui;

pub(crate) mod reserver;

/// The automatic push of all builds of this machine to another cache. The name of that cache may be unknown.
#[derive(Default)]
pub(crate) struct AutoPushToOtherCache(Option<CacheName>);

impl AutoPushToOtherCache {
    /// `None` if a Nix with these settings has its builds pushed to `cache`, or nowhere.
    pub(crate) fn find(settings: &NixSettings, cache: &CacheName) -> Option<Self> {
        match pushed_cache(settings) {
            Some(other) if other == *cache => None,
            // Nix runs no post-build-hook of this program, or only that of a CI job, which does not count.
            None if hook::in_use(settings).is_none_or(hook::is_of_job) => None,
            other => Some(Self(other)),
        }
    }

    /// Warns that the command cannot keep its builds from this pusher, for `reason`.
    pub(crate) fn warn(&self, ui: &Ui, reason: &str) {
        let to = match &self.0 {
            Some(name) => format!("\"{name}\""),
            None => "its own cache".to_owned(),
        };
        ui.warn(format_args!(
            "this machine may also push these builds to {to}, which may be public: {reason}"
        ));
    }
}

/// The queue's directory of this machine's node, if that shares builds. It withholds those that are reserved there.
pub(crate) async fn sharing_queue(context: &Context) -> Option<PathBuf> {
    let sharing = context.own_node_client().ok()?.sharing().await.ok()?;
    if !are_builds_shared(&sharing.offer) {
        return None;
    }
    Some(DataDir::new(context.config().ok()?.data_dir).queue())
}
