//! The soak test's model of which paths the cluster must serve, and which it must not.

use std::collections::BTreeMap;

use testnet::seed::TestRng;
use testnet::sys::{base_name, hash_part};
use testnet::upload::SyntheticUpload;

pub(super) struct ExpectedPaths {
    recipes: Vec<PathRecipe>,
    states: BTreeMap<SoakPath, ExpectedPathStatus>,
}

/// A path in a cache. Older paths sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SoakPath {
    pub(super) number: usize,
    pub(super) cache: &'static str,
}

/// Makes a path again, since the NARs of an hour would not fit in memory.
struct PathRecipe {
    seed: TestRng,
    len: usize,
    path: String,
    dependency: Option<usize>,
    /// Makes the contents of a second build, if the path is not reproducible.
    other_build: Option<TestRng>,
}

struct ExpectedPathStatus {
    is_live: bool,
    was_removed: bool,
    /// Whether a quiet period with all members has followed the last change.
    is_settled: bool,
    history: Vec<String>,
}

impl ExpectedPaths {
    /// The first [`JOB_PATHS`] numbers belong to the job.
    pub(super) fn new(seed: &mut TestRng) -> ExpectedPaths {
        let mut model = ExpectedPaths {
            recipes: Vec::new(),
            states: BTreeMap::new(),
        };
        for _ in 0..JOB_PATHS {
            model.new_path(seed, 100);
        }
        model
    }

    /// The number of a new path, which is in no cache yet.
    pub(super) fn new_path(&mut self, seed: &mut TestRng, len: usize) -> usize {
        let number = self.recipes.len();
        let seed = TestRng::new(seed.bits());
        let path = make(seed.clone(), number, len).path();
        self.recipes.push(PathRecipe {
            seed,
            len,
            path,
            dependency: None,
            other_build: None,
        });
        number
    }

    pub(super) fn add_reference(&mut self, number: usize, dependency: usize) {
        self.recipes[number].dependency = Some(dependency);
    }

    pub(super) fn has_referrer(&self, entry: SoakPath) -> bool {
        let mut recipes = self.recipes.iter();
        recipes.any(|recipe| recipe.dependency == Some(entry.number))
    }

    /// Whether the path or its reference was ever removed from the cache.
    pub(super) fn follows_removal(&self, entry: SoakPath) -> bool {
        let dependency = self.recipes[entry.number].dependency;
        dependency.into_iter().chain([entry.number]).any(|number| {
            let state = self.states.get(&SoakPath { number, ..entry });
            state.is_some_and(|state| state.was_removed)
        })
    }

    pub(super) fn add_build(&mut self, seed: &mut TestRng, number: usize) {
        self.recipes[number].other_build = Some(TestRng::new(seed.bits()));
    }

    pub(super) fn has_two_builds(&self, entry: SoakPath) -> bool {
        self.recipes[entry.number].other_build.is_some()
    }

    pub(super) fn builds(&self, entry: SoakPath) -> Vec<SyntheticUpload> {
        let recipe = &self.recipes[entry.number];
        let mut builds = Vec::new();
        for seed in [&recipe.seed].into_iter().chain(&recipe.other_build) {
            let mut upload = make(seed.clone(), entry.number, recipe.len);
            upload.hash = hash_part(&recipe.path).to_owned();
            if let Some(dependency) = recipe.dependency {
                let name = base_name(&self.recipes[dependency].path);
                upload.references.push(name.to_owned());
            }
            builds.push(upload);
        }
        builds
    }

    pub(super) fn path(&self, entry: SoakPath) -> &str {
        &self.recipes[entry.number].path
    }

    pub(super) fn record_push(&mut self, entry: SoakPath, story: String) {
        self.change(entry, story).is_live = true;
    }

    pub(super) fn record_removal(&mut self, entry: SoakPath, story: String) {
        let state = self.change(entry, story);
        state.is_live = false;
        state.was_removed = true;
    }

    fn change(&mut self, entry: SoakPath, story: String) -> &mut ExpectedPathStatus {
        let fate = self.states.entry(entry).or_insert(ExpectedPathStatus {
            is_live: false,
            was_removed: false,
            is_settled: false,
            history: Vec::new(),
        });
        fate.is_settled = false;
        if fate.history.len() == HISTORY_MAX {
            fate.history.remove(0);
        }
        fate.history.push(story);
        fate
    }

    pub(super) fn settle(&mut self) {
        for fate in self.states.values_mut() {
            fate.is_settled = true;
        }
    }

    pub(super) fn live(&self) -> Vec<SoakPath> {
        self.select(|fate| fate.is_live)
    }

    /// The paths that may be removed: a push wins over a removal that has not seen it.
    pub(super) fn removable(&self) -> Vec<SoakPath> {
        self.select(|fate| fate.is_live && fate.is_settled)
    }

    pub(super) fn settled_removals(&self) -> Vec<SoakPath> {
        self.select(|fate| !fate.is_live && fate.is_settled)
    }

    /// The removals that some member may not know yet.
    pub(super) fn recent_removals(&self) -> Vec<SoakPath> {
        self.select(|fate| !fate.is_live && !fate.is_settled)
    }

    fn select(&self, predicate: impl Fn(&ExpectedPathStatus) -> bool) -> Vec<SoakPath> {
        self.states
            .iter()
            .filter(|(_, fate)| predicate(fate))
            .map(|(entry, _)| *entry)
            .collect()
    }

    pub(super) fn describe(&self, entry: SoakPath) -> String {
        let history = self.states[&entry].history.join(", ");
        format!("{} in {} ({history})", self.path(entry), entry.cache)
    }
}

fn make(mut seed: TestRng, number: usize, len: usize) -> SyntheticUpload {
    let mut upload = SyntheticUpload::random(&mut seed, &format!("soak-{number}"), len);
    if number < JOB_PATHS {
        // Long records let a few pushes fill the mebibyte of log after which a member compacts.
        let references = SyntheticUpload::many(&mut seed, &"r".repeat(180), 80, 0);
        upload.references = references.iter().map(SyntheticUpload::base_name).collect();
        upload.references.sort();
    }
    upload
}

pub(super) fn pick<T: Copy>(seed: &mut TestRng, items: &[T]) -> T {
    items[seed.below(items.len() as u64) as usize]
}

/// At most `count` of the items, in a random order.
pub(super) fn sample<T>(seed: &mut TestRng, mut items: Vec<T>, count: usize) -> Vec<T> {
    let mut chosen = Vec::new();
    while chosen.len() < count && !items.is_empty() {
        let index = seed.below(items.len() as u64) as usize;
        chosen.push(items.swap_remove(index));
    }
    chosen
}

pub(super) const CACHES: [&str; 2] = ["main", "staging"];
pub(super) const JOB_PATHS: usize = 20;
const HISTORY_MAX: usize = 6;
