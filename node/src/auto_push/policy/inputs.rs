//! Finds the paths that builds were made with, so that an automatic push can hold a build back if one was private or
//! quarantined. References are not enough: a linker can copy from an input and keep no reference. The search ends at
//! published paths, which the cache or an upstream has. It goes in rounds, between which the caller finds out which of
//! the new paths are published. Blocks on the Nix store.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use attic_store::{NarHash, PathInfo, StorePath};

use crate::api::path_filter::UpstreamKeys;
use crate::auto_push::policy::attributes::PathAttributes;
use crate::auto_push::queue::DirectInputs;
use attic_store::derivation::{inputs, named_outputs, prefers_local, sources};
use attic_store::nix_store_reader::{NixStoreReader, QueryExtent, ValidPath};

/// A path of a push, or one that it was made with.
#[derive(Debug)]
pub struct BuildInput {
    pub path: StorePath,
    /// `None` if the contents that were used are unknown, since Nix has deleted or replaced them.
    pub valid: Option<Arc<ValidPath>>,
    /// The derivation through which another build has named this path as an input.
    pub derivation: Option<StorePath>,
    /// The attributes that are gathered so far.
    pub attributes: PathAttributes,
    /// Whether [`PathAttributes::inputs`] is complete.
    pub(super) are_inputs_known: bool,
    /// When the path was built or, if `valid` is `None`, when a build used it. `None` if that was on another machine.
    built_at: Option<u64>,
}

/// The paths of a push, and their inputs as far as they were followed.
#[derive(Debug, Default)]
pub struct InputGraph {
    /// The paths, which refer to each other by index. Those of the push come first, in their order.
    pub paths: Vec<BuildInput>,
    /// The index of each path, by the path and by whether its contents are known. A path occurs twice if Nix has
    /// replaced it: with its present contents, and with the unknown ones that an earlier build has used.
    indices: BTreeMap<(StorePath, bool), usize>,
    /// The result of every query of the store; `None` for a path that is not valid.
    pub(super) known: BTreeMap<StorePath, Option<Arc<ValidPath>>>,
    /// The outputs of the derivations that were read as inputs, by their names.
    outputs: BTreeMap<StorePath, BTreeMap<String, StorePath>>,
    /// The inputs that the queue has saved for builds that are held back. They are used if the derivation is gone.
    pub(super) saved_inputs: BTreeMap<StorePath, DirectInputs>,
}

impl BuildInput {
    /// The NAR hash. Unknown contents get one that no NAR has, so that they are never taken for any known version.
    pub fn nar_hash(&self) -> NarHash {
        let valid = self.valid.as_ref();
        valid.map_or_else(|| NarHash::of(b""), |valid| valid.info.nar_hash)
    }

    /// Nix's metadata, as far as that is known.
    pub fn info(&self) -> PathInfo {
        match &self.valid {
            Some(valid) => valid.info.clone(),
            None => PathInfo::new(self.path.clone(), self.nar_hash(), 0),
        }
    }

    pub(super) fn is_from(&self, upstream: &UpstreamKeys) -> bool {
        let valid = self.valid.as_ref();
        valid.is_some_and(|valid| valid.is_fetched_with_key(|name| upstream.has_name(name)))
    }

    pub(super) fn derivations(&self) -> impl Iterator<Item = &StorePath> {
        let deriver = self.valid.iter().flat_map(|valid| &valid.info.deriver);
        deriver.chain(&self.derivation)
    }

    pub(super) fn derivation_text(&self, store: &impl NixStoreReader) -> Option<String> {
        self.derivations().find_map(|path| store.derivation(path))
    }
}

impl InputGraph {
    /// Begins with the paths of a push. References to other paths are ignored.
    pub fn from_paths(paths: Vec<ValidPath>) -> Self {
        let mut inputs = Self::default();
        let paths: Vec<Arc<ValidPath>> = paths.into_iter().map(Arc::new).collect();
        for valid in &paths {
            let known = Some(Arc::clone(valid));
            inputs.index_or_insert(valid.info.path.clone(), known, None);
        }
        for (input, valid) in inputs.paths.iter_mut().zip(paths) {
            let index = |path: &StorePath| inputs.indices.get(&(path.clone(), true)).copied();
            input.attributes.references = valid.info.references.iter().filter_map(index).collect();
            inputs.known.insert(input.path.clone(), Some(valid));
        }
        inputs
    }

    /// Adds the inputs of the unpublished paths of a round, with their runtime closures. Returns the new indices, which
    /// are the next round.
    ///
    /// An input with unknown contents cannot be compared with published ones, so its own inputs are followed without
    /// waiting for a round. That is skipped if only a build on another machine has used it, since this store never
    /// needed it. But one with `preferLocalBuild` is always followed. It is probably a small script, which does not
    /// count as private if all of its own inputs are shown to be public.
    pub(super) fn follow_inputs<S: NixStoreReader>(
        &mut self,
        store: &S,
        round: Range<usize>,
    ) -> Result<Range<usize>, S::Error> {
        let next_round_start = self.paths.len();
        let is_unpublished =
            |input: &BuildInput| input.valid.is_some() && !input.attributes.is_published;
        let is_followed_at_once = |input: &BuildInput| {
            let prefers_local_build = || {
                input
                    .derivation_text(store)
                    .is_some_and(|text| prefers_local(&text))
            };
            input.valid.is_none() && (input.built_at.is_some() || prefers_local_build())
        };
        let mut indices: Vec<_> = round.filter(|i| is_unpublished(&self.paths[*i])).collect();
        while !indices.is_empty() {
            let mut builds = Vec::new();
            for index in indices {
                let input = &self.paths[index];
                // If Nix has collected the derivation, the queue may still know the inputs from an earlier attempt.
                let direct = match input.derivation_text(store) {
                    Some(text) => {
                        let direct = self.direct_inputs(store, &text);
                        self.paths[index].are_inputs_known = has_all_outputs(&direct, &text);
                        Some(direct)
                    }
                    None => self.saved_inputs.get(&input.path).cloned(),
                };
                builds.push((index, direct.unwrap_or_default()));
            }
            self.load_closures(store, builds.iter().flat_map(|(_, direct)| direct.keys()))?;
            let first_added = self.paths.len();
            for (build, direct) in builds {
                for (path, derivation) in direct {
                    self.add_input(build, path, derivation);
                }
            }
            indices = (first_added..self.paths.len())
                .filter(|index| is_followed_at_once(&self.paths[*index]))
                .collect();
        }
        Ok(next_round_start..self.paths.len())
    }

    /// The direct inputs of derivations, minus `except`, with their closures. A push reports them as used, so that a
    /// compiler does not expire from the cache while builds need it.
    pub fn used_by<S: NixStoreReader>(
        &mut self,
        store: &S,
        derivations: &BTreeSet<StorePath>,
        except: &BTreeSet<StorePath>,
    ) -> Result<BTreeSet<StorePath>, S::Error> {
        let mut used = BTreeSet::new();
        for text in derivations.iter().filter_map(|path| store.derivation(path)) {
            used.extend(self.direct_inputs(store, &text).into_keys());
        }
        used.retain(|path| !except.contains(path));
        self.load_closures(store, used.iter())?;
        let mut todo: Vec<StorePath> = used.iter().cloned().collect();
        while let Some(path) = todo.pop() {
            if let Some(Some(valid)) = self.known.get(&path) {
                let references = valid.info.references.iter().cloned();
                todo.extend(references.filter(|path| used.insert(path.clone())));
            }
        }
        Ok(used)
    }

    /// Returns a derivation's sources, and the outputs that it uses, each with the derivation that makes it.
    pub(super) fn direct_inputs(
        &mut self,
        store: &impl NixStoreReader,
        derivation: &str,
    ) -> DirectInputs {
        let store_dir = store.store_dir();
        let parse = |path: &str| StorePath::parse_full(&store_dir, path).ok();
        let source_paths = sources(derivation).filter_map(parse);
        let mut direct: DirectInputs = source_paths.map(|path| (path, None)).collect();
        for (input, names) in inputs(derivation) {
            let Some(input) = parse(input) else {
                continue;
            };
            let outputs = self.outputs.entry(input.clone()).or_insert_with(|| {
                let text = store.derivation(&input).unwrap_or_default();
                let outputs = named_outputs(&text).into_iter();
                outputs
                    .filter_map(|(name, path)| Some((name.to_owned(), parse(path)?)))
                    .collect()
            });
            for output in names.iter().filter_map(|name| outputs.get(*name)) {
                direct.insert(output.clone(), Some(input.clone()));
            }
        }
        direct
    }

    fn load_closures<'a, S: NixStoreReader>(
        &mut self,
        store: &S,
        paths: impl Iterator<Item = &'a StorePath>,
    ) -> Result<(), S::Error> {
        let new = paths.filter(|path| !self.known.contains_key(path));
        let new: BTreeSet<StorePath> = new.cloned().collect();
        if new.is_empty() {
            return Ok(());
        }
        let valid = store.valid_paths(&new, QueryExtent::Closure)?;
        self.known.extend(new.into_iter().map(|path| (path, None)));
        for valid in valid {
            self.known
                .insert(valid.info.path.clone(), Some(Arc::new(valid)));
        }
        Ok(())
    }

    /// Adds an input of the path at index `build`, and the input's runtime closure.
    fn add_input(&mut self, build: usize, path: StorePath, derivation: Option<StorePath>) {
        let used_at = self.paths[build].built_at;
        // An input that became valid after the build may have other contents now, unless it is content-addressed.
        let is_replaced = |valid: &ValidPath| {
            valid.info.ca.is_none() && used_at.is_some() && valid.registration.at > used_at
        };
        let valid = self.known.get(&path).cloned().flatten();
        let valid = valid.filter(|valid| !is_replaced(valid));
        let mut next = self.paths.len();
        let index = self.index_or_insert(path, valid, used_at);
        self.paths[build].attributes.inputs.push(index);
        let input = &mut self.paths[index];
        input.derivation = input.derivation.take().or(derivation);
        // `paths` serves as the work list: each path that was just appended gets its references appended in turn.
        while let Some(input) = self.paths.get(next) {
            let valid = input.valid.clone();
            for reference in valid.iter().flat_map(|valid| &valid.info.references) {
                let valid = self.known.get(reference).cloned().flatten();
                let index = self.index_or_insert(reference.clone(), valid, used_at);
                self.paths[next].attributes.references.push(index);
            }
            next += 1;
        }
    }

    fn index_or_insert(
        &mut self,
        path: StorePath,
        valid: Option<Arc<ValidPath>>,
        used_at: Option<u64>,
    ) -> usize {
        let key = (path.clone(), valid.is_some());
        *self.indices.entry(key).or_insert_with(|| {
            self.paths.push(BuildInput {
                attributes: PathAttributes::default(),
                are_inputs_known: false,
                derivation: None,
                built_at: valid.as_ref().map_or(used_at, |valid| valid.built_at()),
                path,
                valid,
            });
            self.paths.len() - 1
        })
    }
}

/// Whether `direct` has every output that the derivation uses. A content-addressed input does not name its paths.
fn has_all_outputs(direct: &DirectInputs, derivation: &str) -> bool {
    let inputs = inputs(derivation);
    let used: usize = inputs.iter().map(|(_, names)| names.len()).sum();
    direct.values().flatten().count() == used
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use attic_store::{StoreDir, StorePathHash};

    use super::*;
    use attic_store::nix_store_reader::PathRegistration;

    #[derive(Default)]
    struct FakeStore {
        derivations: BTreeMap<StorePath, String>,
        valid: BTreeMap<StorePath, ValidPath>,
    }

    impl NixStoreReader for FakeStore {
        type Error = !;

        fn store_dir(&self) -> StoreDir {
            StoreDir::default()
        }

        fn derivation(&self, path: &StorePath) -> Option<String> {
            self.derivations.get(path).cloned()
        }

        fn location(&self, _: &StorePath) -> PathBuf {
            PathBuf::new()
        }

        fn log_dir(&self) -> PathBuf {
            PathBuf::new()
        }

        fn referrers(&self, _: &BTreeSet<StorePath>) -> Result<BTreeSet<StorePath>, !> {
            Ok(BTreeSet::new())
        }

        fn valid_paths(
            &self,
            _: &BTreeSet<StorePath>,
            _: QueryExtent,
        ) -> Result<Vec<ValidPath>, !> {
            Ok(self.valid.values().cloned().collect())
        }
    }

    fn path(name: &str) -> StorePath {
        let hash = StorePathHash::from_bytes([name.as_bytes()[0]; 20]);
        format!("{hash}-{name}").parse().unwrap()
    }

    impl FakeStore {
        fn build(&mut self, name: &str, at: u64, inputs: &[&str], references: &[&str]) {
            let derivation = |name: &str| path(&format!("{name}.drv"));
            let input = |name: &&str| format!(r#"("/nix/store/{}",["out"])"#, derivation(name));
            let inputs: Vec<String> = inputs.iter().map(input).collect();
            let text = format!(
                r#"Derive([("out","/nix/store/{}","","")],[{}],[],"s","b",[],[])"#,
                path(name),
                inputs.join(",")
            );
            self.derivations.insert(derivation(name), text);
            let info = PathInfo {
                path: path(name),
                nar_hash: NarHash::of(b""),
                nar_size: 0,
                references: references.iter().map(|name| path(name)).collect(),
                deriver: Some(derivation(name)),
                ca: None,
                signatures: Default::default(),
                other_lines: Default::default(),
            };
            let registration = PathRegistration {
                is_ultimate: true,
                at: Some(at),
            };
            let valid = ValidPath { info, registration };
            self.valid.insert(path(name), valid);
        }

        /// The inputs of `app`, with `?` after those whose contents are unknown.
        fn inputs_of_app(&self, published: &[&str]) -> String {
            let mut inputs = InputGraph::from_paths(vec![self.valid[&path("app")].clone()]);
            let mut names = BTreeSet::new();
            let mut round = 0..1;
            while !round.is_empty() {
                let Ok(next) = inputs.follow_inputs(self, round);
                round = next;
                for input in &mut inputs.paths[round.clone()] {
                    let doubt = if input.valid.is_some() { "" } else { "?" };
                    names.insert(format!("{}{doubt}", input.path.name()));
                    input.attributes.is_published = published.contains(&input.path.name());
                }
            }
            Vec::from_iter(names).join(" ")
        }
    }

    /// `app` is built with `wrapper`, which refers to `tool`, which is built with `library`.
    fn store() -> FakeStore {
        let mut store = FakeStore::default();
        store.build("library", 1, &[], &[]);
        store.build("tool", 2, &["library"], &[]);
        store.build("wrapper", 3, &["tool"], &["tool", "wrapper"]);
        store.build("app", 4, &["wrapper"], &[]);
        store
    }

    #[test]
    fn inputs_are_followed_up_to_those_that_are_published() {
        assert_eq!(store().inputs_of_app(&[]), "library tool wrapper");
        assert_eq!(store().inputs_of_app(&["wrapper"]), "library tool wrapper");
        assert_eq!(store().inputs_of_app(&["tool"]), "tool wrapper");
    }

    #[test]
    fn an_input_that_was_collected_or_built_again_since_is_still_found() {
        let mut store = store();
        store.valid.remove(&path("wrapper"));
        store.valid.remove(&path("tool"));
        store.build("library", 5, &[], &[]);
        assert_eq!(store.inputs_of_app(&[]), "library? tool? wrapper?");
    }
}
