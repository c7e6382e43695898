//! Options of `token`, which manages the access tokens of clients. The doc comments are the `--help` text.

use attic_node_core::api::token::{CachePattern, CacheRights, Rights, TokenId};
use clap::{ArgGroup, Args, Subcommand};

use crate::args::DurationArg;
use crate::args::flags::{ConfirmArgs, JsonArgs};

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Issue a token and print it
    ///
    /// Cache names may contain `*`. Permissions from all patterns matching a cache are combined. In
    /// a cluster the token is valid on all nodes, limited to this node's own read and write access;
    /// it can create, configure and destroy caches only on this node.
    Create(TokenCreateArgs),
    /// Exchange an identity provider's token for a token valid for one hour
    ///
    /// For CI services that issue identity tokens. The provider must be listed in an `oidc` table
    /// of the node's configuration.
    Exchange {
        /// The provider's token; `-` reads it from standard input
        token: String,
        #[command(flatten)]
        json: JsonArgs,
    },
    /// Show a token's permissions and whether this node accepts it
    Inspect {
        /// The token; `-` reads it from standard input
        token: String,
        #[command(flatten)]
        json: JsonArgs,
    },
    /// List the tokens that were created on this node and have not expired
    List(JsonArgs),
    /// Revoke a token, or all tokens issued to a subject so far
    ///
    /// In a cluster the revocation is replicated to all nodes, which apply it to the caches this
    /// node may write.
    Revoke(TokenRevokeArgs),
}

#[derive(Args, Debug)]
pub(crate) struct TokenCreateArgs {
    /// Subject of the token
    #[arg(long, value_name = "NAME")]
    pub(crate) sub: String,
    /// How long the token is valid, such as 90d
    #[arg(long, value_name = "TIME")]
    pub(crate) validity: DurationArg,
    /// Caches that may be read
    #[arg(long, value_name = "CACHE")]
    pub(crate) pull: Vec<CachePattern>,
    /// Caches that may be pushed to
    #[arg(long, value_name = "CACHE")]
    pub(crate) push: Vec<CachePattern>,
    /// Caches from which paths may be removed
    #[arg(long, value_name = "CACHE")]
    pub(crate) delete: Vec<CachePattern>,
    /// Caches whose pins may be set and removed; this decides what is deployed from a published pin
    #[arg(long, value_name = "CACHE")]
    pub(crate) pin: Vec<CachePattern>,
    /// Caches that may be created
    #[arg(long, value_name = "CACHE")]
    pub(crate) create_cache: Vec<CachePattern>,
    /// Caches that may be configured
    #[arg(long, value_name = "CACHE")]
    pub(crate) configure_cache: Vec<CachePattern>,
    /// Caches whose retention period may be set
    #[arg(long, value_name = "CACHE")]
    pub(crate) configure_cache_retention: Vec<CachePattern>,
    /// Caches that may be destroyed
    #[arg(long, value_name = "CACHE")]
    pub(crate) destroy_cache: Vec<CachePattern>,
    #[command(flatten)]
    pub(crate) json: JsonArgs,
}

impl TokenCreateArgs {
    /// Merges the options into one set of rights for each cache pattern. Returns `None` if there are too many patterns.
    pub(crate) fn rights(&self) -> Option<CacheRights> {
        let mut granted = Vec::new();
        let mut grant = |patterns: &[CachePattern], right: fn(&mut Rights) -> &mut bool| {
            let mut rights = Rights::default();
            *right(&mut rights) = true;
            granted.extend(patterns.iter().map(|pattern| (pattern.clone(), rights)));
        };
        grant(&self.pull, |may| &mut may.pull);
        grant(&self.push, |may| &mut may.push);
        grant(&self.delete, |may| &mut may.delete);
        grant(&self.pin, |may| &mut may.pin);
        grant(&self.create_cache, |may| &mut may.create);
        grant(&self.configure_cache, |may| &mut may.configure);
        grant(&self.configure_cache_retention, |may| {
            &mut may.configure_retention
        });
        grant(&self.destroy_cache, |may| &mut may.destroy);
        CacheRights::cumulative(granted)
    }
}

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("which").required(true).args(["id", "sub"]))]
pub(crate) struct TokenRevokeArgs {
    /// Id of a token, as `list` and `inspect` show it
    #[arg(value_parser = parse_id)]
    pub(crate) id: Option<TokenId>,
    /// Revoke this subject's tokens, regardless of issuer
    #[arg(long, value_name = "NAME")]
    pub(crate) sub: Option<String>,
    #[command(flatten)]
    pub(crate) confirm: ConfirmArgs,
}

fn parse_id(text: &str) -> Result<TokenId, &'static str> {
    TokenId::try_from(text.to_owned())
}
