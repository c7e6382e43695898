//! Tells the paths that Nix has fetched from those that were built for this machine, and remembers fetched paths that
//! are not known to be public. Blocks on the disk.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use attic_store::nix_store_reader::{NixStoreReader, QueryExtent, ValidPath};
use attic_store::{NarHash, PathInfo, StorePath};
use url::Url;

use crate::auto_push::policy::inputs::InputGraph;
use crate::auto_push::policy::substituters::anonymous_url;
use crate::config::nix_conf::{host_of_key, system_substituters, takes_unsigned_paths};
use crate::sys::log::chain;

/// Whether Nix has fetched a path from a binary cache. An unsigned path has instead been copied from another machine,
/// unless Nix `takes_unsigned` ones from its caches.
pub(super) fn is_fetched(
    store: &impl NixStoreReader,
    valid: &ValidPath,
    takes_unsigned: bool,
) -> bool {
    let ValidPath { info, registration } = valid;
    let may_be_from_cache =
        !info.signatures.is_empty() || (takes_unsigned && info.deriver.is_some());
    if registration.is_ultimate || !may_be_from_cache {
        return false;
    }
    // A remote builder may sign its results. An older log is that of an attempt that has failed.
    match (&info.deriver, registration.at) {
        (Some(deriver), Some(at)) => !has_log_since(&store.log_dir(), deriver, at),
        _ => true,
    }
}

/// Whether a derivation's log was written since `time`. Only that tells a remote build from a substituted path.
pub fn has_log_since(log_dir: &Path, derivation: &StorePath, time: u64) -> bool {
    let name = derivation.to_string();
    let (shard, name) = name.split_at(2);
    let dir = log_dir.join("drvs").join(shard);
    // The times of files lag the clock a little.
    let since = UNIX_EPOCH + Duration::from_secs(time.saturating_sub(1));
    [name.to_owned(), format!("{name}.bz2")].iter().any(|file| {
        let modified = dir.join(file).metadata().and_then(|file| file.modified());
        modified.is_ok_and(|modified| modified >= since)
    })
}

/// Nix's records of the fetched paths that no cache has yet been seen to serve to anybody. Nix forgets where a path came from
/// when it deletes it, while the builds that have copied from it stay.
///
/// **Shape**: a directory with a JSON file for each path, named by its hash, and a list of substituters.
#[derive(Clone, Debug)]
pub struct FetchedPathRecords(pub PathBuf);

impl FetchedPathRecords {
    /// The records that the worker of a queue shares with the node.
    pub fn of_queue(queue: &Path) -> Self {
        Self(queue.join("fetched"))
    }

    /// The records that the runs of `exec` or `ci` share with that of this queue.
    pub fn of_run(queue: &Path) -> Self {
        Self(queue.with_file_name(".fetched"))
    }

    /// Records the fetched inputs of a build, which Nix may collect before the build is judged. `substituters` are those
    /// of its Nix command. Nix waits for this, so it skips the usual upstream, and does not wait for the disk.
    pub fn add_inputs<S: NixStoreReader>(
        &self,
        store: &S,
        derivation: &StorePath,
        substituters: &[&str],
    ) {
        let text = store.derivation(derivation).unwrap_or_default();
        let mut inputs = InputGraph::default().direct_inputs(store, &text);
        inputs.retain(|path, derivation| derivation.is_some() && !self.file(path).exists());
        if inputs.is_empty() {
            return;
        }
        let direct = store.valid_paths(&inputs.into_keys().collect(), QueryExtent::Paths);
        let mut direct = direct.unwrap_or_default();
        direct.retain(|valid| {
            !valid.registration.is_ultimate
                && !valid.is_fetched_with_key(|name| host_of_key(name) == "cache.nixos.org")
        });
        if direct.is_empty() {
            return;
        }
        let takes_unsigned = takes_unsigned_paths();
        for valid in direct
            .iter()
            .filter(|valid| is_fetched(store, valid, takes_unsigned))
        {
            self.add(&valid.info);
        }
        self.add_substituters(substituters);
    }

    /// The substituters that builds have used, which a flake or a command may have named. The newest are last.
    pub(super) fn substituters(&self) -> Vec<Url> {
        let text = fs::read_to_string(self.0.join(SUBSTITUTERS)).unwrap_or_default();
        text.lines().filter_map(anonymous_url).collect()
    }

    fn add_substituters(&self, words: &[&str]) {
        let mut known = self.substituters();
        let configured: Vec<Url> = system_substituters()
            .iter()
            .filter_map(|word| anonymous_url(word))
            .collect();
        let urls = words.iter().filter_map(|word| anonymous_url(word));
        let new: Vec<Url> = urls
            .filter(|url| !known.contains(url) && !configured.contains(url))
            .collect();
        if new.is_empty() {
            return;
        }
        known.extend(new);
        let kept = &known[known.len().saturating_sub(SUBSTITUTERS_MAX)..];
        let lines: Vec<&str> = kept.iter().map(Url::as_str).collect();
        self.write(&self.0.join(SUBSTITUTERS), &lines.join("\n"));
    }

    /// A record that a crash or a full disk has cut short stands for unknown contents.
    pub(super) fn find(&self, path: &StorePath) -> Option<PathInfo> {
        let info = serde_json::from_slice(&fs::read(self.file(path)).ok()?);
        Some(info.unwrap_or_else(|_| PathInfo::new(path.clone(), NarHash::of(b""), 0)))
    }

    pub(super) fn add(&self, info: &PathInfo) {
        let file = self.file(&info.path);
        if !file.exists() {
            self.write(&file, &serde_json::to_string(info).expect("plain data"));
        }
    }

    fn write(&self, file: &Path, text: &str) {
        let dir = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0);
        if let Err(error) = dir.and_then(|()| fs::write(file, text)) {
            tracing::warn!(cause = chain(&error), "remember a fetched path");
        }
    }

    pub(super) fn remove(&self, path: &StorePath) {
        // Most paths have no record. One that stays only costs a request.
        let _ = fs::remove_file(self.file(path));
    }

    fn file(&self, path: &StorePath) -> PathBuf {
        self.0.join(path.hash().to_string())
    }
}

const SUBSTITUTERS: &str = "substituters";
const SUBSTITUTERS_MAX: usize = 16;
