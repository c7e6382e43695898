//! Options that several commands have in common. The doc comments are the `--help` text.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::{Args, Command, FromArgMatches};

use crate::args::file::file_or_url_parser;
use crate::path_filter::FilterArgs;

/// Options shared by all commands that push.
#[derive(Args, Clone, Debug)]
pub(crate) struct CommonPushArgs {
    /// Push only the paths themselves, not their closures
    #[arg(long)]
    pub(crate) no_closure: bool,
    #[command(flatten)]
    pub(crate) filter: FilterArgs,
    /// Also push paths signed by one of the cache's upstream caches
    #[arg(long)]
    pub(crate) ignore_upstream_cache_filter: bool,
    /// How many uploads to run at once
    #[arg(short, long, value_name = "N", default_value = "5", value_parser = parse_positive)]
    pub(crate) jobs: NonZeroUsize,
    /// Compression threads; uploads to a node on this machine are not compressed [default: one per
    /// processor]
    #[arg(long, value_name = "N", value_parser = parse_positive)]
    pub(crate) compress_threads: Option<NonZeroUsize>,
    /// Do not push build logs: the opposite of --logs
    #[arg(long, overrides_with = "logs")]
    pub(crate) no_logs: bool,
    /// Push from a different Nix store: a chroot store directory or a URL, as for `nix --store`
    #[arg(long, value_name = "ROOT", value_parser = file_or_url_parser())]
    pub(crate) store: Option<PathBuf>,
}

impl Default for CommonPushArgs {
    fn default() -> Self {
        // Parsing an empty command line yields the defaults above, so they need not be repeated.
        let command = Self::augment_args(Command::default());
        Self::from_arg_matches(&command.get_matches_from([""])).expect("no option is required")
    }
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct JsonArgs {
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct ConfirmArgs {
    /// Do not ask for confirmation
    #[arg(long, alias = "yes")]
    pub(crate) no_confirm: bool,
}

pub(super) fn parse_positive(text: &str) -> Result<NonZeroUsize, String> {
    text.parse()
        .map_err(|_| "wanted a whole number, 1 or more".to_owned())
}
