//! Options of `install`, `uninstall`, `doctor`, `build-once` and `follow`. The doc comments are the `--help` text.

use std::path::PathBuf;

use attic_node_core::api::token::CachePattern;
use attic_node_core::config::size_cap;
use attic_store::CacheName;
use clap::{ArgGroup, Args, Subcommand};

use crate::args::file::file_parser;
use crate::args::flags::{ConfirmArgs, JsonArgs};
use crate::args::share::ShareConsentArgs;
use crate::path_filter::{FilterArgs, PackagesOnlyArgs};

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("filter").args(["size_max", "logs"]).multiple(true).requires("push")))]
#[command(mut_arg("exclude", |arg| arg.help(EXCLUDE_HELP)))]
pub(crate) struct InstallArgs {
    /// `-` asks for the ticket from `invite`, or reads standard input; also takes a file, or the ticket itself, which sudo logs
    pub(crate) ticket: Vec<String>,
    #[command(flatten)]
    pub(crate) share: ShareConsentArgs,
    /// Push the packages that Nix builds here to this cache, until --no-push
    #[arg(long, value_name = "CACHE")]
    pub(crate) push: Option<CacheName>,
    #[command(flatten)]
    pub(crate) packages: PackagesOnlyArgs,
    #[command(flatten)]
    pub(crate) filter: FilterArgs,
    /// Stop pushing what Nix builds here; paths that were pushed stay
    #[arg(long, conflicts_with_all = ["push", "filter"])]
    pub(crate) no_push: bool,
    /// Which pushed paths this member keeps: all that it may read, some for others, or only its own;
    /// sets mesh.copies [default: leave it as it is]
    #[arg(long, value_name = "WHICH", value_parser = ["all", "some", "own"])]
    pub(crate) copies: Option<String>,
    /// Disk space for stored NARs, such as 50GiB; sets store.size-cap [default: leave it as it is]
    #[arg(long, value_name = "SIZE", value_parser = parse_size_cap_text)]
    pub(crate) size_cap: Option<String>,
    /// Have Nix wait for a member that is building the same derivation, as `build-once on` does
    /// [default: leave it as it is]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) build_once: Option<bool>,
    /// Have Nix also use and trust the public caches that the cluster gains later, and at the first
    /// `install` those that it has. Their writers can then run code here [default: leave it as it is]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) follow_new_caches: Option<bool>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BuildOnceCommand {
    /// Have Nix wait for a member that is building the same derivation, and fetch the result
    ///
    /// Sets Nix's build-hook and restarts its daemon. Members wait for this machine in turn if it
    /// shares or pushes its builds. Whoever knows a derivation can then see who builds it.
    On {
        /// Print the steps and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Take the build hook out of Nix
    Off {
        /// Print the steps and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Show the builds under way, and the build time that was saved
    Status(JsonArgs),
}

#[derive(Args, Debug)]
pub(crate) struct FollowKeysArgs {
    /// Write this file, which nix.conf includes, in place of nix.conf
    #[arg(long, value_name = "FILE", value_parser = file_parser())]
    pub(crate) file: Option<PathBuf>,
    /// Caches to list in the file, as name patterns with `*` (repeatable)
    #[arg(long, value_name = "PATTERN", requires = "file")]
    pub(crate) cache: Vec<CachePattern>,
    /// Private caches to list in the file, for which Nix also gets a token (repeatable)
    #[arg(long, value_name = "CACHE", requires = "file")]
    pub(crate) private: Vec<CacheName>,
}

#[derive(Args, Debug)]
pub(crate) struct UninstallArgs {
    /// Also delete /var/lib/attic-node, with all paths and keys
    #[arg(long)]
    pub(crate) purge: bool,
    /// Only take the lines out of nix.conf
    #[arg(long, conflicts_with = "purge")]
    pub(crate) keep_node: bool,
    /// Go on even if the cluster loses paths that no other member takes over
    #[arg(long, conflicts_with = "keep_node")]
    pub(crate) force: bool,
    /// Print the steps and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) confirm: ConfirmArgs,
}

#[derive(Args, Debug)]
pub(crate) struct DoctorArgs {
    /// Cache or NAME:CACHE to check [default: those that Nix is set to use, else all]; or a store path, its hash, a derivation,
    /// a link like `./result`, or an output of a flake like `.#app`
    #[arg(value_name = "CACHE|PATH")]
    pub(crate) subject: Option<String>,
    /// Change nothing: fetch no test path, and neither download nor renew PATH
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// Validates a size cap, and returns it as it was typed, for the configuration file.
fn parse_size_cap_text(text: &str) -> Result<String, String> {
    let usage = "wanted 1 MiB or more, such as 50GiB; for no limit, delete size-cap in /etc/attic-node/config.toml, and run `install` again";
    size_cap(text).map_err(|_| usage.to_owned())?;
    Ok(text.trim().to_owned())
}

const EXCLUDE_HELP: &str = "Neither push nor share paths of this name; the name has no hash, and `*` stands for any \
    characters. Adds to nix-store.exclude (repeatable)";
