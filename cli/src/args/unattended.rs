//! Options for unattended pushing: `watch-store`, `hook`, `queue`.

use std::path::PathBuf;

use attic_store::cache_name::CacheName;
use clap::{Args, Subcommand};

use super::{Expiry, JsonArgs, SendArgs};

/// Options of `watch-store`.
#[derive(Args, Debug)]
pub struct WatchArgs {
    /// Cache to push to
    pub cache: CacheName,
    /// How to push.
    #[command(flatten)]
    pub send: SendArgs,
    /// Write metrics to this `*.prom` file every 15 seconds, for node_exporter's textfile collector
    #[arg(long, value_name = "FILE")]
    pub metrics_file: Option<PathBuf>,
    /// Print events as JSON, one object per line
    #[arg(long)]
    pub json: bool,
}

/// Options of `hook`.
#[derive(Args, Debug)]
pub struct HookArgs {
    /// Queue location.
    #[command(flatten)]
    pub queue: QueueDirArgs,
}

/// Queue location.
#[derive(Args, Clone, Debug)]
pub struct QueueDirArgs {
    /// Directory of the queue [env: ATTIC_NODE_QUEUE] [default: `queue` in the data directory]
    #[arg(
        long = "queue",
        value_name = "DIR",
        env = "ATTIC_NODE_QUEUE",
        hide_env = true
    )]
    pub dir: Option<PathBuf>,
}

/// Subcommands of `queue`.
#[derive(Debug, Subcommand)]
pub enum QueueVerb {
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
    Hook(QueueHookArgs),
    /// List the queued paths
    List {
        /// Queue location.
        #[command(flatten)]
        queue: QueueDirArgs,
        /// How to print
        #[command(flatten)]
        json: JsonArgs,
    },
}

/// Options of `queue hook`.
#[derive(Args, Debug)]
pub struct QueueHookArgs {
    /// Output file; `-` prints the script
    #[arg(default_value = "/etc/nix/attic-node-hook")]
    pub file: PathBuf,
    /// Queue location.
    #[command(flatten)]
    pub queue: QueueDirArgs,
}

/// Options of `queue run`.
#[derive(Args, Debug)]
pub struct QueueRunArgs {
    /// Cache to push to
    pub cache: CacheName,
    /// Queue location.
    #[command(flatten)]
    pub queue: QueueDirArgs,
    /// How to push.
    #[command(flatten)]
    pub send: SendArgs,
    /// Print events as JSON, one object per line
    #[arg(long)]
    pub json: bool,
}

/// Options of `queue flush`.
#[derive(Args, Debug)]
pub struct QueueFlushArgs {
    /// Cache to push to
    pub cache: CacheName,
    /// Queue location.
    #[command(flatten)]
    pub queue: QueueDirArgs,
    /// How to push.
    #[command(flatten)]
    pub send: SendArgs,
    /// Retry failures a few times, and wait for an unreachable node
    #[arg(long)]
    pub wait: bool,
    /// Overall time limit
    #[arg(long, value_name = "TIME", default_value = "1h", requires = "wait")]
    pub wait_timeout: Expiry,
    /// Print events as JSON, one object per line
    #[arg(long)]
    pub json: bool,
}
