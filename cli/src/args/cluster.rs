//! Options of the commands that manage the cluster and its S3 bucket. The doc comments are the `--help` text.

use std::path::PathBuf;

use attic_node_core::api::Role;
use clap::{Args, Subcommand, ValueEnum};

use crate::args::DurationArg;
use crate::args::file::file_parser;
use crate::args::flags::{ConfirmArgs, JsonArgs};
use crate::args::share::ShareConsentArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create a cluster with this node as its only member
    ///
    /// The node's public caches become cluster caches. Private caches stay local until shared with
    /// `cache configure --share`.
    Init {
        /// Display name of the cluster [default: the name of this host]
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        json: JsonArgs,
    },
    /// Show the cluster this node is in
    Info(JsonArgs),
    /// Write the file with which `cluster restore` makes any machine an administrator
    ///
    /// The file does not go out of date. Whoever has it controls the cluster.
    Backup {
        /// File to write; `-` is standard output
        #[arg(value_parser = file_parser())]
        file: PathBuf,
    },
    /// Make this node an administrator with a backup
    ///
    /// A node that is in no cluster joins first, through the members that the file names.
    Restore {
        /// The backup, or a copy of `cluster/cluster.key`; `-` reads standard input
        #[arg(value_parser = file_parser())]
        file: PathBuf,
        /// All members are lost: rebuild the cluster from its bucket, like `cluster rebuild`
        #[arg(long)]
        from_s3: bool,
        #[command(flatten)]
        json: JsonArgs,
    },
    /// Move all caches into a new cluster with new keys, after the cluster key was stolen
    ///
    /// Works on an administrator, which fetches all paths first. The other machines must join again.
    Refound {
        /// Go on without the paths that cannot be fetched
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        json: JsonArgs,
    },
    /// Rebuild a cluster that has lost all its nodes from its bucket
    ///
    /// The running node must not be in a cluster, and its configuration must name the bucket. It
    /// becomes the owner of all caches, including private ones, and serves their durable paths.
    /// Other nodes can then join.
    Rebuild(RebuildArgs),
}

#[derive(Args, Debug)]
pub(crate) struct RebuildArgs {
    /// Rebuild from the bucket (currently the only source)
    #[arg(long, required = true)]
    pub(crate) from_s3: bool,
    /// Cluster key file, `cluster/cluster.key` on the founding node; `-` reads standard input
    #[arg(long, value_name = "FILE", value_parser = file_parser())]
    pub(crate) cluster_key: PathBuf,
    /// Cluster to rebuild, if the key has founded several
    #[arg(long, value_name = "ID")]
    pub(crate) cluster: Option<String>,
    #[command(flatten)]
    pub(crate) json: JsonArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum S3Command {
    /// Check that the S3 server provides the required guarantees
    ///
    /// Writes, lists and deletes small objects under `check/`. Exits with 1 if a check fails.
    Check(JsonArgs),
    /// Delete unreferenced data from the bucket (keepers only)
    ///
    /// Safe during pushes and from several keepers at once: data that comes back into use meanwhile
    /// is kept or uploaded again. A pack is deleted once it has been seen unreferenced for
    /// `s3.grace`.
    Gc(S3GcArgs),
    /// Move the cluster to the bucket in `[s3]` (administrators only)
    ///
    /// Keepers write nothing to a bucket that lacks the cluster's objects, unless it is the one that
    /// they have written before. After this command they fill it from the members' copies, private
    /// caches included. They do not read the old bucket.
    Adopt,
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct S3GcArgs {
    /// Show what would be deleted, without deleting it
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Allow deleting more than a fifth of the bucket at once
    #[arg(long)]
    pub(crate) force: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args, Debug)]
pub(crate) struct InviteArgs {
    /// The person whose machines the ticket admits; all members can see the name
    #[arg(long = "for", value_name = "NAME")]
    pub(crate) person: Option<String>,
    /// Role of the new node; only matters with a shared bucket
    #[arg(long, value_enum, default_value = "member")]
    pub(crate) role: InviteRole,
    /// Caches the new node may read, including private ones; `*` matches any characters
    /// (repeatable) [default: the public caches; for a keeper, all]
    ///
    /// A node also reads the caches that it may write. `--read=-public` stands for the public caches,
    /// later ones too. All members see these patterns, so naming a private cache reveals its name.
    #[arg(long, value_name = "PATTERN")]
    pub(crate) read: Vec<String>,
    /// Caches the new node may write (repeatable) [default: none]
    #[arg(long, value_name = "PATTERN")]
    pub(crate) write: Vec<String>,
    /// Never give the new node a signing key; members that have the key sign its pushes
    #[arg(long, requires = "write")]
    pub(crate) no_key: bool,
    /// How long the ticket is valid
    #[arg(long, value_name = "TIME", default_value = "7d")]
    pub(crate) expires: DurationArg,
    /// Number of nodes the ticket admits [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) uses: Option<u32>,
    /// Admit any number of nodes, through any member of the cluster
    #[arg(long, conflicts_with = "uses")]
    pub(crate) open: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum InviteRole {
    /// Reads and writes the caches it has access to
    Member,
    /// Also uploads the caches it may read to the shared bucket, and garbage-collects the bucket
    Keeper,
}

impl From<InviteRole> for Role {
    fn from(role: InviteRole) -> Self {
        match role {
            InviteRole::Member => Self::Member,
            InviteRole::Keeper => Self::Keeper,
        }
    }
}

#[derive(Args, Debug)]
pub(crate) struct JoinArgs {
    /// The ticket that `invite` printed, or a file with it; `-` asks for it, or reads standard input
    ///
    /// Quotation marks, line breaks and surrounding words are ignored.
    #[arg(required = true)]
    pub(crate) ticket: Vec<String>,
    /// Address and port to serve on, if this command starts the node; port 0 takes a free one
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) listen: Option<String>,
    #[command(flatten)]
    pub(crate) share: ShareConsentArgs,
    #[command(flatten)]
    pub(crate) json: JsonArgs,
}

#[derive(Args, Debug)]
pub(crate) struct LeaveArgs {
    /// Leave even if no other administrator has the cluster key: without a backup, members can no
    /// longer be admitted or revoked
    #[arg(long)]
    pub(crate) delete_cluster_key: bool,
    /// Leave even if the cluster loses paths that no other member takes over
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) confirm: ConfirmArgs,
    #[command(flatten)]
    pub(crate) json: JsonArgs,
}

#[derive(Args, Debug)]
pub(crate) struct RevokeArgs {
    /// Id or name of the member, as shown by `peers`; an id prefix of at least 12 characters also
    /// works
    #[arg(required_unless_present = "person")]
    pub(crate) peer: Option<String>,
    /// Revoke all machines and tickets of this person from `invite --for`, and all tokens with this subject
    ///
    /// Upper and lower case count as the same.
    #[arg(long = "for", value_name = "NAME", conflicts_with = "peer")]
    pub(crate) person: Option<String>,
    /// Also quarantine what it has pushed, and then replace the signing keys that it had
    ///
    /// Shows the steps and asks. After an interruption, run it again.
    #[arg(long, conflicts_with = "json")]
    pub(crate) stolen: bool,
    #[command(flatten)]
    pub(crate) confirm: ConfirmArgs,
    #[command(flatten)]
    pub(crate) json: JsonArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TicketCommand {
    /// List the tickets that have not expired, without their secrets
    ///
    /// Shows those that this node has printed, and the open ones with which any member has joined.
    List(JsonArgs),
    /// Withdraw a ticket, so that it admits no more nodes
    ///
    /// Works on an administrator. Nodes that have joined with it stay members.
    Revoke(TicketRevokeArgs),
}

#[derive(Args, Debug)]
pub(crate) struct TicketRevokeArgs {
    /// An id from `ticket list`, the ticket itself, or a file with it; `-` reads standard input
    #[arg(value_name = "ID|TICKET", required = true)]
    pub(crate) ticket: Vec<String>,
    #[command(flatten)]
    pub(crate) confirm: ConfirmArgs,
    #[command(flatten)]
    pub(crate) json: JsonArgs,
}
