//! Options of the token commands.

use attic_node_core::api::token::{CachePattern, CacheRights, Rights, TokenId};
use clap::{ArgGroup, Args, Subcommand};

use super::{ConfirmArgs, Expiry, JsonArgs};

/// Subcommands of `token`.
#[derive(Debug, Subcommand)]
pub enum TokenVerb {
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
        /// How to print
        #[command(flatten)]
        json: JsonArgs,
    },
    /// Show a token's permissions and whether this node accepts it
    Inspect {
        /// The token; `-` reads it from standard input
        token: String,
        /// How to print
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

/// Options of `token create`.
#[derive(Args, Debug)]
pub struct TokenCreateArgs {
    /// Subject of the token
    #[arg(long, value_name = "NAME")]
    pub sub: String,
    /// How long the token is valid, such as 90d
    #[arg(long, value_name = "TIME")]
    pub validity: Expiry,
    /// Caches that may be read
    #[arg(long, value_name = "CACHE")]
    pub pull: Vec<CachePattern>,
    /// Caches that may be pushed to
    #[arg(long, value_name = "CACHE")]
    pub push: Vec<CachePattern>,
    /// Caches from which paths may be removed
    #[arg(long, value_name = "CACHE")]
    pub delete: Vec<CachePattern>,
    /// Caches that may be created
    #[arg(long, value_name = "CACHE")]
    pub create_cache: Vec<CachePattern>,
    /// Caches that may be configured
    #[arg(long, value_name = "CACHE")]
    pub configure_cache: Vec<CachePattern>,
    /// Caches whose retention period may be set
    #[arg(long, value_name = "CACHE")]
    pub configure_cache_retention: Vec<CachePattern>,
    /// Caches that may be destroyed
    #[arg(long, value_name = "CACHE")]
    pub destroy_cache: Vec<CachePattern>,
    /// How to print
    #[command(flatten)]
    pub json: JsonArgs,
}

impl TokenCreateArgs {
    /// The requested rights; `None` if there are too many cache patterns.
    pub fn rights(&self) -> Option<CacheRights> {
        let right = |patterns: &[CachePattern], grant: fn(&mut Rights)| {
            let mut rights = Rights::default();
            grant(&mut rights);
            let each = patterns.iter().map(|pattern| (pattern.clone(), rights));
            each.collect::<Vec<_>>()
        };
        CacheRights::adding_up(
            [
                right(&self.pull, |rights| rights.pull = true),
                right(&self.push, |rights| rights.push = true),
                right(&self.delete, |rights| rights.delete = true),
                right(&self.create_cache, |rights| rights.create = true),
                right(&self.configure_cache, |rights| rights.configure = true),
                right(&self.configure_cache_retention, |rights| {
                    rights.configure_retention = true;
                }),
                right(&self.destroy_cache, |rights| rights.destroy = true),
            ]
            .concat(),
        )
    }
}

/// Options of `token revoke`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("which").required(true).args(["id", "sub"]))]
pub struct TokenRevokeArgs {
    /// Id of a token, as `list` and `inspect` show it
    #[arg(value_parser = parse_id)]
    pub id: Option<TokenId>,
    /// Revoke this subject's tokens, regardless of issuer
    #[arg(long, value_name = "NAME")]
    pub sub: Option<String>,
    /// Confirmation options
    #[command(flatten)]
    pub confirm: ConfirmArgs,
}

fn parse_id(text: &str) -> Result<TokenId, &'static str> {
    TokenId::try_from(text.to_owned())
}
