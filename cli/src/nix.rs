//! Queries the local Nix: resolves arguments to store paths and computes closures.
//!
//! Uses Nix's command line, the only interface stable since 2.8. Nothing is fetched or built;
//! invalid paths are reported separately.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use attic_store::narinfo::PathInfo;
use attic_store::store_path::{StoreDir, StorePath, StorePathError};
use thiserror::Error;

use self::build_log::BuildLogs;
use self::path_info::{Answer, PathInfoError};
use self::place::Place;
use self::realisations::Realisations;
use crate::nix::program::nix_command;

pub(crate) mod argument;
pub mod build_log;
pub mod effect;
pub mod path_info;
mod place;
pub(crate) mod program;
pub mod realisations;

/// A valid path of the local store, and where its files are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalPath {
    /// Metadata from Nix's database.
    pub info: PathInfo,
    /// The physical location, which differs from the store path in a chroot store. For an imported
    /// path, the name of its NAR in the source cache.
    pub location: PathBuf,
}

/// Paths of the local store, usually with their transitive references.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Closure {
    /// The store directory of the paths.
    pub store_dir: StoreDir,
    /// Ordered by path, each once.
    pub paths: Vec<LocalPath>,
    /// Paths that were asked for and are not valid in the local store.
    pub invalid: BTreeSet<StorePath>,
}

/// The local store.
#[derive(Clone, Debug)]
pub struct LocalStore {
    place: Place,
}

/// Whether a query includes references.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// Only the paths themselves.
    Paths,
    /// The paths and all they refer to, directly or not.
    Closure,
}

/// An error querying the local store.
#[derive(Debug, Error)]
pub enum NixError {
    /// The argument does not exist, or a link on the way to it is broken.
    #[error("read {}", path.display())]
    Read {
        /// The argument.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The argument is outside the store, or names nothing in it.
    #[error("{}", not_in_store(path, store_dir, source.is_some()))]
    NotInStore {
        /// The argument.
        path: PathBuf,
        /// The store.
        store_dir: StoreDir,
        /// The parse error, if the argument is inside the store directory.
        source: Option<StorePathError>,
    },
    /// These paths became invalid during the query.
    #[error("path {} is not valid in the local store", .0.join(", "))]
    Invalid(Vec<String>),
    /// `nix` cannot be started.
    #[error("run nix")]
    Run(#[source] io::Error),
    /// `nix` failed.
    #[error("nix path-info: {0}")]
    Failed(String),
    /// The output of `nix` cannot be parsed.
    #[error(transparent)]
    Answer(#[from] PathInfoError),
}

impl LocalStore {
    /// The default store. Runs Nix to locate it.
    pub fn system() -> LocalStore {
        let place = Place::system();
        LocalStore { place }
    }

    /// The store selected by `nix --store named`: a chroot store directory or a URL.
    ///
    /// **Errors**: [`NixError::Read`] when it is neither a URL nor an existing directory.
    pub fn named(named: &Path) -> Result<LocalStore, NixError> {
        let place = Place::named(named).map_err(|source| NixError::Read {
            path: named.to_owned(),
            source,
        })?;
        Ok(LocalStore { place })
    }

    /// The logical store directory.
    pub fn store_dir(&self) -> &StoreDir {
        &self.place.store_dir
    }

    /// The store directory's location in the file system.
    pub fn physical_dir(&self) -> &Path {
        &self.place.physical_dir
    }

    /// The store's build logs.
    pub fn build_logs(&self) -> BuildLogs {
        BuildLogs::at(&self.place.log_dir)
    }

    /// The store's realisations of content-addressed derivations.
    pub fn realisations(&self) -> Realisations {
        Realisations::new(&self.place.state_dir)
    }

    /// Resolves `argument` as `nix path-info` does. A file yields one path; Nix evaluates
    /// derivation outputs and flake outputs such as `nixpkgs#hello`. Builds nothing.
    ///
    /// **Errors**: [`NixError::Read`], [`NixError::NotInStore`]; [`NixError::Run`] and [`NixError::Failed`] when
    /// Nix was asked.
    pub fn find(&self, argument: &Path) -> Result<Vec<StorePath>, NixError> {
        let is_installable = argument.to_string_lossy().contains(['#', '^', '!']);
        match self.resolve(argument) {
            Err(_) if is_installable => self.evaluate(argument),
            resolved => Ok(vec![resolved?]),
        }
    }

    /// Runs Nix to resolve an installable.
    fn evaluate(&self, installable: &Path) -> Result<Vec<StorePath>, NixError> {
        let mut command = nix_command("nix");
        command
            .args(["--extra-experimental-features", "nix-command flakes"])
            .arg("path-info")
            .args(self.store_option())
            .arg("--")
            .arg(installable);
        let printed = String::from_utf8_lossy(&printed_by(&mut command)?).into_owned();
        let parse = |line: &str| {
            let name = line.rsplit('/').next().unwrap_or(line);
            name.parse().map_err(|source| NixError::NotInStore {
                path: line.into(),
                store_dir: self.store_dir().clone(),
                source: Some(source),
            })
        };
        printed.lines().map(parse).collect()
    }

    /// The store path that a file is, is inside, or links to.
    ///
    /// **Errors**: [`NixError::Read`], [`NixError::NotInStore`].
    pub fn resolve(&self, argument: &Path) -> Result<StorePath, NixError> {
        let found = argument::follow(argument, |path| self.base_name(path));
        let found = found.map_err(|source| NixError::Read {
            path: argument.to_owned(),
            source,
        })?;
        let outside = |source| NixError::NotInStore {
            path: argument.to_owned(),
            store_dir: self.store_dir().clone(),
            source,
        };
        let name = found.ok_or_else(|| outside(None))?;
        let parsed = name.to_string_lossy().parse();
        parsed.map_err(|source| outside(Some(source)))
    }

    /// Queries Nix about `paths`. Invalid paths are returned separately and do not fail the query.
    /// Blocks.
    ///
    /// **Errors**: all of [`NixError`] but `Read` and `NotInStore`.
    pub fn query(&self, paths: &BTreeSet<StorePath>, extent: Extent) -> Result<Closure, NixError> {
        let refusal = match self.query_valid(paths, extent) {
            Err(refusal @ (NixError::Invalid(_) | NixError::Failed(_))) => refusal,
            answer => return answer,
        };
        // Nix's error names at most one invalid path.
        let invalid = self.invalid(paths).unwrap_or_default();
        if invalid.is_empty() {
            return Err(refusal);
        }
        let valid = paths - &invalid;
        Ok(Closure {
            invalid,
            ..self.query_valid(&valid, extent)?
        })
    }

    /// Asks about `paths`, which must all be valid.
    fn query_valid(
        &self,
        paths: &BTreeSet<StorePath>,
        extent: Extent,
    ) -> Result<Closure, NixError> {
        let mut infos = Vec::new();
        let mut invalid = Vec::new();
        let mut store_dir = None;
        for (questions, kind) in self.questions(paths) {
            let answer = self.ask(&questions, kind, extent)?;
            infos.extend(answer.valid);
            invalid.extend(answer.invalid);
            store_dir = Some(answer.store_dir);
        }
        if !invalid.is_empty() {
            return Err(NixError::Invalid(invalid));
        }
        infos.sort_by(|a, b| a.path.cmp(&b.path));
        infos.dedup_by(|a, b| a.path == b.path);
        let store_dir = store_dir.unwrap_or_else(|| self.store_dir().clone());
        let local = |info: PathInfo| {
            let location = self.physical_dir().join(info.path.to_string());
            LocalPath { info, location }
        };
        Ok(Closure {
            paths: infos.into_iter().map(local).collect(),
            store_dir,
            invalid: BTreeSet::new(),
        })
    }

    /// The invalid subset of `paths`; `None` if the check fails.
    fn invalid(&self, paths: &BTreeSet<StorePath>) -> Option<BTreeSet<StorePath>> {
        let paths: Vec<_> = paths.iter().collect();
        let mut invalid = BTreeSet::new();
        for group in paths.chunks(ARGUMENTS_MAX) {
            let output = nix_command("nix-store")
                .args(["--check-validity", "--print-invalid"])
                .args(self.store_option())
                .args(group.iter().map(|path| path.full(self.store_dir())))
                .output()
                .ok()
                .filter(|output| output.status.success())?;
            let printed = String::from_utf8_lossy(&output.stdout);
            let printed: BTreeSet<&str> = printed.lines().collect();
            let is_printed = |path: &&&StorePath| printed.contains(&*path.full(self.store_dir()));
            invalid.extend(group.iter().filter(is_printed).copied().cloned());
        }
        Some(invalid)
    }

    /// Splits `paths` into command lines of bounded length. Derivations go separately: without
    /// `--derivation`, older Nix resolves them to their outputs.
    fn questions(&self, paths: &BTreeSet<StorePath>) -> Vec<(Vec<String>, Kind)> {
        let is_derivation = |path: &&StorePath| path.name().ends_with(".drv");
        let (derivations, outputs): (Vec<_>, Vec<_>) = paths.iter().partition(is_derivation);
        let full = |group: &[&StorePath]| group.iter().map(|p| p.full(self.store_dir())).collect();
        let outputs = outputs
            .chunks(ARGUMENTS_MAX)
            .map(|group| (full(group), Kind::Output));
        let derivations = derivations
            .chunks(ARGUMENTS_MAX)
            .map(|group| (full(group), Kind::Derivation));
        outputs.chain(derivations).collect()
    }

    fn ask(&self, paths: &[String], kind: Kind, extent: Extent) -> Result<Answer, NixError> {
        match self.run(paths, kind, extent, &[]) {
            // Nix has announced that `--json-format` will become mandatory.
            Err(NixError::Failed(message)) if message.contains("json-format") => {
                self.run(paths, kind, extent, &["--json-format", "1"])
            }
            answer => answer,
        }
    }

    fn run(
        &self,
        paths: &[String],
        kind: Kind,
        extent: Extent,
        format: &[&str],
    ) -> Result<Answer, NixError> {
        let mut command = nix_command("nix");
        command.args([
            "--extra-experimental-features",
            "nix-command",
            "path-info",
            "--json",
        ]);
        command
            .args(["--option", "substitute", "false"])
            .args(format);
        command.args(self.store_option());
        if kind == Kind::Derivation {
            command.arg("--derivation");
        }
        if extent == Extent::Closure {
            command.arg("--recursive");
        }
        let printed = printed_by(command.args(paths))?;
        Ok(path_info::parse(&printed)?)
    }

    /// The options that select this store in Nix commands.
    fn store_option(&self) -> Vec<OsString> {
        self.place.option()
    }

    /// The first component below the store directory, if `path` is there.
    fn base_name(&self, path: &Path) -> Option<OsString> {
        let dirs = [Path::new(self.store_dir().as_str()), self.physical_dir()];
        dirs.into_iter().find_map(|dir| argument::below(path, dir))
    }
}

/// Whether a `.drv` path means its outputs or the derivation itself.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Output,
    Derivation,
}

fn not_in_store(path: &Path, store_dir: &StoreDir, is_below: bool) -> String {
    let path = path.display();
    match is_below {
        true => format!("{path} is not a store path"),
        false if path.to_string() == store_dir.as_str() => format!("{path} is the whole store"),
        false => format!("{path} is not in {store_dir}, and no link to something there"),
    }
}

/// Runs a Nix command and returns its standard output.
///
/// **Errors**: [`NixError::Run`], [`NixError::Failed`].
fn printed_by(command: &mut Command) -> Result<Vec<u8>, NixError> {
    let output = command.output();
    let output = output.map_err(NixError::Run)?;
    match output.status.success() {
        true => Ok(output.stdout),
        false => Err(NixError::Failed(complaint(&output.stderr, output.status))),
    }
}

/// Nix's error message: the last non-empty line of stderr.
fn complaint(stderr: &[u8], status: std::process::ExitStatus) -> String {
    let text = String::from_utf8_lossy(stderr);
    let last = text.lines().map(str::trim).rfind(|line| !line.is_empty());
    let line = last.map(|line| line.strip_prefix("error: ").unwrap_or(line));
    line.map_or_else(|| status.to_string(), str::to_owned)
}

/// Paths of one command line: far below Linux's 2 MiB with the longest names.
const ARGUMENTS_MAX: usize = 2000;
