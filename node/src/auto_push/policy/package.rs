//! Decides whether a derivation builds a *package*, that is, builds from source code. Other builds are not
//! pushed by themselves, since they may contain settings and passwords. Blocks on the Nix store.
//!
//! The outputs are never read: a password can be compiled, compressed or packed into an image. So all outputs get the
//! same result, before and after the build.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use attic_store::StorePath;

use crate::auto_push::policy::attributes::NoPackageReason;
use attic_store::derivation::{
    fixed_output_path, inputs, named_outputs, prefers_local, sources, src_values,
};
use attic_store::nix_store_reader::{NixStoreReader, QueryExtent, ValidPath};

/// Checks the derivations of one store, and remembers what it has read there.
pub(super) struct PackageDetector<'a, S> {
    store: &'a S,
    /// The result of every query of the store; `None` for a path that is not valid.
    known: BTreeMap<StorePath, Option<Arc<ValidPath>>>,
}

/// How a direct input of a derivation came into the store. `Evaluation` means that Nix copied it from local files.
enum InputOrigin {
    Evaluation,
    Download,
    /// It was built from the derivation with this text.
    Build(String),
    Unknown,
}

impl<'a, S: NixStoreReader> PackageDetector<'a, S> {
    /// `known` has earlier replies of the store, since a query may have to run Nix.
    pub(super) fn new(store: &'a S, known: BTreeMap<StorePath, Option<Arc<ValidPath>>>) -> Self {
        PackageDetector { store, known }
    }

    /// Succeeds if the derivation builds a package. The caller must have ruled out a fixed-output derivation.
    pub(super) fn check(&mut self, derivation: &str) -> Result<(), NoPackageReason> {
        // Nixpkgs sets `preferLocalBuild` on trivial builds, such as those that write a configuration file.
        if prefers_local(derivation) {
            return Err(NoPackageReason::PrefersLocal);
        }
        let values = src_values(derivation);
        if values.is_empty() {
            return Err(NoPackageReason::NoSrc);
        }
        for src in &values {
            self.check_src(derivation, src)?;
        }
        Ok(())
    }

    /// Checks that `src` is source code: a download or a directory. A single local file may well be a file of settings.
    fn check_src(&mut self, derivation: &str, src: &str) -> Result<(), NoPackageReason> {
        let (path, subpath) = self.split(src).ok_or(NoPackageReason::SrcIsNotSourceCode)?;
        let location = self.store.location(&path);
        let is_folder = is_directory(&location) && is_directory(&location.join(subpath));
        let is_source_code = match self.origin(derivation, &path) {
            InputOrigin::Download => true,
            InputOrigin::Evaluation => is_folder,
            // The derivations alone can rule it out, so a machine that has not built `src` gets the same answer.
            InputOrigin::Build(src_derivation)
                if !self.prepares_source_code(&src_derivation, &BTreeSet::new()) =>
            {
                false
            }
            InputOrigin::Build(src_derivation) => {
                let valid = self.query(&path).ok_or(NoPackageReason::MissingSrc)?;
                is_folder && self.prepares_source_code(&src_derivation, &valid.info.references)
            }
            InputOrigin::Unknown => return Err(NoPackageReason::MissingSrc),
        };
        if !is_source_code {
            return Err(NoPackageReason::SrcIsNotSourceCode);
        }
        Ok(())
    }

    /// Whether a derivation that makes another's `src` only patches or trims a source tree or a download. An input
    /// among the output's `references` does not count: it is only linked, as a folder of settings may link to a theme.
    fn prepares_source_code(&mut self, derivation: &str, references: &BTreeSet<StorePath>) -> bool {
        // A build from a package is usually a wrapper that adds settings.
        let may_be_package = !prefers_local(derivation) && !src_values(derivation).is_empty();
        if may_be_package {
            return false;
        }
        for path in self.direct_inputs(derivation).difference(references) {
            match self.origin(derivation, path) {
                InputOrigin::Download => return true,
                InputOrigin::Evaluation if is_directory(&self.store.location(path)) => return true,
                InputOrigin::Evaluation | InputOrigin::Build(_) | InputOrigin::Unknown => {}
            }
        }
        false
    }

    /// The sources of a derivation, and the downloads among its inputs.
    fn direct_inputs(&self, derivation: &str) -> BTreeSet<StorePath> {
        let source_paths = sources(derivation).filter_map(|path| self.store.parse_path(path));
        let mut paths: BTreeSet<StorePath> = source_paths.collect();
        for (input, _) in inputs(derivation) {
            if let Some(input) = self.store.parse_path(input)
                && let Some(text) = self.store.derivation(&input)
                && let Some(output) = fixed_output_path(&text)
            {
                paths.extend(self.store.parse_path(output));
            }
        }
        paths
    }

    fn origin(&mut self, derivation: &str, path: &StorePath) -> InputOrigin {
        let full = path.full(&self.store.store_dir());
        let input_derivations = inputs(derivation);
        if !sources(derivation).any(|source| source == full) {
            // The name of an output begins with that of its derivation, so few have to be read.
            let text = input_derivations
                .into_iter()
                .filter_map(|(input, _)| self.store.parse_path(input))
                .filter(|input| {
                    path.name()
                        .starts_with(input.name().trim_end_matches(".drv"))
                })
                .filter_map(|input| self.store.derivation(&input))
                .find(|text| named_outputs(text).iter().any(|(_, made)| *made == full));
            return InputOrigin::of_build(text);
        }
        if !input_derivations.is_empty() {
            return InputOrigin::Evaluation;
        }
        // Without input derivations, this may be a resolved derivation, in which Nix has replaced content-addressed
        // inputs by their outputs and lists them as sources. Only the path's deriver can tell.
        let Some(valid) = self.query(path) else {
            return InputOrigin::Unknown;
        };
        match &valid.info.deriver {
            Some(deriver) => InputOrigin::of_build(self.store.derivation(deriver)),
            None => InputOrigin::Evaluation,
        }
    }

    /// Looks up a path. It is also `None` if the store cannot be read, which keeps the build on this machine.
    fn query(&mut self, path: &StorePath) -> Option<Arc<ValidPath>> {
        let store = self.store;
        let found = self.known.entry(path.clone()).or_insert_with(|| {
            let valid = store.valid_paths(&BTreeSet::from([path.clone()]), QueryExtent::Paths);
            valid.ok()?.pop().map(Arc::new)
        });
        found.clone()
    }

    /// Splits a file's path in the store into its store path and the rest.
    fn split<'b>(&self, path: &'b str) -> Option<(StorePath, &'b str)> {
        let in_store = path
            .strip_prefix(self.store.store_dir().as_str())?
            .strip_prefix('/')?;
        let (name, subpath) = in_store.split_once('/').unwrap_or((in_store, ""));
        Some((name.parse().ok()?, subpath.trim_start_matches('/')))
    }
}

impl InputOrigin {
    fn of_build(derivation: Option<String>) -> Self {
        match derivation {
            Some(text) if fixed_output_path(&text).is_some() => Self::Download,
            Some(text) => Self::Build(text),
            None => Self::Unknown,
        }
    }
}

/// Whether `location` is a directory. A symbolic link is not followed.
pub(super) fn is_directory(location: &Path) -> bool {
    let metadata = location.symlink_metadata();
    metadata.is_ok_and(|metadata| metadata.is_dir())
}
