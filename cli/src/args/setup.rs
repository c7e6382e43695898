//! Options of the commands that set a machine up.

use attic_store::cache_name::CacheName;
use clap::Args;

use crate::args::flags::ConfirmArgs;
use crate::args::share::ShareArgs;

#[derive(Args, Debug)]
pub(crate) struct InstallArgs {
    /// A ticket from `invite`, or a file with it; `-` reads it from standard input
    pub(crate) ticket: Vec<String>,
    #[command(flatten)]
    pub(crate) share: ShareArgs,
}

#[derive(Args, Debug)]
pub(crate) struct UninstallArgs {
    /// Also delete /var/lib/attic-node, with all paths and keys
    #[arg(long)]
    pub(crate) purge: bool,
    /// Only take the lines out of nix.conf
    #[arg(long, conflicts_with = "purge")]
    pub(crate) keep_node: bool,
    /// Print the steps and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) confirm: ConfirmArgs,
}

#[derive(Args, Debug)]
pub(crate) struct DoctorArgs {
    /// Cache to check [default: those that Nix is set to use, else all]
    pub(crate) cache: Option<CacheName>,
    /// Do not have Nix fetch a test path into its store
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}
