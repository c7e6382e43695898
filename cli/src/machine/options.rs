//! Reconstructs the options of `install` that a machine was set up with, so that it can be set up again after a purge.

use attic_node_core::api::sharing::{ShareState, StoreOfferStatus};

use crate::machine::config_text::{self, COPIES, SIZE_CAP};
use crate::machine::service::read_config;
use crate::machine::setup::MachineSetup;

/// Returns at least one option. `sharing` is `None` if the node does not run.
pub(crate) fn install_options(
    setup: &MachineSetup,
    sharing: Option<&StoreOfferStatus>,
) -> Vec<String> {
    let mut options = Vec::new();
    let mut filter = setup.push_filter.clone();
    let config = read_config().unwrap_or_default();
    filter.add_names(config_text::excluded_names(&config));
    options.extend(setup.pusher.as_ref().map(|cache| format!("--push={cache}")));
    options.extend(filter.to_words());
    for (table, key) in [COPIES, SIZE_CAP] {
        let value = config_text::setting(&config, (table, key));
        options.extend(value.map(|value| format!("--{key}={value}")));
    }
    let shares_store = sharing.and_then(|sharing| match sharing.state {
        ShareState::Undecided => None,
        ShareState::Off => Some(false),
        ShareState::On | ShareState::Paused { .. } | ShareState::PausedByHook => Some(true),
    });
    let shares_builds = sharing.and_then(|sharing| sharing.builds);
    let new_caches = setup.new_caches.as_ref();
    let switches = [
        ("packages-only", setup.packages_only.filter(|is_on| !is_on)),
        ("share-store", shares_store),
        (
            "share-builds",
            shares_builds.filter(|_| shares_store == Some(true)),
        ),
        ("build-once", Some(setup.build_hook.hook.script.is_some())),
        (
            "follow-new-caches",
            new_caches.and_then(|policy| policy.is_agreed),
        ),
    ];
    for (name, value) in switches {
        options.extend(value.map(|value| format!("--{name}={value}")));
    }
    options
}
