//! Options of the commands that set a machine up.

use attic_store::cache_name::CacheName;
use clap::Args;

use super::{ConfirmArgs, ShareArgs};

/// Options of `install`.
#[derive(Args, Debug)]
pub struct InstallArgs {
    /// A ticket from `invite`, or a file with it; `-` reads it from standard input
    pub ticket: Vec<String>,
    /// Sharing options.
    #[command(flatten)]
    pub share: ShareArgs,
}

/// Options of `uninstall`.
#[derive(Args, Debug)]
pub struct UninstallArgs {
    /// Also delete /var/lib/attic-node, with all paths and keys
    #[arg(long)]
    pub purge: bool,
    /// Only take the lines out of nix.conf
    #[arg(long, conflicts_with = "purge")]
    pub keep_node: bool,
    /// Print the steps and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Confirmation options.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
}

/// Options of `doctor`.
#[derive(Args, Debug)]
pub struct DoctorArgs {
    /// Cache to check [default: those that Nix is set to use, else all]
    pub cache: Option<CacheName>,
    /// Do not have Nix fetch a test path into its store
    #[arg(long)]
    pub dry_run: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}
