//! Options of `import`, which copies paths from attic or from a file-based binary cache.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use attic_node_core::config::pasted_secrets::public_key;
use attic_store::cache_name::CacheName;
use attic_store::signature::PublicKey;
use clap::{Args, Subcommand};

use crate::args::StorePathArg;
use crate::args::file::{expand_home, parse_location};
use crate::args::flags::parse_positive;
use crate::args::login::parse_cache_name;

#[derive(Debug, Subcommand)]
pub(crate) enum ImportCommand {
    /// Import caches of attic, with their keys, settings and paths
    ///
    /// Reads attic's database and storage in place, without modifying them. A missing or still
    /// empty cache is set up with attic's key, so clients see the same signatures. Run again to
    /// import new paths and retry unreadable ones.
    Attic(ImportAtticArgs),
    /// Import paths from a file-based binary cache, as written by `nix copy --to file://`
    NixCache(ImportNixCacheArgs),
}

#[derive(Args, Debug)]
pub(crate) struct ImportAtticArgs {
    /// File of attic's SQLite database, or its `database.url`
    #[arg(long, value_name = "FILE", value_parser = parse_database_file)]
    pub(crate) database: PathBuf,
    /// Directory of attic's storage, or its bucket: `s3://BUCKET?endpoint=URL&region=REGION`
    ///
    /// Bucket credentials come from the standard AWS locations: AWS_ACCESS_KEY_ID and
    /// AWS_SECRET_ACCESS_KEY, or ~/.aws/credentials.
    #[arg(long, value_name = "DIR|URL", value_parser = parse_location)]
    pub(crate) storage: String,
    /// Only these caches [default: all]
    #[arg(long = "cache", value_name = "NAME", num_args = 1..)]
    pub(crate) caches: Vec<CacheName>,
    #[command(flatten)]
    pub(crate) options: ImportOptions,
}

#[derive(Args, Debug)]
pub(crate) struct ImportNixCacheArgs {
    /// Directory of the source cache, or its file://, http:// or https:// URL
    #[arg(value_name = "DIR|URL", value_parser = parse_location)]
    pub(crate) from: String,
    /// Only these paths and their closures: full path, base name or hash part; required with a URL
    pub(crate) paths: Vec<StorePathArg>,
    /// Cache to import to
    #[arg(long, value_name = "CACHE", default_value = "main", value_parser = parse_cache_name)]
    pub(crate) to: CacheName,
    /// Import only paths signed by this key, `name:base64` (repeatable) [default: from a server,
    /// what this machine's Nix trusts; from a directory, all]
    #[arg(long, value_name = "KEY", value_parser = public_key)]
    pub(crate) signed_by: Vec<PublicKey>,
    #[command(flatten)]
    pub(crate) options: ImportOptions,
}

/// Options shared by both import commands.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct ImportOptions {
    /// How many uploads to run at once
    #[arg(short, long, value_name = "N", default_value = "5", value_parser = parse_positive)]
    pub(crate) jobs: NonZeroUsize,
    /// Show what would be imported, without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Print events as JSON, one object per line
    #[arg(long)]
    pub(crate) json: bool,
}

/// Parses a path, or `sqlite://` with a path and an optional query, as in attic's configuration.
fn parse_database_file(text: &str) -> Result<PathBuf, String> {
    match text.split_once(':') {
        Some(("postgres" | "postgresql", _)) => Err(
            "PostgreSQL is not read: copy its tables into an SQLite file (see docs/guides/from-attic.md)"
                .to_owned(),
        ),
        Some(("sqlite", rest)) => {
            let path = rest.trim_prefix("//");
            expand_home(path.split('?').next().unwrap_or(path))
        }
        _ => expand_home(text),
    }
}
