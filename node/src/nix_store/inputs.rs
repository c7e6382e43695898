//! Finds the paths that builds were made with. A build may have copied from any of them, as a linker
//! does, and keeps no reference then.
//!
//! The caller judges each round of inputs, and says which of them to follow in turn. So unattended
//! pushes and a shared Nix store go by one rule. Blocking.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use attic_store::{PathInfo, StoreDir, StorePath};

use crate::nix_store::derivation::{inputs, named_outputs, sources};

/// How a path came into a Nix store. The default says nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Registration {
    /// Whether this store's Nix has built it.
    pub is_ultimate: bool,
    /// When it became valid, in seconds since 1970.
    pub at: Option<u64>,
}

/// A valid path of a Nix store.
#[derive(Clone, Debug)]
pub struct ValidPath {
    /// Metadata from Nix's database.
    pub info: PathInfo,
    /// How it came there.
    pub registration: Registration,
}

/// The Nix store of the builds.
pub trait InputStore {
    /// The store cannot be read.
    type Error;

    /// The directory with which its paths begin.
    fn store_dir(&self) -> StoreDir;

    /// The text of a derivation, if the store has it.
    fn derivation(&self, path: &StorePath) -> Option<String>;

    /// The valid paths among these, and all that they refer to.
    fn closure(&self, paths: &BTreeSet<StorePath>) -> Result<Vec<ValidPath>, Self::Error>;
}

/// A build, or a path that one was made with.
#[derive(Debug)]
pub struct Input {
    /// The path.
    pub path: StorePath,
    /// `None` if the contents that were used are unknown, since Nix has deleted or replaced them.
    pub valid: Option<Arc<ValidPath>>,
    /// The derivation by which a build has named it.
    pub derivation: Option<StorePath>,
    /// When the contents were made, or the first known build from them. `None` if that was elsewhere.
    built_at: Option<u64>,
    /// The places of the paths that were built with it, or refer to it.
    used_by: Vec<usize>,
}

/// The builds, and their inputs as far as they were followed. Each has a place, which is its index.
#[derive(Debug, Default)]
pub struct Inputs {
    all: Vec<Input>,
    /// The builds come first.
    builds: usize,
    /// By path, and by whether the contents are known.
    places: BTreeMap<(StorePath, bool), usize>,
    /// All paths that the store was asked about.
    known: BTreeMap<StorePath, Option<Arc<ValidPath>>>,
    /// The outputs of the derivations that were read as inputs, by their names.
    outputs: BTreeMap<StorePath, BTreeMap<String, StorePath>>,
}

/// Paths, each with the derivation that makes it.
type DirectInputs = BTreeMap<StorePath, Option<StorePath>>;

impl ValidPath {
    /// Whether Nix has fetched it with a signature under such a key name. Nix has checked that, and
    /// to do so again for a thousand inputs would slow each push.
    pub fn is_fetched_with(&self, is_meant: impl Fn(&str) -> bool) -> bool {
        let mut signatures = self.info.signatures.iter();
        !self.registration.is_ultimate && signatures.any(|signature| is_meant(signature.key_name()))
    }

    /// The output of a remote builder is not ultimate, but has no signature either.
    fn built_at(&self) -> Option<u64> {
        let is_built = self.registration.is_ultimate || self.info.signatures.is_empty();
        is_built.then(|| self.registration.at.unwrap_or(u64::MAX))
    }
}

impl Inputs {
    /// Returns the places of the builds too, for the first call of [`Inputs::follow`].
    pub fn of(builds: Vec<ValidPath>) -> (Inputs, Vec<usize>) {
        let mut inputs = Inputs::default();
        for build in builds {
            inputs.all.push(Input {
                path: build.info.path.clone(),
                derivation: None,
                built_at: build.built_at(),
                valid: Some(Arc::new(build)),
                used_by: Vec::new(),
            });
        }
        inputs.builds = inputs.all.len();
        let places = (0..inputs.builds).collect();
        (inputs, places)
    }

    /// The input at a place.
    pub fn get(&self, place: usize) -> &Input {
        &self.all[place]
    }

    /// Adds the inputs of the paths at `places` with their runtime closures, and returns the new places.
    ///
    /// An input with unknown contents cannot be found to be published, so it is followed at once.
    /// That is, unless a build elsewhere has used it, for which this store never needed it.
    pub fn follow<S: InputStore>(
        &mut self,
        store: &S,
        mut places: Vec<usize>,
    ) -> Result<Range<usize>, S::Error> {
        let first = self.all.len();
        while !places.is_empty() {
            let mut needs = Vec::new();
            for place in places {
                let Input {
                    valid, derivation, ..
                } = &self.all[place];
                let deriver = valid.as_ref().and_then(|valid| valid.info.deriver.as_ref());
                let mut candidates = deriver.into_iter().chain(derivation);
                if let Some(text) = candidates.find_map(|path| store.derivation(path)) {
                    needs.push((place, self.direct(store, &text)));
                }
            }
            self.load(store, needs.iter().flat_map(|(_, direct)| direct.keys()))?;
            let round = self.all.len();
            for (user, direct) in needs {
                for (path, derivation) in direct {
                    self.add(user, path, derivation);
                }
            }
            places = (round..self.all.len())
                .filter(|place| self.all[*place].valid.is_none())
                .filter(|place| self.all[*place].built_at.is_some())
                .collect();
        }
        Ok(first..self.all.len())
    }

    /// The builds that were made with one of the inputs at `places`, each with such an input.
    pub fn builds_with(&self, places: &[usize]) -> BTreeMap<StorePath, StorePath> {
        let mut builds = BTreeMap::new();
        let mut seen = BTreeSet::new();
        let mut todo: Vec<(usize, usize)> = places.iter().map(|place| (*place, *place)).collect();
        while let Some((place, cause)) = todo.pop() {
            if !seen.insert(place) {
                continue;
            }
            let input = &self.all[place];
            if place < self.builds {
                builds.insert(input.path.clone(), self.all[cause].path.clone());
            }
            todo.extend(input.used_by.iter().map(|user| (*user, cause)));
        }
        builds
    }

    /// The direct inputs of derivations, and all that those refer to.
    pub fn used_by<S: InputStore>(
        &mut self,
        store: &S,
        derivations: &BTreeSet<StorePath>,
        except: &BTreeSet<StorePath>,
    ) -> Result<BTreeSet<StorePath>, S::Error> {
        let mut used = BTreeSet::new();
        for text in derivations.iter().filter_map(|path| store.derivation(path)) {
            used.extend(self.direct(store, &text).into_keys());
        }
        used.retain(|path| !except.contains(path));
        self.load(store, used.iter())?;
        let mut todo: Vec<StorePath> = used.iter().cloned().collect();
        while let Some(path) = todo.pop() {
            if let Some(Some(valid)) = self.known.get(&path) {
                let references = valid.info.references.iter().cloned();
                todo.extend(references.filter(|path| used.insert(path.clone())));
            }
        }
        Ok(used)
    }

    fn direct(&mut self, store: &impl InputStore, derivation: &str) -> DirectInputs {
        let store_dir = store.store_dir();
        let parse = |path: &str| StorePath::parse_full(&store_dir, path).ok();
        let mut direct: DirectInputs = sources(derivation)
            .filter_map(parse)
            .map(|path| (path, None))
            .collect();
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

    fn load<'a, S: InputStore>(
        &mut self,
        store: &S,
        paths: impl Iterator<Item = &'a StorePath>,
    ) -> Result<(), S::Error> {
        let new: BTreeSet<StorePath> = paths
            .filter(|path| !self.known.contains_key(path))
            .cloned()
            .collect();
        if new.is_empty() {
            return Ok(());
        }
        let valid = store.closure(&new)?;
        self.known.extend(new.into_iter().map(|path| (path, None)));
        for valid in valid {
            self.known
                .insert(valid.info.path.clone(), Some(Arc::new(valid)));
        }
        Ok(())
    }

    /// Adds an input of the build at `user`, and its runtime closure.
    fn add(&mut self, user: usize, path: StorePath, derivation: Option<StorePath>) {
        let used_at = self.all[user].built_at;
        let is_replaced = |valid: &ValidPath| {
            valid.info.ca.is_none() && used_at.is_some() && valid.registration.at > used_at
        };
        let valid = self.known.get(&path).cloned().flatten();
        let valid = valid.filter(|valid| !is_replaced(valid));
        let mut todo = vec![(user, path, derivation, valid)];
        while let Some((user, path, derivation, valid)) = todo.pop() {
            let next = self.all.len();
            let key = (path.clone(), valid.is_some());
            let place = *self.places.entry(key).or_insert(next);
            if place == next {
                for reference in valid.iter().flat_map(|valid| &valid.info.references) {
                    let valid = self.known.get(reference).cloned().flatten();
                    todo.push((place, reference.clone(), None, valid));
                }
                self.all.push(Input {
                    path,
                    derivation: None,
                    built_at: valid.as_ref().map_or(used_at, |valid| valid.built_at()),
                    valid,
                    used_by: Vec::new(),
                });
            }
            let input = &mut self.all[place];
            input.derivation = input.derivation.take().or(derivation);
            input.used_by.push(user);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use attic_store::{NarHash, StorePathHash};

    use super::*;

    #[derive(Default)]
    struct FakeStore {
        derivations: BTreeMap<StorePath, String>,
        valid: BTreeMap<StorePath, ValidPath>,
    }

    impl InputStore for FakeStore {
        type Error = Infallible;

        fn store_dir(&self) -> StoreDir {
            StoreDir::default()
        }

        fn derivation(&self, path: &StorePath) -> Option<String> {
            self.derivations.get(path).cloned()
        }

        fn closure(&self, _: &BTreeSet<StorePath>) -> Result<Vec<ValidPath>, Infallible> {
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
            let registration = Registration {
                is_ultimate: true,
                at: Some(at),
            };
            let valid = ValidPath { info, registration };
            self.valid.insert(path(name), valid);
        }

        /// The inputs of `app`, with `?` after those whose contents are unknown.
        fn inputs_of_app(&self, published: &[&str]) -> String {
            let (mut inputs, mut open) = Inputs::of(vec![self.valid[&path("app")].clone()]);
            let mut names = BTreeSet::new();
            while !open.is_empty() {
                let Ok(new) = inputs.follow(self, std::mem::take(&mut open));
                for place in new {
                    let Input { path, valid, .. } = inputs.get(place);
                    assert_eq!(inputs.builds_with(&[place]).len(), 1);
                    let doubt = if valid.is_some() { "" } else { "?" };
                    names.insert(format!("{}{doubt}", path.name()));
                    if valid.is_some() && !published.contains(&path.name()) {
                        open.push(place);
                    }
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
