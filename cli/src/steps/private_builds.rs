//! Warns of the two ways by which this machine could publish builds that are made for a private cache: it may push all
//! of its builds to another cache automatically, or it may let other members fetch them from its Nix store.

use attic_store::CacheName;

use crate::context::Context;
use crate::machine::hook;
use crate::machine::unit::pushed_cache;
use crate::nix::settings::NixSettings;
use crate::steps::sharing::are_builds_shared;
use crate::ui::Ui;

pub(crate) mod reserver;

/// The automatic push of all builds of this machine to another cache. The name of that cache may be unknown.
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

pub(crate) async fn warn_of_shared_builds(context: &Context, cache: &CacheName) {
    let Ok(node) = context.own_node_client() else {
        return;
    };
    if let Ok(sharing) = node.sharing().await
        && are_builds_shared(&sharing.offer)
    {
        let ui = &context.ui;
        ui.warn(format_args!(
            "this machine shares its builds, so members can fetch these through a public cache until they are in \"{cache}\""
        ));
        ui.hint("to prevent that, run `sudo attic-node share pause` first");
    }
}
