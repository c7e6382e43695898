//! Options of `admin` and `member`, which change the rights of cluster members. The doc comments are the `--help` text.

use clap::{ArgGroup, Args, Subcommand};

use crate::args::cluster::InviteRole;
use crate::args::flags::{ConfirmArgs, JsonArgs};

#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    /// Give a member the cluster key
    ///
    /// It can then invite and revoke members, and read and change every cache. A member that is away
    /// gets the key when it next meets an administrator.
    Add(AdminChangeArgs),
    /// Make an administrator an ordinary member, which deletes its copy of the key
    ///
    /// It keeps reading and writing all caches until `member set` says otherwise.
    Remove(AdminChangeArgs),
}

#[derive(Args, Debug)]
pub(crate) struct AdminChangeArgs {
    /// Id or name of the member, as shown by `peers`
    pub(crate) node: String,
    #[command(flatten)]
    pub(crate) confirm: ConfirmArgs,
    #[command(flatten)]
    pub(crate) json: JsonArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// Replace the given rights of a member; the others stay
    ///
    /// Works on an administrator. Paths that the member has pushed stay.
    Set(MemberSetArgs),
}

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("rights").required(true).multiple(true).args(["read", "write", "no_key", "role"]))]
// With the optional value of --no-key, the usage would not fit a line.
#[command(
    override_usage = "attic-node member set [OPTIONS] <--no-key|--read <PATTERN>|--write <PATTERN>|--role <ROLE>> <NODE>"
)]
pub(crate) struct MemberSetArgs {
    /// Id or name of the member, as shown by `peers`
    pub(crate) node: String,
    /// Caches that it may read; `*` matches any characters, and an empty argument means none
    /// (repeatable)
    ///
    /// The patterns replace its list. `--read=-public` stands for the public caches, later ones too.
    #[arg(long, value_name = "PATTERN")]
    pub(crate) read: Vec<String>,
    /// Caches that it may write, likewise
    #[arg(long, value_name = "PATTERN")]
    pub(crate) write: Vec<String>,
    /// Give it no signing key, until --no-key=false; a key that it was once given must be rotated
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) no_key: Option<bool>,
    /// Its role; only matters with a shared bucket
    #[arg(long, value_enum)]
    pub(crate) role: Option<InviteRole>,
    #[command(flatten)]
    pub(crate) json: JsonArgs,
}
