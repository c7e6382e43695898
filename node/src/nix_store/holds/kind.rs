//! Finds the [`Kind`] of a path, by its derivation and its files. Blocking.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use attic_store::{PathInfo, StorePath};

use crate::nix_store::derivation::{download, has_src, inputs, is_shell, prefers_local, sources};
use crate::nix_store::holds::facts::Kind;
use crate::nix_store::holds::inputs::{Input, Inputs};
use crate::nix_store::input_store::{InputStore, ValidPath};

/// Looks at the paths of one store.
pub struct Classifier<'a, S> {
    store: &'a S,
    /// For each derivation that was read as an input, its output if that is a download.
    downloads: BTreeMap<StorePath, Option<StorePath>>,
}

impl<'a, S: InputStore> Classifier<'a, S> {
    /// Reads nothing yet.
    pub fn new(store: &'a S) -> Self {
        Classifier {
            store,
            downloads: BTreeMap::new(),
        }
    }

    /// Sets the kind of a path, and the facts that depend on its files.
    pub(super) fn classify(&mut self, input: &mut Input) {
        let text = input.derivation_text(self.store);
        let is_local = text.as_deref().is_some_and(prefers_local);
        let is_text = match input.valid.as_deref() {
            Some(valid) => self.is_small_text(&valid.info),
            // Nix has collected it. A hold from before that shows that it was no tooling.
            None => is_local && !input.facts.was_held_for,
        };
        let kind = match (input.valid.as_deref(), &text) {
            (Some(valid), _) if self.has_build_variables(&valid.info) => Kind::Shell,
            (valid, Some(text)) => self.by_attributes(text, is_text, |path| {
                valid.is_some_and(|valid| valid.info.references.contains(path))
            }),
            (Some(valid), None) => self.by_files(valid, is_text),
            (None, None) => Kind::Package,
        };
        input.facts.kind = kind;
        input.facts.prefers_local = is_local;
        input.facts.may_be_tooling = match kind {
            Kind::Source => is_text,
            Kind::Package | Kind::Generated => is_text && input.are_inputs_known,
            Kind::Tree | Kind::Download | Kind::Shell => false,
        };
    }

    /// The kind of a valid path.
    pub fn of_path(&mut self, valid: ValidPath) -> Kind {
        let input = &mut Inputs::of(vec![valid]).all[0];
        self.classify(input);
        input.facts.kind
    }

    /// The kind of a derivation's outputs, if they turn out to be a little text that names all inputs.
    pub fn of_unbuilt(&mut self, derivation: &str) -> Kind {
        self.by_attributes(derivation, true, |_| true)
    }

    /// The derivations among these that a shell names, perhaps through generated files. Nix writes the
    /// derivation of a shell before it builds the inputs, which may be pushed long before the shell.
    pub(super) fn named_by_shells(
        &mut self,
        derivations: BTreeSet<StorePath>,
    ) -> Result<BTreeSet<StorePath>, S::Error> {
        let mut inputs_of = BTreeMap::new();
        let mut todo = Vec::new();
        let mut seen = BTreeSet::new();
        let mut round = derivations.clone();
        while !round.is_empty() {
            let mut users = self.store.referrers(&round)?;
            users.retain(|user| user.name().ends_with(".drv") && seen.insert(user.clone()));
            round.clear();
            for user in users {
                let text = self.store.derivation(&user).unwrap_or_default();
                match self.of_unbuilt(&text) {
                    Kind::Shell => todo.extend(self.input_derivations(&text)),
                    Kind::Generated => {
                        inputs_of.insert(user.clone(), self.input_derivations(&text));
                        round.insert(user);
                    }
                    Kind::Package | Kind::Download | Kind::Source | Kind::Tree => {}
                }
            }
        }
        let mut named = BTreeSet::new();
        while let Some(derivation) = todo.pop() {
            todo.extend(inputs_of.remove(&derivation).unwrap_or_default());
            named.insert(derivation);
        }
        Ok(&named & &derivations)
    }

    fn by_attributes(
        &mut self,
        derivation: &str,
        is_text: bool,
        refers_to: impl Fn(&StorePath) -> bool,
    ) -> Kind {
        if is_shell(derivation) {
            Kind::Shell
        } else if download(derivation).is_some() {
            Kind::Download
        } else if prefers_local(derivation)
            || (is_text && !self.has_source_code(derivation, refers_to))
        {
            Kind::Generated
        } else {
            Kind::Package
        }
    }

    /// For a source, and for a build whose derivation this store lacks, as that of a remote builder does.
    fn by_files(&self, valid: &ValidPath, is_text: bool) -> Kind {
        let is_directory = self.is_directory(&valid.info.path);
        let is_addressed = valid.is_content_addressed(&self.store.store_dir());
        match &valid.info.deriver {
            None if is_addressed && is_directory => Kind::Tree,
            None if is_addressed => Kind::Source,
            // Other paths of this name are directories.
            Some(deriver) if deriver.name().ends_with("-env.drv") && !is_directory => Kind::Shell,
            Some(_) if valid.info.ca.is_some() && valid.info.references.is_empty() => {
                Kind::Download
            }
            _ if is_text => Kind::Generated,
            _ => Kind::Package,
        }
    }

    /// Whether a tree or a download is among its direct inputs. One that the output `refers_to` counts
    /// only beside a `src`, since a dotfile may name a theme, and a script the working tree.
    fn has_source_code(
        &mut self,
        derivation: &str,
        refers_to: impl Fn(&StorePath) -> bool,
    ) -> bool {
        let has_src = has_src(derivation);
        let counts = |path: &StorePath| has_src || !refers_to(path);
        let mut sources = sources(derivation).filter_map(|path| self.parse(path));
        if sources.any(|path| counts(&path) && self.is_directory(&path)) {
            return true;
        }
        let store = self.store;
        let read = |input: &StorePath| {
            let text = store.derivation(input)?;
            StorePath::parse_full(&store.store_dir(), download(&text)?).ok()
        };
        self.input_derivations(derivation).into_iter().any(|input| {
            let download = self.downloads.entry(input).or_insert_with_key(read);
            download.as_ref().is_some_and(counts)
        })
    }

    /// Whether it is a file into which its build has written its own variables, as `mkShell` and its
    /// many imitations do.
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
        ["NIX_BUILD_TOP=", "NIX_STORE=", "out="]
            .iter()
            .all(|assignment| {
                let mut words = text.split([' ', '\n']);
                words.any(|word| word.starts_with(assignment))
            })
    }

    /// A NarSize of 0 stands for an output that Nix has yet to build, and which may be one.
    fn is_small_text(&self, info: &PathInfo) -> bool {
        match info.nar_size {
            0 => true,
            1..=TEXT_LEN_MAX => has_only_text(&self.store.location(&info.path)).unwrap_or(false),
            _ => false,
        }
    }

    fn is_directory(&self, path: &StorePath) -> bool {
        let metadata = self.store.location(path).symlink_metadata();
        metadata.is_ok_and(|metadata| metadata.is_dir())
    }

    fn input_derivations(&self, derivation: &str) -> Vec<StorePath> {
        let inputs = inputs(derivation).into_iter();
        inputs.filter_map(|(path, _)| self.parse(path)).collect()
    }

    fn parse(&self, path: &str) -> Option<StorePath> {
        StorePath::parse_full(&self.store.store_dir(), path).ok()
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

/// UTF-8, UTF-16 with its mark, or an encoding of single bytes.
fn is_text(bytes: &[u8]) -> bool {
    if str::from_utf8(bytes).is_ok() {
        return !bytes.contains(&0);
    }
    let is_printed = |byte: &u8| !byte.is_ascii_control() || b"\t\n\x0c\r\x1b".contains(byte);
    matches!(bytes, [0xff, 0xfe, _, 0, ..] | [0xfe, 0xff, 0, ..]) || bytes.iter().all(is_printed)
}

/// Of the NAR. Twice the size of `stdenv`'s setup script.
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
