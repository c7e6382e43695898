//! Decides which paths a push leaves out: those that an upstream has, and those that a [`PathFilter`] excludes. The
//! pusher, `build-once` and `doctor` all use this module, which does no I/O.

use std::collections::BTreeMap;

use attic_store::{CacheName, PathInfo, PublicKey, Signature, StoreDir, StorePath, TrustedKeys};
use serde::{Deserialize, Serialize};

use crate::api::caches::CacheView;
use crate::api::name_pattern::NamePattern;
use crate::api::push::PushPlanReply;

/// The options `--exclude` and `--size-max` of a push.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathFilter {
    /// The names that are not pushed.
    pub exclude: Vec<NamePattern>,
    /// Larger NARs are not pushed. In bytes, uncompressed.
    pub size_max: Option<u64>,
}

/// The file in which the push queue's worker tells the node where and how it pushes the queued paths.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuePushTarget {
    pub cache: CacheName,
    /// The paths that it leaves out. The Nix store offers no path of these names either.
    pub filter: PathFilter,
    /// Whether it was given `--packages-only=false`. That also widens the builds offered from the Nix store.
    #[serde(default)]
    pub pushes_all_builds: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FilterMatch {
    Name(NamePattern),
    /// Its NAR has this many bytes.
    Size(u64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathExclusion {
    /// The matching path that the excluded path needs; `None` if the excluded path itself matches.
    pub needs: Option<StorePath>,
    /// Why that path matches.
    pub cause: FilterMatch,
}

/// Where the readers of a cache can get a path before it is pushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathAvailability {
    /// The readers cannot get it.
    Nowhere,
    /// The node has it in the cache.
    Node,
    /// Another member or the bucket has it in the cache.
    Cluster,
    /// An upstream has it, as a signature by one of the [`UpstreamKeys`] shows.
    Upstream,
}

impl PathFilter {
    pub fn is_empty(&self) -> bool {
        self.exclude.is_empty() && self.size_max.is_none()
    }

    /// The first pattern that matches the name of a path.
    pub fn pattern_for(&self, path: &StorePath) -> Option<&NamePattern> {
        self.exclude.iter().find(|pattern| pattern.matches(path))
    }

    /// Returns why the filter matches this path itself. Its references are not considered.
    pub fn find_match(&self, info: &PathInfo) -> Option<FilterMatch> {
        if let Some(pattern) = self.pattern_for(&info.path) {
            return Some(FilterMatch::Name(pattern.clone()));
        }
        (info.nar_size > self.size_max?).then_some(FilterMatch::Size(info.nar_size))
    }

    /// Returns the paths of a closure that match, and all paths that need one of them.
    ///
    /// A matching path that readers can already get leaves no gap in the closure, so it excludes no other path.
    /// Otherwise one large compiler from cache.nixos.org would exclude most builds.
    pub fn find_exclusions<'a>(
        &self,
        closure: impl IntoIterator<Item = (&'a PathInfo, PathAvailability)>,
    ) -> BTreeMap<StorePath, PathExclusion> {
        let mut excluded = BTreeMap::new();
        let mut referrers = BTreeMap::<&StorePath, Vec<(&StorePath, PathAvailability)>>::new();
        // The first loop finds the matches and notes who refers to whom. `todo` gets the matches that leave a gap.
        let mut todo = Vec::new();
        for (info, source) in closure {
            // An upstream has the references of its paths, which the cache need not have.
            if source == PathAvailability::Upstream {
                continue;
            }
            if source != PathAvailability::Node
                && let Some(cause) = self.find_match(info)
            {
                let own = PathExclusion {
                    needs: None,
                    cause: cause.clone(),
                };
                excluded.insert(info.path.clone(), own);
                if source == PathAvailability::Nowhere {
                    let needs = Some(info.path.clone());
                    todo.push((&info.path, PathExclusion { needs, cause }));
                    continue;
                }
            }
            for reference in &info.references {
                let needing = referrers.entry(reference).or_default();
                needing.push((&info.path, source));
            }
        }
        // Each gap excludes all paths that need it, directly or not, except those that the node has already.
        while let Some((needed, exclusion)) = todo.pop() {
            for (path, source) in referrers.remove(needed).unwrap_or_default() {
                if source != PathAvailability::Node {
                    excluded.insert(path.clone(), exclusion.clone());
                }
                todo.push((path, exclusion.clone()));
            }
        }
        excluded
    }
}

/// The keys whose paths are not pushed to a cache, since Nix can fetch them from an upstream.
#[derive(Clone, Debug, Default)]
pub struct UpstreamKeys {
    /// The fully known keys. A signature by one of them counts only if it verifies.
    pub keys: TrustedKeys,
    /// The keys that are known only by name, whose signatures cannot be verified.
    names: Vec<String>,
}

impl UpstreamKeys {
    /// Parses [`CacheView::skip_signed_by`] and [`CacheView::upstream_key_names`]. Malformed keys are ignored.
    pub fn new(keys: &[String], names: &[String]) -> Self {
        Self {
            keys: parse_keys(keys).collect(),
            names: names.to_vec(),
        }
    }

    /// Returns the keys whose paths are skipped for a cache: none if it is set to store upstream paths too.
    pub fn for_cache(cache: &CacheView) -> Self {
        if cache.cache_everything {
            return Self::default();
        }
        Self::all_for_cache(cache)
    }

    /// Returns all upstream keys of a cache, even if it has `cache_everything`.
    pub fn all_for_cache(cache: &CacheView) -> Self {
        Self::new(&cache.skip_signed_by, &cache.upstream_key_names)
    }

    /// Returns the keys that show a build's input to be from an upstream: the cache's, and those of open caches.
    pub fn for_inputs(session: &PushPlanReply) -> Self {
        Self::new(&session.skip_signed_by, &session.upstream_key_names)
            .with_public(parse_keys(&session.public_upstream_keys))
    }

    /// Adds the keys of open external caches, whose signature shows that a path is not private.
    pub(crate) fn with_public(self, public: impl Iterator<Item = PublicKey>) -> Self {
        Self {
            keys: self.keys.keys().iter().cloned().chain(public).collect(),
            names: self.names,
        }
    }

    pub fn has_name(&self, name: &str) -> bool {
        self.keys.keys().iter().any(|key| key.name() == name)
            || self.names.iter().any(|known| known == name)
    }

    /// Whether a path has a signature by one of the keys that verifies.
    pub fn has_signed(&self, info: &PathInfo, store_dir: &StoreDir) -> bool {
        let fingerprint = info.fingerprint(store_dir);
        self.keys.verify(&fingerprint, &info.signatures).is_some()
    }

    /// The name of a key that has signed the path. A full key must verify; for the others, a matching name is enough.
    pub fn key_name<'a>(&'a self, info: &'a PathInfo, store_dir: &StoreDir) -> Option<&'a str> {
        let fingerprint = info.fingerprint(store_dir);
        if let Some(key) = self.keys.verify(&fingerprint, &info.signatures) {
            return Some(key.name());
        }
        let mut names = info.signatures.iter().map(Signature::key_name);
        names.find(|name| self.names.iter().any(|known| known == name))
    }
}

fn parse_keys(keys: &[String]) -> impl Iterator<Item = PublicKey> {
    keys.iter().flat_map(|key| key.parse::<PublicKey>())
}
