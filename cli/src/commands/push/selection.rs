//! Finds the paths that the arguments of a push name, and the store that has them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use attic_node_core::sys::text::decode;
use attic_store::StorePath;
use tokio::task::spawn_blocking;

use crate::args::PushArgs;
use crate::exit::{CliError, Result};
use crate::format::chain;
use crate::nix::installable::FlakeOutput;
use crate::nix::program::concurrently;
use crate::nix::{Closure, LocalStore, NixError};

pub(super) struct PathSelection {
    pub(super) store: LocalStore,
    pub(super) closure: Closure,
    /// The paths that the arguments themselves name.
    pub(super) arguments: BTreeSet<StorePath>,
    pub(super) unusable: UnusableArguments,
}

/// Arguments that name no valid path of the local store.
pub(super) struct UnusableArguments {
    /// Maps each argument to its error.
    pub(super) reasons: BTreeMap<String, String>,
    /// Whether any argument is a well-formed store path that Nix does not have.
    pub(super) invalid: bool,
}

/// The paths from the command line and from standard input.
pub(super) async fn path_arguments(args: &PushArgs) -> Result<Vec<PathBuf>> {
    let mut arguments = args.paths.clone();
    if args.stdin {
        arguments.extend(spawn_blocking(read_lines).await??);
    }
    Ok(arguments)
}

pub(super) fn may_build(args: &PushArgs, arguments: &[PathBuf]) -> bool {
    !args.dry_run && (args.build_closure || has_flake(arguments))
}

fn has_flake(arguments: &[PathBuf]) -> bool {
    let mut arguments = arguments.iter();
    arguments.any(|argument| FlakeOutput::parse(argument).is_some())
}

/// `store` is the store of `args`, which the caller must have opened if it [`may_build`].
pub(super) async fn select(
    args: &PushArgs,
    arguments: Vec<PathBuf>,
    store: Option<LocalStore>,
) -> Result<PathSelection> {
    let args = args.clone();
    let selected = spawn_blocking(move || {
        let named = args
            .send
            .store
            .as_deref()
            .map(LocalStore::named)
            .transpose()?;
        if args.flake_inputs && !has_flake(&arguments) {
            return Err(CliError::Usage(
                "--flake-inputs needs a flake among the paths, such as .#default".to_owned(),
            ));
        }
        match store.or(named) {
            Some(store) => PathSelection::of(store, &arguments, &args),
            None => PathSelection::from_system_store(&arguments, &args),
        }
    });
    selected.await?
}

impl PathSelection {
    /// Selects from the machine's store, without building. It tries the `assumed` location, which the environment
    /// gives, while Nix starts and confirms it, since that takes about as long as the query itself.
    fn from_system_store(arguments: &[PathBuf], args: &PushArgs) -> Result<Self> {
        let assumed = LocalStore::assumed();
        let (is_configured, selected) = concurrently(
            || assumed.is_configured(),
            || Self::of(assumed.clone(), arguments, args),
        );
        let has_all = |selected: &Self| selected.unusable.reasons.is_empty();
        if is_configured && selected.as_ref().is_ok_and(has_all) {
            return selected;
        }
        let store = LocalStore::system();
        if store == assumed {
            return selected;
        }
        Self::of(store, arguments, args)
    }

    fn of(store: LocalStore, arguments: &[PathBuf], args: &PushArgs) -> Result<Self> {
        let mut named = BTreeSet::new();
        let mut selected = BTreeSet::new();
        let mut reasons = BTreeMap::new();
        for argument in arguments {
            match find_paths(args, &store, argument) {
                Ok((paths, added)) => {
                    selected.extend(paths.iter().cloned().chain(added));
                    named.extend(paths);
                }
                Err(error) => {
                    reasons.insert(argument.display().to_string(), chain(&error));
                }
            }
        }
        let closure = store.query(&selected, args.send.extent())?;
        let invalid = closure.invalid.iter();
        reasons.extend(invalid.map(|path| (path.to_string(), INVALID.to_owned())));
        let invalid = !closure.invalid.is_empty();
        Ok(Self {
            store,
            closure,
            arguments: named,
            unusable: UnusableArguments { reasons, invalid },
        })
    }
}

/// Resolves one argument to store paths, and returns them and those that the options add. A flake output is built
/// first, unless a file of that name resolves.
fn find_paths(
    args: &PushArgs,
    store: &LocalStore,
    argument: &Path,
) -> Result<(Vec<StorePath>, Vec<StorePath>), NixError> {
    let flake = match store.resolve(argument) {
        Ok(_) => None,
        Err(_) => FlakeOutput::parse(argument),
    };
    let paths = match flake {
        Some(output) => store.build(output, args.dry_run)?,
        None => store.find(argument)?,
    };
    if paths.is_empty() {
        let reason = "Nix names no path for it".to_owned();
        return Err(NixError::NotInStore(reason, None));
    }
    let mut added = Vec::new();
    if args.build_closure {
        let derivations = match flake {
            Some(output) => store.derivations_of_output(output)?,
            None => store.derivations_of(&paths)?,
        };
        added.extend(store.build_closure(&derivations, args.dry_run)?);
    }
    if args.flake_inputs
        && let Some(output) = flake
    {
        added.extend(store.flake_inputs(output)?);
    }
    Ok((paths, added))
}

/// Reads paths from standard input, one per line. A line of several absolute paths is split at whitespace.
fn read_lines() -> Result<Vec<PathBuf>> {
    let mut bytes = Vec::new();
    let read = io::stdin().lock().read_to_end(&mut bytes);
    read.map_err(CliError::file("read", "standard input"))?;
    let Ok(text) = decode(&bytes) else {
        // Names of files may be in any encoding.
        let lines = bytes
            .split(|byte| *byte == b'\n')
            .map(<[u8]>::trim_ascii)
            .filter(|line| !line.is_empty());
        return Ok(lines.map(|line| OsStr::from_bytes(line).into()).collect());
    };
    let paths = text.lines().map(str::trim).flat_map(|line| {
        let are_many = line.split_whitespace().all(|word| word.starts_with('/'));
        let words = line.split_whitespace().filter(move |_| are_many);
        words.chain((!are_many).then_some(line))
    });
    Ok(paths.map(PathBuf::from).collect())
}

const INVALID: &str = "not valid in the local store";
