//! Classifies a store path ([`PathKind`]) by its derivation and files, for automatic pushes. A package is safe to send.
//! A development shell or another build, such as a dotfile, may contain secrets. A build with a private input is held
//! back, unless that input is tooling. Blocks on the Nix store.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use attic_store::{PathInfo, StorePath};

use crate::auto_push::policy::attributes::{NoPackageReason, PathKind};
use crate::auto_push::policy::inputs::{BuildInput, InputGraph};
use crate::auto_push::policy::package::{PackageDetector, is_directory};
use crate::auto_push::policy::working_tree::find_personal_file;
use attic_store::derivation::{
    fixed_output_path, inputs, is_shell, prefers_local, publish_attribute,
};
use attic_store::nix_store_reader::{NixStoreReader, ValidPath};

/// Classifies the paths of one Nix store.
pub struct PathClassifier<'a, S> {
    store: &'a S,
    packages: PackageDetector<'a, S>,
}

impl<'a, S: NixStoreReader> PathClassifier<'a, S> {
    /// Creates a classifier without reading anything yet.
    pub fn new(store: &'a S) -> Self {
        PathClassifier::for_inputs(store, &InputGraph::default())
    }

    /// Creates a classifier that does not query the store again for the paths that `inputs` has loaded.
    pub(super) fn for_inputs(store: &'a S, inputs: &InputGraph) -> Self {
        PathClassifier {
            store,
            packages: PackageDetector::new(store, inputs.known.clone()),
        }
    }

    /// Sets the kind of a path, and the attributes that depend on its files. `valid` is its entry in Nix's database.
    pub(super) fn classify(&mut self, input: &mut BuildInput) {
        let drv = input.derivation_text(self.store);
        let valid = input.valid.as_deref();
        let is_text = match valid {
            Some(valid) => self.is_small_text(&valid.info),
            // Nix has deleted the files. A `preferLocalBuild` output is probably text, but this guess must not release
            // a build that the path has held back before.
            None => {
                drv.as_deref().is_some_and(prefers_local) && !input.attributes.has_blocked_build
            }
        };
        // A derivation may name a file by its hash although a user has added it, as with `requireFile`.
        let is_added_by_hand = valid.is_some_and(|valid| valid.info.deriver.is_none())
            && drv.as_deref().and_then(fixed_output_path).is_some();
        let kind = match (valid, &drv) {
            (Some(valid), _) if self.has_build_variables(&valid.info) => PathKind::Shell,
            _ if is_added_by_hand => self.source_kind(&input.path),
            (_, Some(drv)) => self.classify_derivation(drv),
            (Some(valid), None) => self.classify_without_derivation(valid),
            (None, None) => PathKind::OtherBuild(NoPackageReason::MissingDerivation),
        };
        input.attributes.kind = kind;
        input.attributes.is_unshared = drv.as_deref().and_then(publish_attribute) == Some(false);
        if kind == PathKind::Tree && !input.attributes.is_signed {
            input.attributes.personal_file = find_personal_file(&self.store.location(&input.path));
        }
        input.attributes.is_small_text = is_text;
        // A build is tooling only if it was made from tooling and public paths, so all its inputs must be known.
        input.attributes.may_be_tooling = match kind {
            PathKind::Source => is_text && !is_added_by_hand && !input.attributes.is_fetched,
            PathKind::Package | PathKind::OtherBuild(_) => is_text && input.are_inputs_known,
            PathKind::Tree | PathKind::Download | PathKind::Shell => false,
        };
    }

    /// The kind of all outputs of a derivation, whether they are built or not.
    pub fn classify_derivation(&mut self, derivation: &str) -> PathKind {
        if is_shell(derivation) {
            return PathKind::Shell;
        }
        if publish_attribute(derivation) == Some(true) {
            return PathKind::Package;
        }
        if fixed_output_path(derivation).is_some() {
            return PathKind::Download;
        }
        match self.packages.check(derivation) {
            Ok(()) => PathKind::Package,
            Err(reason) => PathKind::OtherBuild(reason),
        }
    }

    /// The `derivations` that a shell uses, directly or through builds that are not packages. Their outputs may be the
    /// shell's own files, with its secrets. This works before the shell is built, as Nix writes its derivation first.
    pub(super) fn named_by_shells(
        &mut self,
        derivations: BTreeSet<StorePath>,
    ) -> Result<BTreeSet<StorePath>, S::Error> {
        let mut inputs_of = BTreeMap::new();
        let mut todo = Vec::new();
        let mut seen = BTreeSet::new();
        let mut round = derivations.clone();
        // First walk up through the referrers to the shells. A build that may be a package (`is_uncertain`) stops this.
        while !round.is_empty() {
            let mut users = self.store.referrers(&round)?;
            users.retain(|user| user.name().ends_with(".drv") && seen.insert(user.clone()));
            round.clear();
            for user in users {
                let text = self.store.derivation(&user).unwrap_or_default();
                match self.classify_derivation(&text) {
                    PathKind::Shell => todo.extend(self.input_derivations(&text)),
                    PathKind::OtherBuild(reason) if !reason.is_uncertain() => {
                        inputs_of.insert(user.clone(), self.input_derivations(&text));
                        round.insert(user);
                    }
                    PathKind::OtherBuild(_)
                    | PathKind::Package
                    | PathKind::Download
                    | PathKind::Source
                    | PathKind::Tree => {}
                }
            }
        }
        // Then walk down again from those shells, along the edges that were recorded.
        let mut named = BTreeSet::new();
        while let Some(derivation) = todo.pop() {
            todo.extend(inputs_of.remove(&derivation).unwrap_or_default());
            named.insert(derivation);
        }
        Ok(&named & &derivations)
    }

    /// Classifies a file (`Source`) or directory (`Tree`) that evaluation has added, or a build whose `.drv` file is
    /// missing. Such a build is never a `Download`, as it could equally come from a content-addressed derivation.
    fn classify_without_derivation(&self, valid: &ValidPath) -> PathKind {
        let path = &valid.info.path;
        let is_directory = is_directory(&self.store.location(path));
        match &valid.info.deriver {
            None if valid.is_content_addressed(&self.store.store_dir()) => self.source_kind(path),
            // `nix develop` names its derivation this way. Other outputs with such a name are directories.
            Some(deriver) if deriver.name().ends_with("-env.drv") && !is_directory => {
                PathKind::Shell
            }
            _ => PathKind::OtherBuild(NoPackageReason::MissingDerivation),
        }
    }

    fn source_kind(&self, path: &StorePath) -> PathKind {
        if is_directory(&self.store.location(path)) {
            PathKind::Tree
        } else {
            PathKind::Source
        }
    }

    /// Whether the path is a file into which its build has dumped its variables, as `mkShell` and its imitations do.
    /// Such a file refers to itself, through `out=`.
    fn has_build_variables(&self, info: &PathInfo) -> bool {
        let file = self.store.location(&info.path);
        if info.nar_size > SHELL_LEN_MAX
            || !info.references.contains(&info.path)
            || file.is_symlink()
        {
            return false;
        }
        let bytes = fs::read(file).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let assigns = |prefix: &str| text.split([' ', '\n']).any(|word| word.starts_with(prefix));
        assigns("NIX_BUILD_TOP=") && assigns("NIX_STORE=") && assigns("out=")
    }

    fn is_small_text(&self, info: &PathInfo) -> bool {
        // A NarSize of 0 stands for an output that Nix has yet to build. Its files say nothing so far.
        (1..=TEXT_LEN_MAX).contains(&info.nar_size)
            && has_only_text(&self.store.location(&info.path)).unwrap_or(false)
    }

    fn input_derivations(&self, derivation: &str) -> Vec<StorePath> {
        let inputs = inputs(derivation).into_iter();
        inputs
            .filter_map(|(path, _)| self.store.parse_path(path))
            .collect()
    }
}

/// A symbolic link counts as text, and is not followed.
fn has_only_text(root: &Path) -> io::Result<bool> {
    let mut todo = vec![root.to_owned()];
    while let Some(path) = todo.pop() {
        let metadata = path.symlink_metadata()?;
        if metadata.is_dir() {
            for entry in fs::read_dir(&path)? {
                todo.push(entry?.path());
            }
        } else if metadata.is_file() && !is_text(&fs::read(&path)?) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Accepts UTF-8 without NUL, UTF-16 with a byte order mark, and other bytes without unusual control characters.
fn is_text(bytes: &[u8]) -> bool {
    if str::from_utf8(bytes).is_ok() {
        return !bytes.contains(&0);
    }
    let is_printed = |byte: &u8| !byte.is_ascii_control() || b"\t\n\x0c\r\x1b".contains(byte);
    matches!(bytes, [0xff, 0xfe, _, 0, ..] | [0xfe, 0xff, 0, ..]) || bytes.iter().all(is_printed)
}

/// The largest NAR that counts as small text. It is twice the size of `stdenv`'s setup script.
const TEXT_LEN_MAX: u64 = 128 << 10;
/// Linux gives a process about 2 MiB of variables.
const SHELL_LEN_MAX: u64 = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_may_have_any_usual_encoding() {
        for text in [
            &b""[..],
            b"PS1='\x01\x1b[1m\x02'",
            b"Gr\xfc\xdfe\r\n",
            b"\xff\xfea\0",
        ] {
            assert!(is_text(text), "{text:?}");
        }
        for other in [&b"\x7fELF\x02\x01\x01\0"[..], b"\x1f\x8b\x08"] {
            assert!(!is_text(other), "{other:?}");
        }
    }
}
