//! Options of `login`, and the parsing of `NAME:CACHE` arguments, in which NAME selects a login. A command's own
//! options keep only the CACHE part, and [`LoginChoice`] extracts NAME for all.

use std::env;

use attic_store::CacheName;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args};

use crate::exit::{CliError, Result};
use crate::logins::LoginName;

#[derive(Args, Debug)]
pub(crate) struct LoginArgs {
    /// Your name for the node, as in NAME:CACHE [default: list the logins]
    pub(crate) name: Option<LoginName>,
    /// Address of the node, such as `https://cache.example.org` [default: that of the login]
    #[arg(value_name = "ENDPOINT")]
    pub(crate) address: Option<String>,
    /// The token; `-` reads it from standard input [default: --token-file, piped input, or the
    /// token that the login has for this endpoint]
    pub(crate) token: Option<String>,
    /// Let a cache name without NAME: mean this node, except in services and hooks
    #[arg(long, requires = "name", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) set_default: Option<bool>,
    /// Forget the login and its token
    #[arg(long, requires = "name", conflicts_with_all = ["address", "set_default"])]
    pub(crate) remove: bool,
}

/// The stored login that a command line selects.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LoginChoice {
    None,
    /// The user's default, if there is one.
    Default,
    Named(LoginName),
}

impl LoginChoice {
    /// Uses the NAME in the innermost subcommand's arguments, or else the default login unless a node is named.
    pub(crate) fn of(matches: &ArgMatches) -> Result<Self> {
        let subcommand = matches.subcommand_name().unwrap_or_default();
        let mut options = matches;
        while let Some((_, nested)) = options.subcommand() {
            options = nested;
        }
        if let Some(name) = named_login(options) {
            if matches.value_source("endpoint") == Some(ValueSource::CommandLine) {
                return Err(CliError::Usage(format!(
                    "both `{name}:` and --endpoint name a node: leave one out"
                )));
            }
            return Ok(Self::Named(name));
        }
        let is_set = |name| env::var_os(name).is_some();
        let names_node = ["endpoint", "data_dir", "config"]
            .iter()
            .any(|id| matches.contains_id(id))
            || is_set("ATTIC_NODE_DATA_DIR")
            || is_set("ATTIC_NODE_CONFIG");
        // Nix sets both for a post-build-hook, which may be the user's own script.
        let is_in_hook = is_set("OUT_PATHS") && is_set("DRV_PATH");
        if names_node || is_in_hook || !DEFAULT_LOGIN_SUBCOMMANDS.contains(&subcommand) {
            return Ok(Self::None);
        }
        Ok(Self::Default)
    }
}

/// Finds NAME by clap's argument ids: `login` of `cache list`, `subject` of `doctor`, `to` of `import`, or `cache`.
fn named_login(options: &ArgMatches) -> Option<LoginName> {
    let text = |id: &str| options.try_get_raw(id).ok()??.next()?.to_str();
    if let Some(name) = text("login") {
        return parse_login_name(name).ok();
    }
    if let Some(subject) = text("subject") {
        return split_subject(subject).map(|(name, _)| name);
    }
    let (name, _) = text("cache").or(text("to"))?.split_once(':')?;
    name.parse().ok()
}

/// Splits the argument of `doctor` if it is `NAME:CACHE` or `NAME:`. Returns `None` if it is a path or a flake.
pub(crate) fn split_subject(text: &str) -> Option<(LoginName, Option<CacheName>)> {
    match text.split_once(':')? {
        ("path" | "flake", _) => None,
        (name, "") => Some((name.parse().ok()?, None)),
        (name, cache) => Some((name.parse().ok()?, Some(cache.parse().ok()?))),
    }
}

/// Parses `CACHE` or `NAME:CACHE`, and returns only the cache.
pub(super) fn parse_cache_name(text: &str) -> Result<CacheName, String> {
    if text.starts_with(['/', '.']) {
        return Err("this is a path, but the name of a cache must come first, as in `attic-node push main ./result`".to_owned());
    }
    let cache = match text.split_once(':') {
        Some((name, cache)) => name.parse::<LoginName>().map(|_| cache)?,
        None => text,
    };
    let parsed = cache.parse::<CacheName>();
    parsed.map_err(|error| error.to_string())
}

/// Reads `NAME` or `NAME:`.
pub(super) fn parse_login_name(text: &str) -> Result<LoginName, &'static str> {
    text.trim_suffix(':').parse()
}

/// Subcommands that use the default login. Not `watch-store`, `queue` or `ci`: a login must not redirect a service.
const DEFAULT_LOGIN_SUBCOMMANDS: [&str; 13] = [
    "cache",
    "doctor",
    "du",
    "exec",
    "import",
    "key",
    "ls",
    "pin",
    "push",
    "quarantine",
    "rm",
    "unuse",
    "use",
];
