//! Options for sharing this machine's Nix store with other members.

use clap::{Args, Subcommand};

use crate::args::DurationArg;
use crate::args::flags::JsonArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum ShareCommand {
    /// Offer this machine's Nix store to the cluster
    ///
    /// Members can then find out which programs are installed here.
    On {
        /// Also sign and offer the packages that any user builds here; members then trust these users
        #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
        builds: Option<bool>,

        /// List the paths that would be offered, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Stop offering it; this machine still fetches paths from the others
    Off,
    /// Spare this machine for a while, as on battery or a metered network
    ///
    /// It offers no Nix store and downloads for nobody. It takes a copy, serves a pushed path or
    /// relays only if no other connected member can.
    Pause {
        /// Length of the pause, such as 2h [default: until `share resume`]
        time: Option<DurationArg>,
    },
    /// End a pause
    Resume,
    /// Show what is shared, the references that shared builds lack, and the bytes saved
    Status(JsonArgs),
}

/// Options of the commands that ask whether to share the Nix store.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct ShareConsentArgs {
    /// Offer this machine's Nix store to the cluster [default: ask once, on a terminal]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) share_store: Option<bool>,
    /// Also sign and offer the packages that any user builds here; implies --share-store [default:
    /// ask once, on a terminal]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) share_builds: Option<bool>,
    /// Change nothing; with --share-store, list the paths that would be offered
    #[arg(long)]
    pub(crate) dry_run: bool,
}

impl ShareConsentArgs {
    /// Whether the store is to be shared, which `--share-builds` implies. `None` leaves the setting as it is.
    pub(crate) fn should_share_store(self) -> Option<bool> {
        self.share_store
            .or(self.share_builds.filter(|shares| *shares))
    }
}
