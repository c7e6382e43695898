//! For `doctor PATH`: recognises builds that automatic pushes leave out, since they may contain secrets. These are
//! development shells, builds from a working tree, and those that are not packages. The functions block on the disk or
//! on Nix.

use std::collections::BTreeSet;

use attic_node_core::api::path_filter::UpstreamKeys;
use attic_node_core::auto_push::policy::attributes::{NoPackageReason, PathKind};
use attic_node_core::auto_push::policy::kind::PathClassifier;
use attic_node_core::auto_push::policy::local_builds::gather_offline;
use attic_node_core::auto_push::policy::rules::PushAction;
use attic_node_core::auto_push::policy::working_tree::PersonalFile;
use attic_store::StorePath;
use attic_store::derivation::{allows_substitutes, inputs, is_shell};
use attic_store::nix_store_reader::{NixStoreReader, ValidPath};

use crate::nix::{LocalStore, NixError, QueryExtent};
use crate::path_filter::explain_no_package;

/// The tools of a development shell: the outputs among its inputs that should come from a cache. Returns `None` if
/// `derivation` is not a shell, or if a derivation cannot be read.
pub(super) fn dev_shell_tools(derivation: &StorePath) -> Option<Vec<StorePath>> {
    // Only files are read, so the store's location is taken from the environment instead of by running Nix.
    let store = LocalStore::assumed();
    let text = store.derivation(derivation)?;
    if !is_shell(&text) {
        return None;
    }
    let mut classifier = PathClassifier::new(&store);
    let mut tools = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let mut todo = vec![text];
    while let Some(text) = todo.pop() {
        for (input, names) in inputs(&text) {
            let input = StorePath::parse_full(&store.store_dir, input).ok()?;
            let text = store.derivation(&input)?;
            // Packages and downloads are tools. So is an uncertain build, whose source is not here to tell what it is.
            let is_tool = match classifier.classify_derivation(&text) {
                PathKind::OtherBuild(reason) => reason.is_uncertain(),
                kind => kind != PathKind::Shell,
            };
            if is_tool {
                let names: Vec<String> = names.into_iter().map(str::to_owned).collect();
                let outputs = store.outputs_named(&input, &names).ok()?;
                tools.extend(outputs.unwrap_or_default());
            } else if !allows_substitutes(&text) && seen.insert(input) {
                // Nix builds it in any case, and so needs its inputs.
                todo.push(text);
            }
        }
    }
    Some(tools.into_iter().collect())
}

/// Why a derivation builds no package. `None` if it does, or if only the machine that builds it can tell.
pub(super) fn no_package_reason(derivation: &StorePath) -> Option<NoPackageReason> {
    let store = LocalStore::assumed();
    let text = store.derivation(derivation)?;
    match PathClassifier::new(&store).classify_derivation(&text) {
        PathKind::OtherBuild(reason) if !reason.is_uncertain() => Some(reason),
        _ => None,
    }
}

/// Whether this machine has the path from some cache.
pub(super) fn is_fetched_here(path: &StorePath) -> bool {
    let found =
        LocalStore::assumed().valid_paths(&BTreeSet::from([path.clone()]), QueryExtent::Paths);
    let mut paths = found.into_iter().flatten();
    paths.any(|valid| valid.is_fetched_with_key(|_| true))
}

pub(super) struct KeptHere {
    pub(super) why: String,
    /// What would share its later builds.
    pub(super) remedy: Option<String>,
    /// A reference that `push` sends only as an argument.
    pub(super) kept_reference: Option<StorePath>,
}

/// Why automatic pushes leave out a path that was built on this machine, if it may contain secrets.
pub(super) fn why_kept_here(
    path: &StorePath,
    packages_only: bool,
    upstream: UpstreamKeys,
) -> Result<Option<KeptHere>, NixError> {
    let store = LocalStore::system();
    let mut found = store.query(&BTreeSet::from([path.clone()]), QueryExtent::Paths)?;
    let Some(valid) = found.paths.pop().map(ValidPath::from) else {
        return Ok(None);
    };
    if valid.built_at().is_none() {
        return Ok(None);
    }
    let gatherer = gather_offline(&store, valid, packages_only, upstream)?;
    let decision = gatherer.decide().swap_remove(0);
    let attributes = &gatherer.inputs.paths[0].attributes;
    Ok(match (decision.kept_by, attributes.kind) {
        (Some(origin), _) => {
            let why = gatherer.explain_kept(0, origin);
            let origin = &gatherer.inputs.paths[origin];
            let closure =
                store.valid_paths(&BTreeSet::from([path.clone()]), QueryExtent::Closure)?;
            let is_reference =
                origin.path != *path && closure.iter().any(|valid| valid.info.path == origin.path);
            Some(KeptHere {
                why,
                remedy: origin
                    .attributes
                    .personal_file
                    .as_ref()
                    .map(PersonalFile::remedy),
                kept_reference: is_reference.then(|| origin.path.clone()),
            })
        }
        (None, kind @ (PathKind::OtherBuild(_) | PathKind::Shell | PathKind::Download))
            if packages_only && decision.action != PushAction::Send =>
        {
            let why = format!(
                "--packages-only leaves it out: {}",
                explain_no_package(attributes)
            );
            let is_unread = kind == PathKind::OtherBuild(NoPackageReason::MissingDerivation);
            let remedy = (kind != PathKind::Shell && !is_unread).then(|| SET_ATTRIBUTE.to_owned());
            Some(KeptHere {
                why,
                remedy,
                kept_reference: None,
            })
        }
        (None, _) => None,
    })
}

pub(super) const SET_ATTRIBUTE: &str = "give its derivation `atticNodePublish = true`";
