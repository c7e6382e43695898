//! Options of the commands that push builds automatically: `exec`, `ci`, `watch-store`, `hook` and `queue`.

use std::ffi::OsString;
use std::path::PathBuf;

use attic_store::cache_name::CacheName;
use clap::{Args, Subcommand, ValueEnum};

use crate::args::DurationArg;
use crate::args::file::file_parser;
use crate::args::flags::{CommonPushArgs, JsonArgs};
use crate::args::login::parse_cache_name;
use crate::path_filter::{FilterArgs, PackagesOnlyArgs};
use crate::shell::file_option;

#[derive(Args, Debug)]
pub(crate) struct ExecArgs {
    /// Cache to push to, or NAME:CACHE for that of a login
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: CacheName,
    #[command(flatten)]
    pub(crate) send: CommonPushArgs,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CiCommand {
    /// Have Nix use the cache, and push each build from now on
    ///
    /// With a ticket in ATTIC_NODE_TICKET, starts a node that joins the cluster. Otherwise uses the
    /// node at --endpoint, with ATTIC_NODE_TOKEN, or else with the job's identity: that of GitHub
    /// Actions, or a token in ATTIC_NODE_ID_TOKEN. A ticket or an identity token of `-` is read from
    /// standard input, which keeps it out of sudo's log.
    ///
    /// The job's builds are those of root and of the user who runs this. Of other users' builds, only
    /// packages are pushed.
    Start(CiStartArgs),
    /// Push the remaining builds, leave the cluster, and undo `ci start`
    ///
    /// Exits with 0 only if all that was built since `ci start` is in the cache or excluded. The rest
    /// stays queued for the next job.
    Finish {
        /// Time limit for the pushes [default: 1h, or until the node has been down for 5m]
        #[arg(long, value_name = "TIME")]
        timeout: Option<DurationArg>,
        /// Results to push although the job has not built them: the Action's input `paths`
        #[arg(long = "path", hide = true)]
        paths: Vec<PathBuf>,
    },
    /// The process that `ci start` leaves running
    #[command(hide = true)]
    Push,
}

#[derive(Args, Debug)]
pub(crate) struct CiStartArgs {
    /// Cache to use and push to, or NAME:CACHE for that of a login
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: CacheName,
    /// Further cache to fetch from, such as `main` for a pull request; may be repeated
    #[arg(long, value_name = "CACHE", value_delimiter = ',')]
    pub(crate) pull: Vec<CacheName>,
    /// Audience of the identity token that GitHub is asked for [default: the endpoint]
    #[arg(long, value_name = "NAME")]
    pub(crate) audience: Option<String>,
    /// Go on if the job may not push, as for a pull request from a fork: use the caches that can be
    /// read, and push nothing
    #[arg(long)]
    pub(crate) allow_read_only: bool,
    #[command(flatten)]
    pub(crate) filter: FilterArgs,
}

#[derive(Args, Debug)]
pub(crate) struct PostBuildHookArgs {
    #[command(flatten)]
    pub(crate) queue: QueueDirArgs,
    /// Nix's directory of roots; the queue is then that of `exec` or of a job
    #[arg(long, hide = true, value_parser = file_parser())]
    pub(crate) gcroots: Option<PathBuf>,
    /// Directories in which to reserve the paths
    #[arg(long = "claims", value_name = "CLAIMS", hide = true, value_parser = file_parser())]
    pub(crate) reservations: Vec<PathBuf>,
}

#[derive(Args, Debug)]
pub(crate) struct WatchStoreArgs {
    /// Cache to push to, or NAME:CACHE for that of a login
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: CacheName,
    #[command(flatten)]
    pub(crate) send: CommonPushArgs,
    #[command(flatten)]
    pub(crate) packages: PackagesOnlyArgs,
    /// Write metrics to this `*.prom` file every 15 seconds, for node_exporter's textfile collector
    #[arg(long, value_name = "FILE", value_parser = file_parser())]
    pub(crate) metrics_file: Option<PathBuf>,
    /// Print events as JSON, one object per line
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct QueueDirArgs {
    /// Directory of the queue [env: ATTIC_NODE_QUEUE] [default: `queue` in the data directory]
    #[arg(
        long = "queue",
        value_name = "DIR",
        env = "ATTIC_NODE_QUEUE",
        hide_env = true,
        value_parser = file_parser()
    )]
    pub(crate) dir: Option<PathBuf>,
}

impl QueueDirArgs {
    /// Formats `--queue DIR`, if it was given, for a command that a hint suggests to the user.
    pub(crate) fn for_shell(&self) -> String {
        file_option("--queue", self.dir.as_deref())
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum QueueCommand {
    /// Push queued paths continuously until stopped by a signal
    ///
    /// Failed pushes are retried with backoff for a week.
    Run(QueueRunArgs),
    /// Push the currently queued paths and exit
    ///
    /// Exits with 1 if any path could not be pushed. Failed paths stay in the queue.
    Flush(QueueFlushArgs),
    /// Write the script that Nix runs after each build to queue its outputs
    ///
    /// The script uses the full paths of this program and the queue. It always exits with 0,
    /// because Nix would otherwise stop building. Run this as the user who runs `queue run`: each
    /// user has a queue.
    Hook(WriteHookScriptArgs),
    /// List the queued paths, and the builds that stayed on this machine
    List {
        #[command(flatten)]
        queue: QueueDirArgs,
        /// List only the builds of the last week that have stayed
        #[arg(long)]
        stayed: bool,
        #[command(flatten)]
        json: JsonArgs,
    },
}

#[derive(Args, Debug)]
pub(crate) struct WriteHookScriptArgs {
    /// Output file; `-` prints the script
    #[arg(default_value = "/etc/nix/attic-node-hook", value_parser = file_parser())]
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) queue: QueueDirArgs,
}

#[derive(Args, Debug)]
pub(crate) struct QueueRunArgs {
    /// Cache to push to, or NAME:CACHE for that of a login
    #[arg(value_parser = parse_cache_name)]
    pub(crate) cache: CacheName,
    #[command(flatten)]
    pub(crate) queue: QueueDirArgs,
    #[command(flatten)]
    pub(crate) send: CommonPushArgs,
    #[command(flatten)]
    pub(crate) packages: PackagesOnlyArgs,
    /// Print events as JSON, one object per line
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args, Debug)]
pub(crate) struct QueueFlushArgs {
    #[command(flatten)]
    pub(crate) run: QueueRunArgs,
    /// Retry failures a few times, and wait for an unreachable node
    #[arg(long, value_enum, value_name = "WHAT", num_args = 0..=1, require_equals = true)]
    pub(crate) wait: Option<Option<FlushWaitCondition>>,
    /// Overall time limit
    #[arg(long, value_name = "TIME", default_value = "1h", requires = "wait")]
    pub(crate) wait_timeout: DurationArg,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum FlushWaitCondition {
    /// Also wait for copies of all that was pushed here to the cache, as `push` does
    Copied,
}
