//! Queries the local Nix: resolves arguments to store paths and computes closures.
//!
//! Uses Nix's command line, or its database where that is faster or tells more. Only `installable` fetches or builds.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use attic_store::derivation::{named_outputs, split_outputs};
use attic_store::narinfo::PathInfo;
use attic_store::nix_store_reader::{NixStoreReader, ValidPath};
pub use attic_store::nix_store_reader::{PathRegistration, QueryExtent};
use attic_store::store_path::{StoreDir, StorePath, StorePathError};
use thiserror::Error;

use self::path_info::{PathInfoError, PathInfoOutput};
use self::program::{error_message, nix};

pub(crate) mod argument;
pub mod build_log;
pub(crate) mod built;
pub(crate) mod daemon_proxy;
mod database;
pub(crate) mod hook_caller;
pub(crate) mod installable;
mod path_info;
pub(crate) mod program;
pub(crate) mod realisations;
pub(crate) mod roots;
pub(crate) mod settings;
pub(crate) mod store_location;

/// A valid path of the local store, and where its files are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalPath {
    /// Metadata from Nix's database.
    pub info: PathInfo,
    /// The physical location, which differs from the store path in a chroot store. For an imported
    /// path, the name of its NAR in the source cache.
    pub location: PathBuf,
    pub registration: PathRegistration,
    /// Whether the user named the path, as opposed to it being only a reference of a named one.
    pub is_named: bool,
}

impl LocalPath {
    /// A path that counts as named, and has no registration in a Nix store.
    pub fn new(info: PathInfo, location: PathBuf) -> Self {
        Self {
            info,
            location,
            registration: PathRegistration::default(),
            is_named: true,
        }
    }

    /// Whether it is pushed only as another path's reference, and was fetched from a cache or another machine. So it is
    /// neither built here (`ultimate`) nor a source, which has a content address and no signature.
    pub(crate) fn is_fetched_reference(&self) -> bool {
        let is_source = self.info.ca.is_some() && self.info.signatures.is_empty();
        !self.is_named && !self.registration.is_ultimate && !is_source
    }
}

impl From<LocalPath> for ValidPath {
    fn from(path: LocalPath) -> Self {
        Self {
            info: path.info,
            registration: path.registration,
        }
    }
}

/// Paths of the local store, usually with their transitive references.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Closure {
    pub store_dir: StoreDir,
    /// Ordered by path, each once.
    pub paths: Vec<LocalPath>,
    /// Paths that were requested and are not valid in the local store.
    pub invalid: BTreeSet<StorePath>,
}

impl Closure {
    pub fn new(store_dir: StoreDir, paths: Vec<LocalPath>) -> Self {
        Self {
            store_dir,
            paths,
            invalid: BTreeSet::new(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalStore {
    /// The options that select this store in Nix commands.
    options: Vec<OsString>,
    /// Variables for the Nix commands that may build.
    pub(crate) build_env: Vec<(&'static str, OsString)>,
    /// False for a binary cache or another machine's store, which Nix may be told to use instead.
    pub(crate) is_local: bool,
    pub(crate) store_dir: StoreDir,
    /// The store directory's location in the file system.
    pub(crate) physical_dir: PathBuf,
    pub(crate) log_dir: PathBuf,
    pub(crate) state_dir: PathBuf,
}

#[derive(Debug, Error)]
pub enum NixError {
    /// The argument does not exist, or a link on the way to it is broken.
    #[error("read {}", .0.display())]
    Read(PathBuf, #[source] io::Error),
    /// The argument is outside the store, or is a malformed name inside it.
    #[error("{0}")]
    NotInStore(String, #[source] Option<StorePathError>),
    /// These paths became invalid during the query.
    #[error("path {} is not valid in the local store", .0.join(", "))]
    Invalid(Vec<String>),
    #[error("run nix")]
    Run(#[source] io::Error),
    #[error("{0}: {1}")]
    Command(&'static str, String),
    /// Nix's database cannot be read, for this reason.
    #[error("read {file}, which tells what Nix has built: {1}", file = .0.display())]
    Database(PathBuf, String),
    #[error(transparent)]
    Output(#[from] PathInfoError),
}

impl NixStoreReader for LocalStore {
    type Error = NixError;

    fn store_dir(&self) -> StoreDir {
        self.store_dir.clone()
    }

    fn derivation(&self, path: &StorePath) -> Option<String> {
        self.read_derivation(path).ok()
    }

    fn location(&self, path: &StorePath) -> PathBuf {
        Self::location(self, path)
    }

    fn log_dir(&self) -> PathBuf {
        self.log_dir.clone()
    }

    fn referrers(&self, paths: &BTreeSet<StorePath>) -> Result<BTreeSet<StorePath>, NixError> {
        self.read_referrers(paths)
    }

    fn valid_paths(
        &self,
        paths: &BTreeSet<StorePath>,
        extent: QueryExtent,
    ) -> Result<Vec<ValidPath>, NixError> {
        // Missing paths are dropped first, since an invalid path would cost two more runs of Nix.
        let mut paths = paths.clone();
        paths.retain(|path| fs::symlink_metadata(self.location(path)).is_ok());
        let found = self.query(&paths, extent)?;
        Ok(found.paths.into_iter().map(ValidPath::from).collect())
    }
}

impl LocalStore {
    /// Resolves `argument` as `nix path-info` does. A file yields one path; Nix evaluates
    /// derivation outputs and flake outputs such as `nixpkgs#hello`. Builds nothing.
    pub(crate) fn find(&self, argument: &Path) -> Result<Vec<StorePath>, NixError> {
        // Outputs such as `x.drv!out` are resolved here: Nix before 2.13 cannot, and later versions accept only `^`.
        if let Some((derivation, names)) = argument.to_str().and_then(split_outputs)
            && let Ok(derivation) = self.resolve(derivation.as_ref())
            && let Some(outputs) = self.outputs_named(&derivation, &names)?
        {
            return Ok(outputs);
        }
        let is_installable = argument.to_string_lossy().contains(['#', '^', '!']);
        match self.resolve(argument) {
            Err(_) if is_installable => self.evaluate(argument),
            resolved => Ok(vec![resolved?]),
        }
    }

    /// These outputs of a derivation: all for `*`, and `out` for no name, as `nix-instantiate` prints it.
    /// `None` if their paths are known only after the build.
    pub(crate) fn outputs_named(
        &self,
        derivation: &StorePath,
        names: &[String],
    ) -> Result<Option<Vec<StorePath>>, NixError> {
        let text = self.read_derivation(derivation)?;
        let mut outputs = named_outputs(&text);
        let has = |name: &str| outputs.iter().any(|(known, _)| *known == name);
        if let Some(unknown) = names.iter().find(|name| *name != "*" && !has(name)) {
            let message = format!("{derivation} has no output \"{unknown}\"");
            return Err(NixError::NotInStore(message, None));
        }
        if names.is_empty() && has("out") {
            outputs.retain(|(name, _)| *name == "out");
        } else if names.iter().any(|name| name != "*") {
            outputs.retain(|(name, _)| names.iter().any(|requested| requested == name));
        }
        Ok(parse_paths(outputs.into_iter().map(|(_, path)| path)).ok())
    }

    pub(crate) fn read_derivation(&self, derivation: &StorePath) -> Result<String, NixError> {
        let file = self.location(derivation);
        let bytes = fs::read(&file).map_err(|error| NixError::Read(file, error))?;
        Ok(String::from_utf8_lossy_owned(bytes))
    }

    fn evaluate(&self, installable: &Path) -> Result<Vec<StorePath>, NixError> {
        let mut command = nix("nix-command flakes");
        command.arg("path-info").args(&self.options);
        parse_paths(run(PATH_INFO, command.arg("--").arg(installable))?.lines())
    }

    /// The store path that a file is, is inside, or links to.
    pub fn resolve(&self, argument: &Path) -> Result<StorePath, NixError> {
        let path = argument.display().to_string();
        let store_dir = self.store_dir.as_str();
        let message = match argument::follow_links(argument, |path| self.base_name(path)) {
            Ok(Some(name)) => return parse_name(&name.to_string_lossy(), argument),
            Ok(None) if path == store_dir => format!("{path} is the whole store"),
            Ok(None) => format!("{path} is not in {store_dir}, and no link to something there"),
            Err(_) if argument::has_quotes(&path) => format!("{path} {}", argument::HAS_QUOTES),
            Err(source) => return Err(NixError::Read(argument.to_owned(), source)),
        };
        Err(NixError::NotInStore(message, None))
    }

    /// Queries Nix, or its database, about `paths`. Invalid paths are returned separately and do not fail the query. Blocks.
    pub fn query(
        &self,
        paths: &BTreeSet<StorePath>,
        extent: QueryExtent,
    ) -> Result<Closure, NixError> {
        if let Some(found) = self.paths_in_database(paths, extent) {
            return Ok(found);
        }
        let refusal = match self.query_valid(paths, extent) {
            Err(refusal @ (NixError::Invalid(_) | NixError::Command(..))) => refusal,
            result => return result,
        };
        // Nix's error names at most one invalid path, so find them all, and query the rest again.
        let all: Vec<StorePath> = paths.iter().cloned().collect();
        let invalid = self.nix_store(&["--check-validity", "--print-invalid"], &all);
        let invalid = BTreeSet::from_iter(invalid.unwrap_or_default());
        if invalid.is_empty() {
            return Err(refusal);
        }
        let valid = paths - &invalid;
        Ok(Closure {
            invalid,
            ..self.query_valid(&valid, extent)?
        })
    }

    /// Queries Nix about the `named` paths, which must all be valid.
    fn query_valid(
        &self,
        named: &BTreeSet<StorePath>,
        extent: QueryExtent,
    ) -> Result<Closure, NixError> {
        let mut valid = BTreeMap::new();
        let mut invalid = Vec::new();
        let mut store_dir = self.store_dir.clone();
        let paths = named.iter().map(|path| path.full(&self.store_dir));
        let (derivations, outputs): (Vec<_>, Vec<_>) = paths.partition(|p| p.ends_with(".drv"));
        // Without `--derivation`, older Nix resolves derivations to their outputs.
        for (paths, mut flags) in [(outputs, vec![]), (derivations, vec!["--derivation"])] {
            if extent == QueryExtent::Closure {
                flags.push("--recursive");
            }
            for group in paths.chunks(ARGUMENTS_MAX) {
                let result = self.path_info(&flags, group)?;
                valid.extend(result.valid);
                invalid.extend(result.invalid);
                store_dir = result.store_dir.unwrap_or_default();
            }
        }
        if !invalid.is_empty() {
            return Err(NixError::Invalid(invalid));
        }
        let paths = valid
            .into_values()
            .map(|path| self.local_path(path, named))
            .collect();
        Ok(Closure::new(store_dir, paths))
    }

    fn local_path(&self, path: ValidPath, named: &BTreeSet<StorePath>) -> LocalPath {
        LocalPath {
            location: self.location(&path.info.path),
            is_named: named.contains(&path.info.path),
            info: path.info,
            registration: path.registration,
        }
    }

    fn path_info(&self, flags: &[&str], paths: &[String]) -> Result<PathInfoOutput, NixError> {
        let query = |format: &[&str]| {
            let mut command = nix("nix-command");
            command.args(["path-info", "--json", "--option", "substitute", "false"]);
            command.args(format).args(&self.options).args(flags);
            let printed = run(PATH_INFO, command.args(paths))?;
            Ok(path_info::parse(printed.as_bytes())?)
        };
        match query(&[]) {
            // Nix has announced that `--json-format` will become mandatory.
            Err(NixError::Command(_, message)) if message.contains("json-format") => {
                query(&["--json-format", "1"])
            }
            result => result,
        }
    }

    /// The location of a path in the file system.
    pub(crate) fn location(&self, path: &StorePath) -> PathBuf {
        self.physical_dir.join(path.to_string())
    }

    /// The first component below the store directory, if `path` is there.
    fn base_name(&self, path: &Path) -> Option<OsString> {
        let dirs = [Path::new(self.store_dir.as_str()), &self.physical_dir];
        dirs.into_iter().find_map(|dir| argument::below(path, dir))
    }
}

fn parse_paths<'a>(paths: impl IntoIterator<Item = &'a str>) -> Result<Vec<StorePath>, NixError> {
    let parse = |path: &str| parse_name(base_name(path), path.as_ref());
    paths.into_iter().map(parse).collect()
}

fn parse_name(name: &str, argument: &Path) -> Result<StorePath, NixError> {
    name.parse().map_err(|source| {
        let message = format!("{} is not a store path", argument.display());
        NixError::NotInStore(message, Some(source))
    })
}

/// The store path that a full path names, whatever its store directory is.
pub(crate) fn store_path_in(path: &str) -> Option<StorePath> {
    base_name(path).parse().ok()
}

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

pub(crate) fn is_derivation(path: &StorePath) -> bool {
    path.name().ends_with(".drv")
}

/// Runs `command`, and returns its standard output. An error has `name` in front of Nix's message.
fn run(name: &'static str, command: &mut Command) -> Result<String, NixError> {
    let output = command.output().map_err(NixError::Run)?;
    if !output.status.success() {
        return Err(NixError::Command(name, error_message(&output)));
    }
    Ok(String::from_utf8_lossy_owned(output.stdout))
}

pub(crate) const PATH_INFO: &str = "nix path-info";
/// The most paths on one command line, which stays far below Linux's 2 MiB even with the longest names.
const ARGUMENTS_MAX: usize = 2000;
