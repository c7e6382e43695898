//! Command-line definitions for clap. The doc comments are the `--help` text.

use std::path::PathBuf;
use std::time::Duration;

use attic_node_core::config::pasted_secrets::{PastedKeyError, public_key};
use attic_node_core::config::{duration, size};
use attic_store::cache_name::CacheName;
use attic_store::signature::PublicKey;
use attic_store::store_path::StoreDir;
use clap::{ArgGroup, Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;

use self::admin::{AdminCommand, MemberCommand};
use self::cluster::{
    ClusterCommand, InviteArgs, JoinArgs, LeaveArgs, RevokeArgs, S3Command, TicketCommand,
};
use self::file::file_parser;
use self::flags::{CommonPushArgs, ConfirmArgs, JsonArgs};
use self::import::ImportCommand;
use self::login::{LoginArgs, parse_cache_name, parse_login_name};
use self::setup::{DoctorArgs, FollowKeysArgs, InstallArgs, UninstallArgs};
use self::share::{ShareCommand, ShareConsentArgs};
use self::token::TokenCommand;
use self::unattended::{CiCommand, ExecArgs, PostBuildHookArgs, QueueCommand, WatchStoreArgs};
use crate::logins::LoginName;

pub(crate) use self::names::{DurationArg, PinName, StorePathArg};

pub(crate) mod admin;
pub(crate) mod cluster;
mod file;
pub(crate) mod flags;
pub(crate) mod help;
pub(crate) mod import;
pub(crate) mod login;
mod names;
pub(crate) mod setup;
pub(crate) mod share;
#[cfg(test)]
mod tests;
pub(crate) mod token;
pub(crate) mod unattended;

/// A Nix binary cache that runs on each of your machines, which share their builds
#[derive(Debug, Parser)]
#[command(name = "attic-node", version, max_term_width = 100, after_help = AFTER_HELP)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalArgs,
    #[command(subcommand)]
    pub(crate) command: CliCommand,
}

#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalArgs {
    /// Configuration file [env: ATTIC_NODE_CONFIG] [default: $XDG_CONFIG_HOME/attic-node/config.toml,
    /// /etc/attic-node/config.toml]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// The node's data directory [env: ATTIC_NODE_DATA_DIR] [default: $XDG_DATA_HOME/attic-node]
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Address of the node, `http(s)://host:port[/path]` or `unix:/path` [default: the node running
    /// on the data directory]
    #[arg(
        long,
        global = true,
        value_name = "URL",
        env = "ATTIC_NODE_ENDPOINT",
        hide_env_values = true
    )]
    pub(crate) endpoint: Option<String>,
    /// File with a token to use in place of the admin token [env: ATTIC_NODE_TOKEN, the token itself]
    #[arg(long, global = true, value_name = "FILE", value_parser = file_parser())]
    pub(crate) token_file: Option<PathBuf>,
    /// File with authorities or self-signed certificates to trust for https, beside the system's
    #[arg(long, global = true, value_name = "FILE", env = "ATTIC_NODE_CA_FILE", hide_env_values = true, value_parser = file_parser())]
    pub(crate) ca_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    /// Make this machine use the cache (run with sudo)
    ///
    /// Starts the node as a service, joins the cluster of the ticket, adds the team caches to the
    /// system's nix.conf, and checks that Nix substitutes from them. Running builds are not
    /// interrupted. Can be repeated. On NixOS and nix-darwin it prints a module instead.
    Install(InstallArgs),
    /// Undo `install` (run with sudo)
    ///
    /// Takes the lines out of the system's nix.conf, leaves the cluster and stops the service. The
    /// program stays.
    Uninstall(UninstallArgs),
    /// Find out why Nix does not use the cache, or who keeps a path
    ///
    /// With a path, shows who stores it, its reference count (the paths and pins that keep it) and when
    /// it expires, and finds out why Nix would build it. Exits with 1 if something needs fixing.
    Doctor(DoctorArgs),
    /// Make Nix skip the stopped node (run by systemd)
    #[command(hide = true)]
    Stopped,
    /// Bring the settings of `install` up to date (run by the package)
    #[command(hide = true)]
    Upgraded,
    /// Keep the keys in the system's nix.conf up to date (run as a service, by root)
    #[command(hide = true)]
    Follow(FollowKeysArgs),
    /// Watch three temporary nodes share a package and collect it
    ///
    /// Starts a cluster on loopback, pushes two versions of a package to one node, kills that node,
    /// fetches the package through another, and removes it. Nix fetches if it is there and works. Needs
    /// no root and no network, and ignores the configuration and the global options.
    ///
    /// On a terminal the cluster then stays until Ctrl-C. Its files are in one folder in TMPDIR,
    /// which is removed at the end. Exits with 0 only if the checked bytes arrived.
    Demo(DemoArgs),
    /// Run a node in the foreground
    ///
    /// The first start creates the data directory, the node's keys and a public cache `main`, and
    /// prints the two lines a nix.conf needs. On SIGINT or SIGTERM the node finishes requests in
    /// flight and stops.
    Up(UpArgs),
    /// Push store paths and their closures to a cache
    Push(PushArgs),
    /// Run a command, and push each path that it builds
    ///
    /// Pushes also if the command fails, waits for the last push, and exits with the command's
    /// code; with 1 if only a push has failed. Builds of other commands and users are left out.
    Exec(ExecArgs),
    /// Have one CI job push all that it builds (run with sudo)
    #[command(subcommand)]
    Ci(CiCommand),
    /// Push new packages of the local Nix store as they become valid
    ///
    /// Runs until a signal stops it. Derivations and sources are skipped. Failed pushes are retried
    /// with backoff for a week. Paths added while this command is not running are not pushed. To
    /// push the packages that a machine builds, use `install --push`.
    WatchStore(WatchStoreArgs),
    /// Queue newly built paths (Nix's post-build-hook)
    ///
    /// `queue hook` writes the script that calls this command. Reads the paths from OUT_PATHS,
    /// which Nix sets. When run by root, acts as the owner of the queue. Always exits with 0,
    /// because Nix would otherwise stop building; errors go to stderr.
    #[command(hide = true)]
    Hook(PostBuildHookArgs),
    /// Push built packages from a post-build-hook, like `install --push`
    #[command(subcommand)]
    Queue(QueueCommand),
    /// Import caches and paths from attic or a file-based binary cache
    #[command(subcommand)]
    Import(ImportCommand),
    /// Remember the address and token of somebody else's node
    ///
    /// Commands then take NAME:CACHE for its caches. The token is checked, and stored in
    /// $XDG_CONFIG_HOME/attic-node/logins.toml, which only you can read.
    Login(LoginArgs),
    /// Make the local Nix substitute from a cache
    Use(UseArgs),
    /// Undo `use`
    ///
    /// Needs no running node. If several nodes have a cache of this name, select the node with
    /// --endpoint or --data-dir.
    Unuse(UnuseArgs),
    /// Create, list, show, change and destroy caches
    #[command(subcommand)]
    Cache(CacheCommand),
    /// List the paths in a cache
    ///
    /// Without --cluster, lists only the paths stored on this node. `doctor PATH` says why a path is
    /// kept, and when it expires.
    Ls(LsArgs),
    /// Show cache sizes and disk usage
    ///
    /// Covers this node only, not the whole cluster.
    Du(DuArgs),
    /// Remove paths from a cache
    ///
    /// In a cluster, this removes the paths for all members. To free only this machine's disk, give it
    /// a size cap with `install --size-cap` or `store.size-cap`.
    ///
    /// The next garbage collection frees the disk space. Pinned paths are kept. A path comes back if another
    /// turns out to need it, unless you have named it with --force.
    Rm(RmArgs),
    /// Remove bad or suspect paths from a cache
    ///
    /// In a cluster cache the paths are removed from all nodes. Automatic pushes hold the same contents
    /// back, even if they are built again. Only naming a path to `push` restores it.
    Quarantine(QuarantineArgs),
    /// Protect paths and their closures from eviction and removal
    #[command(subcommand)]
    Pin(PinCommand),
    /// Collect garbage now (also runs automatically every `gc.interval`)
    ///
    /// Expires paths that were neither pushed nor read within their cache's retention period, on
    /// all nodes for a cluster cache. Then deletes unreferenced data from this node's disk and, on
    /// a keeper, from the shared bucket. Says what goes later, and when. Exits with 1 if
    /// collection of the bucket is blocked.
    Gc(GcArgs),
    /// Read all stored data and check its hashes
    ///
    /// Exits with 1 if anything is damaged. Damaged paths are not served; push them again to repair
    /// them. Also works without a running node.
    Verify(VerifyArgs),
    /// Show the node's health and activity
    Status(StatusArgs),
    /// Create, show, back up and restore this node's cluster
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Check and garbage-collect the shared bucket
    #[command(subcommand)]
    S3(S3Command),
    /// Print a ticket that lets another node join the cluster
    ///
    /// Creates a cluster first if the node is not in one. Anyone with the ticket can use it, so
    /// treat it like a password.
    Invite(InviteArgs),
    /// Join a cluster with a ticket
    ///
    /// When no node is running here, one is started and stays in the foreground, as with `up`.
    Join(JoinArgs),
    /// Leave the cluster
    ///
    /// Other members first take over the paths that only this node keeps; if they do not, nothing is
    /// changed. Stored paths are kept, and cluster caches become local caches. Caches created by
    /// another node lose their signing key; use `key rotate` to generate a new one.
    Leave(LeaveArgs),
    /// Let members fetch from this machine's Nix store, without a push
    #[command(subcommand)]
    Share(ShareCommand),
    /// Let one machine build a derivation that several need at once
    #[command(subcommand)]
    BuildOnce(setup::BuildOnceCommand),
    /// List the other nodes of the cluster and their state
    ///
    /// A terminal gets the columns that fit it, and a pipe gets all.
    ///
    /// BEHIND: batches of changes that this node has yet to get from the member. LACKS: those that the
    /// member has yet to get. Both are 0 when the two agree. STRIKES: how often the member was banned for
    /// misbehaviour; one expires every hour. ROUTE: direct, or through a member that relays; in a
    /// pipe, NOTE names that member. Nodes choose their own names.
    Peers(JsonArgs),
    /// Permanently remove a node from the cluster
    ///
    /// Works on an administrator.
    Revoke(RevokeArgs),
    /// List and withdraw the tickets that `invite` has printed
    #[command(subcommand)]
    Ticket(TicketCommand),
    /// Change what a member may read and write
    #[command(subcommand)]
    Member(MemberCommand),
    /// Make and remove administrators, which control the cluster
    #[command(subcommand)]
    Admin(AdminCommand),
    /// Show, import, rotate and retire the signing keys of caches
    #[command(subcommand)]
    Key(KeyCommand),
    /// Issue, inspect and revoke client access tokens
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show and check the configuration
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Print a completion script for a shell
    Completions {
        /// Target shell
        shell: Shell,
    },
    /// Write the man pages into a directory
    #[command(hide = true)]
    Man {
        /// The directory
        #[arg(value_parser = file_parser())]
        dir: PathBuf,
    },
}

#[derive(Args, Debug)]
pub(crate) struct DemoArgs {
    /// Be the node of this name (run by the demo)
    #[arg(long, hide = true, value_name = "NAME")]
    pub(crate) node: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct UpArgs {
    /// Address and port to serve on; port 0 takes a free one
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) listen: Option<String>,
    #[command(flatten)]
    pub(crate) share: ShareConsentArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum PushWaitCondition {
    /// The paths are safely copied, or on another member while the server is off or full
    Copied,
    /// The paths are in the cluster's bucket and survive the loss of every node
    Durable,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "attic-node push [OPTIONS] <CACHE> <PATHS>...")]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["paths", "stdin"]))]
pub(crate) struct PushArgs {
    /// Cache to push to, or NAME:CACHE for that of a login
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: CacheName,
    /// Store paths, files in them, links to them, or flake outputs and development shells as `nix
    /// build` takes them, which are built first
    pub(crate) paths: Vec<PathBuf>,
    /// Also push all that is needed to build them: derivations, sources and tools
    #[arg(long, conflicts_with = "no_closure")]
    pub(crate) build_closure: bool,
    /// Also push the locked inputs of the flakes
    #[arg(long)]
    pub(crate) flake_inputs: bool,
    /// Read more paths from standard input, one per line
    #[arg(long)]
    pub(crate) stdin: bool,
    #[command(flatten)]
    pub(crate) send: CommonPushArgs,
    /// Make the node verify its copies of these paths, and push any that are damaged
    #[arg(long)]
    pub(crate) recheck: bool,
    /// Condition to wait for before the push counts as done
    #[arg(long, value_enum, value_name = "WHAT", conflicts_with = "dry_run")]
    pub(crate) wait: Option<PushWaitCondition>,
    /// Time limit for --wait
    #[arg(long, value_name = "TIME", default_value = "10m", requires = "wait")]
    pub(crate) wait_timeout: DurationArg,
    /// Show whether and why each path would be pushed, without pushing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Print events as JSON, one object per line
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args, Debug)]
pub(crate) struct UseArgs {
    /// Cache to use, or NAME:CACHE for that of a login
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: CacheName,
    /// Print the lines for a nix.conf and change nothing
    #[arg(long, conflicts_with = "nixos")]
    pub(crate) print: bool,
    /// Print a NixOS module and change nothing
    #[arg(long)]
    pub(crate) nixos: bool,
    /// Set it for all users in the system's nix.conf, and restart the Nix daemon (run with sudo)
    #[arg(long, conflicts_with_all = ["print", "nixos"])]
    pub(crate) system: bool,
    /// Print the changes instead of making them
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Args, Debug)]
pub(crate) struct UnuseArgs {
    /// Cache to stop using, or NAME:CACHE for that of a login
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: CacheName,
    /// Undo `use --system` (run with sudo)
    #[arg(long)]
    pub(crate) system: bool,
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct StatusArgs {
    /// Show it again every two seconds, until Ctrl-C
    #[arg(long)]
    pub(crate) watch: bool,
    /// Print JSON; with --watch, one object per line
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CacheCommand {
    /// Create a cache
    ///
    /// It is private unless --public is given.
    ///
    /// In a cluster the cache is shared unless --local is given. A private cache is shared only
    /// with members whose invitation grants read or write access; other members see neither its
    /// name nor its contents.
    Create(CacheCreateArgs),
    /// List the caches; with a token, those on which it has a right
    List {
        /// Ask the node of this login
        #[arg(value_name = "NAME:", value_parser = parse_login_name)]
        login: Option<LoginName>,
        #[command(flatten)]
        json: JsonArgs,
    },
    /// Show the settings of a cache
    Info(CacheInfoArgs),
    /// Change the given settings of a cache
    ///
    /// The visibility of a cluster cache cannot be changed.
    Configure(CacheConfigureArgs),
    /// Destroy a cache
    ///
    /// Its paths and keys are removed immediately; the next garbage collection frees the disk
    /// space. A cluster cache must be destroyed by the node that created it, or by an
    /// administrator. It is then removed from all members.
    Destroy {
        /// Cache name, or NAME:CACHE for that of a login
        #[arg(value_parser = parse_cache_name)]
        cache: CacheName,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        json: JsonArgs,
    },
}

#[derive(Args, Debug)]
pub(crate) struct CacheInfoArgs {
    /// Cache name, or NAME:CACHE for that of a login
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: CacheName,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args, Debug)]
pub(crate) struct CacheCreateArgs {
    /// Name of the new cache: letters, digits, `-`, `_` and `+`
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: CacheName,
    #[command(flatten)]
    pub(crate) settings: CacheSettingsArgs,
    /// Sign with the key in this file instead of a new one
    #[arg(long, value_name = "FILE", value_parser = file_parser())]
    pub(crate) key_file: Option<PathBuf>,
    /// Do not share the cache with the cluster
    #[arg(long)]
    pub(crate) local: bool,
    #[command(flatten)]
    pub(crate) json: JsonArgs,
}

#[derive(Args, Debug)]
pub(crate) struct CacheConfigureArgs {
    /// Cache name, or NAME:CACHE for that of a login
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: CacheName,
    #[command(flatten)]
    pub(crate) settings: CacheSettingsArgs,
    /// Share the cache with the cluster (if private, only with members that may read it); cannot be
    /// undone
    #[arg(long)]
    pub(crate) share: bool,
    #[command(flatten)]
    pub(crate) json: JsonArgs,
}

/// Cache settings. Omitted settings are left unchanged. Each is the cluster's unless it says otherwise.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct CacheSettingsArgs {
    /// Allow anyone who can reach the node to read
    #[arg(long, conflicts_with = "private")]
    pub(crate) public: bool,
    /// Require a token to read; in a cluster, hide the cache from members without read access
    #[arg(long)]
    pub(crate) private: bool,
    /// Order in which Nix asks its caches, lower first
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub(crate) priority: Option<i32>,
    /// In pushes, skip paths that carry a valid signature of this key, `name:base64`
    /// (repeatable)
    ///
    /// The keys replace the list, which at first has that of cache.nixos.org. An empty argument empties it.
    /// On the cache's owner, this holds for all members that have no list of their own.
    #[arg(long, value_name = "KEY", alias = "upstream-cache-key", value_parser = parse_optional_key)]
    pub(crate) skip_signed_by: Vec<PublicKeyOrEmpty>,
    /// In pushes, skip no path for its signatures [possible values: true, false]
    ///
    /// On the cache's owner, this holds for all members that have no setting of their own.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true",
          require_equals = true, hide_possible_values = true)]
    pub(crate) cache_everything: Option<bool>,
    /// On all members, accept only pushes that carry a valid signature of this key (repeatable)
    ///
    /// An empty argument empties the list. It holds for shared builds too, but not for paths that the
    /// cache has already, or that come from an upstream.
    #[arg(long, value_name = "KEY", value_parser = parse_optional_key)]
    pub(crate) require_signed_by: Vec<PublicKeyOrEmpty>,
    /// Store directory of the cache's paths
    #[arg(long, value_name = "DIR")]
    pub(crate) store_dir: Option<StoreDir>,
    /// How long to keep a path after its last push or read, such as 30d; 0s is forever
    #[arg(long, value_name = "DURATION", value_parser = parse_period,
          conflicts_with = "reset_retention_period")]
    pub(crate) retention_period: Option<Duration>,
    /// Use the node's `gc.default-retention-period`
    #[arg(long)]
    pub(crate) reset_retention_period: bool,
    /// Keep a path's references for as long as the path [default: true] [possible values: true,
    /// false]
    ///
    /// If false, each path expires independently, and Nix may find a path whose references are
    /// missing.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true",
          require_equals = true, hide_possible_values = true)]
    pub(crate) keep_references: Option<bool>,
    /// Mark the cache as a tenant's, on all members [possible values: true, false]
    ///
    /// It then has no effect on a machine that does not use it: `install` leaves it out, and its
    /// paths count neither as private nor as published there. A cache gets the mark by itself if a
    /// token creates it that may create only some names.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true",
          require_equals = true, hide_possible_values = true)]
    pub(crate) tenant: Option<bool>,
    /// Make it a team cache, like `main` [possible values: true, false]
    ///
    /// Every installed machine then uses and trusts it, so its writers can run code on all of them. Over
    /// https it needs a token, also after `--team=false`. Only an administrator can set this.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true",
          require_equals = true, hide_possible_values = true)]
    pub(crate) team: Option<bool>,
    /// Size limit on this node, in NAR bytes as shown by `du`, such as 10GiB; or none
    ///
    /// A push that would exceed the quota is refused. Each node of a cluster has its own quota.
    #[arg(long, value_name = "SIZE", value_parser = parse_quota)]
    pub(crate) quota: Option<u64>,
}

fn parse_period(text: &str) -> Result<Duration, String> {
    let period = duration(text).map_err(|expected| format!("wanted {expected}"))?;
    match period.subsec_nanos() {
        0 => Ok(period),
        _ => Err("wanted whole seconds".to_owned()),
    }
}

/// Parses a quota into bytes. `none` becomes 0, which means no quota.
fn parse_quota(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    let quota = size(text).ok().filter(|quota| *quota > 0);
    quota.ok_or_else(|| "wanted a size such as 10GiB, or none".to_owned())
}

#[derive(Args, Debug)]
pub(crate) struct LsArgs {
    /// Cache name, or NAME:CACHE for that of a login
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: CacheName,
    /// Only these paths: full path, base name, hash part, or a link like `./result` [default: all]
    pub(crate) paths: Vec<StorePathArg>,
    /// Include their closures
    #[arg(long, requires = "paths")]
    pub(crate) closure: bool,
    /// List the paths on all members and in the bucket
    #[arg(long)]
    pub(crate) cluster: bool,
    /// Add sizes and the time of the push; on a terminal also reference count, last use and expiry; with --cluster, who stores each path
    #[arg(short, long)]
    pub(crate) long: bool,
    /// Print JSON, one object per line
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args, Debug)]
pub(crate) struct DuArgs {
    /// Only this cache
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: Option<CacheName>,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args, Debug)]
pub(crate) struct RmArgs {
    /// Cache name, or NAME:CACHE for that of a login
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: CacheName,
    /// Paths to remove: full path, base name, hash part, or a link like `./result`
    #[arg(required = true)]
    pub(crate) paths: Vec<StorePathArg>,
    /// Also remove their closures, except paths needed by another path of the cache anywhere in the
    /// cluster
    #[arg(long)]
    pub(crate) closure: bool,
    #[command(flatten)]
    pub(crate) options: RemovalOptions,
}

#[derive(Args, Debug)]
pub(crate) struct QuarantineArgs {
    /// Cache name, or NAME:CACHE for that of a login
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: CacheName,
    /// Paths to remove: full path, base name, hash part, or a link like `./result`
    #[arg(required_unless_present_any = ["by", "by_member"])]
    pub(crate) paths: Vec<StorePathArg>,
    /// Also remove all paths pushed with this subject's tokens
    #[arg(long, value_name = "SUB")]
    pub(crate) by: Option<String>,
    /// Also remove all paths that only this member or CI job has pushed: its name or id
    ///
    /// It may be off or revoked. Paths of doubtful origin are listed, and stay.
    #[arg(long, value_name = "NODE")]
    pub(crate) by_member: Option<String>,
    /// With --by-member, only its pushes since then: a time ago like `3d`, or in UTC like `2026-12-24` or `2026-12-24T18:00`
    #[arg(long, value_name = "WHEN", requires = "by_member")]
    pub(crate) since: Option<names::PastTime>,
    #[command(flatten)]
    pub(crate) options: RemovalOptions,
}

#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct RemovalOptions {
    /// Also remove pinned paths, and do not ask on a terminal about those that other paths need
    #[arg(long)]
    pub(crate) force: bool,
    /// Show what would be removed, without removing it
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PinCommand {
    /// Pin a path; the newest revisions of a pin are kept
    Add {
        /// Cache name, or NAME:CACHE for that of a login
        #[arg(value_parser = parse_cache_name)]
        cache: CacheName,
        /// Name of the pin
        name: PinName,
        /// Path to pin: full path, base name, or a link like `./result`; it must be in the cache
        path: StorePathArg,
        /// How many revisions of this pin to keep [default: as before; 1 for a new pin]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        keep: Option<u32>,
        /// Let the cache's readers get the path from the URL `/CACHE/pins/NAME` of any member
        /// [default: as before; false for a new pin]
        #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
        publish: Option<bool>,
        #[command(flatten)]
        json: JsonArgs,
    },
    /// Move a pin back by one revision, and keep its settings
    ///
    /// The present revision is dropped. Exits with 1 if `pin add --keep` has kept no earlier one.
    Rollback {
        /// Cache name, or NAME:CACHE for that of a login
        #[arg(value_parser = parse_cache_name)]
        cache: CacheName,
        /// Name of the pin
        name: PinName,
        #[command(flatten)]
        json: JsonArgs,
    },
    /// List the pins of a cache; a token sees only the published ones
    List(CacheInfoArgs),
    /// Remove a pin, with all its revisions
    Rm {
        /// Cache name, or NAME:CACHE for that of a login
        #[arg(value_parser = parse_cache_name)]
        cache: CacheName,
        /// Name of the pin
        name: PinName,
        #[command(flatten)]
        json: JsonArgs,
    },
}

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct GcArgs {
    #[command(subcommand)]
    pub(crate) command: Option<GcCommand>,
    /// Show what would be deleted and freed, without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Allow deleting more than a fifth of the bucket's packs at once
    #[arg(long)]
    pub(crate) force: bool,
    /// Rewrite every file that holds garbage, however little
    #[arg(long)]
    pub(crate) full: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum GcCommand {
    /// Show the results of the last collections, any blockers, and the next scheduled runs
    Status(JsonArgs),
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct VerifyArgs {
    /// Remove damaged data and fetch it from the cluster; paths that no member has must be pushed
    /// again
    #[arg(long)]
    pub(crate) repair: bool,
    /// Rebuild the index from the pack files first; the node must be stopped
    #[arg(long)]
    pub(crate) rebuild_index: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Print the public keys of a cache: the current key first, then previous keys
    Show(CacheInfoArgs),
    /// Sign with the secret key in a file
    ///
    /// Existing paths are also signed with the key and keep their signatures. In a cluster, all
    /// nodes with write access receive the key and sign with it. The file holds one line,
    /// `name:base64`, as written by `nix-store --generate-binary-cache-key`.
    Import {
        /// Cache name, or NAME:CACHE for that of a login
        #[arg(value_parser = parse_cache_name)]
        cache: CacheName,
        /// File of the secret key; `-` reads standard input
        #[arg(value_parser = file_parser())]
        file: PathBuf,
        /// How long the old key and its signatures stay valid [default: forever]
        #[arg(long, value_name = "TIME")]
        keep_old: Option<DurationArg>,
        #[command(flatten)]
        json: JsonArgs,
    },
    /// Sign with a new key
    ///
    /// Existing paths are also signed with the key and keep their signatures. In a cluster, all
    /// nodes with write access receive the key and sign with it.
    Rotate {
        /// Cache name, or NAME:CACHE for that of a login
        #[arg(value_parser = parse_cache_name)]
        cache: CacheName,
        /// How long the old key and its signatures stay valid [default: 30d]
        #[arg(long, value_name = "TIME")]
        keep_old: Option<DurationArg>,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        json: JsonArgs,
    },
    /// End an old key now
    ///
    /// Paths that only this key has signed are signed again first.
    Retire {
        /// Cache name, or NAME:CACHE for that of a login
        #[arg(value_parser = parse_cache_name)]
        cache: CacheName,
        /// The key or its name, as `key show` prints it
        key: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        json: JsonArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Print every key with its description, value and source
    Show {
        /// Print the defaults
        #[arg(long)]
        defaults: bool,
    },
    /// Check the configuration; exits with 2 if it is invalid
    Check,
}

/// The value of an option that lists public keys. `None` stands for the empty argument, which empties the list.
pub(crate) type PublicKeyOrEmpty = Option<Box<PublicKey>>;

fn parse_optional_key(text: &str) -> Result<PublicKeyOrEmpty, PastedKeyError> {
    if text.is_empty() {
        return Ok(None);
    }
    let key = public_key(text)?;
    Ok(Some(Box::new(key)))
}

const AFTER_HELP: &str = "\
Exit codes: 0 all done, 1 something was not done, 2 wrong command line or configuration, \
130 interrupted.";
