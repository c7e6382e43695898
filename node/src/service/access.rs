//! Resolves a caller's rights on a cache of this node, from its token, the token's issuer and the known revocations.

use std::sync::Arc;

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::CacheName;

use crate::api::failure::Failure;
use crate::api::rights::Rights;
use crate::api::{ErrorKind, is_first_cache};
use crate::auth::Caller;
use crate::auth::token::{AuthToken, TokenError, TokenIssuer};
use crate::auth::token_store::{revocation_covers, revocation_ids, subject_id};
use crate::caches::Cache;
use crate::cluster::context::ClusterContext;
use crate::cluster::membership::members::now;
use crate::service::Services;
use crate::service::cluster::Cluster;

impl Services {
    /// The rights of `caller` on the cache `name`, whether or not it exists. Does not include
    /// anonymous read access to public caches.
    ///
    /// A token from another member is limited to that member's read and write access, and grants no administrative
    /// rights. It applies only to caches that are shared with the cluster and have their original name on this node.
    ///
    /// A token is invalid once revoked by this node, its issuer, or a member that may write this
    /// cache name. Another member's token also becomes invalid when that member leaves.
    pub(crate) fn rights(&self, caller: &Caller, name: &str) -> Rights {
        let token = match caller {
            Caller::Admin => return Rights::ALL,
            Caller::Anonymous | Caller::Invalid(_) => return Rights::default(),
            Caller::Token(token) => token,
        };
        let Ok(name) = name.parse::<CacheName>() else {
            return Rights::default();
        };
        let claimed = token.caches.for_cache(&name);
        if !claimed.has_any() || self.tokens.has_revoked(token) {
            return Rights::default();
        }
        let cache = self.local.caches.find(name.as_str());
        let cluster = self.cluster.get();
        let shared = cache.as_ref().and_then(|cache| cache.settings.shared_as);
        if let Some(cluster) = &cluster
            && is_revoked(token, &cluster.context, shared, &name)
        {
            return Rights::default();
        }
        let is_renamed = cache.is_some_and(|cache| cache.settings.founded_as.is_some());
        self.other_issuers(token)
            .fold(claimed, |rights, issuer| match (shared, &cluster) {
                (Some(id), Some(cluster)) if !is_renamed => {
                    rights.and(member_rights(issuer, &cluster.context, id))
                }
                _ => Rights::NONE,
            })
    }

    /// Whether the caller may learn what a cache contains: it is public, or the caller has the right to pull.
    pub(crate) fn may_read(&self, caller: &Caller, cache: &Cache) -> bool {
        cache.settings.public || self.rights(caller, cache.name.as_str()).pull
    }

    /// Whether a public cache needs a token over https and through proxies. The first cache and team caches are for
    /// members, so they are open there only if the configuration says so.
    pub(crate) fn is_closed_to_outside(&self, cache: &Cache) -> bool {
        let mut tables = self.local.config.caches.iter();
        cache.settings.public
            && (cache.settings.team.is_some() || is_first_cache(cache.original_name()))
            && !tables.any(|table| table.name == cache.name && table.public == Some(true))
    }

    pub(crate) fn count_refused_read(&self, cache: &CacheName) {
        *self
            .status
            .refused_reads
            .lock()
            .entry(cache.clone())
            .or_default() += 1;
    }

    fn other_issuers(&self, token: &AuthToken) -> impl Iterator<Item = NodeId> {
        token.issuers().filter_map(move |issuer| match issuer {
            TokenIssuer::Node(node) if !self.local.is_own_id(node) => Some(node),
            TokenIssuer::Node(_) | TokenIssuer::Configured(_) => None,
        })
    }

    /// Whether any node revoked the token. For error messages only, not for access decisions.
    pub(crate) fn may_be_revoked(&self, token: &AuthToken) -> bool {
        let cluster = self.cluster.get();
        let elsewhere = |cluster: Arc<Cluster>| revokers(token, &cluster.context).next().is_some();
        self.tokens.has_revoked(token) || cluster.is_some_and(elsewhere)
    }

    /// Describes the revocation that voids the token for every cache, if there is one: by this node or by the issuer.
    pub(crate) fn revocation_reason(&self, token: &AuthToken) -> Option<&'static str> {
        if self.tokens.has_revoked(token) {
            return Some("it was revoked here");
        }
        let cluster = self.cluster.get()?;
        let by_issuer = revokers(token, &cluster.context).any(|node| token.is_issued_by(node));
        by_issuer.then_some("it was revoked by the node that issued it")
    }

    /// The issue time in seconds for a new token: `now`, or just after the last known revocation of
    /// `subject`, so that revocation does not cover it.
    pub(crate) fn issue_time(&self, subject: &str, now: u64) -> u64 {
        let here = self.tokens.subject_revoked_at(subject);
        let cluster = self.cluster.get();
        let elsewhere =
            cluster.map(|cluster| cluster.context.view.token_revokers(&subject_id(subject)));
        let elsewhere = elsewhere.into_iter().flatten().map(|(_, at)| at.0);
        let revoked = here.into_iter().chain(elsewhere).max();
        revoked.map_or(now, |at| now.max(at.saturating_add(1)))
    }

    /// Turns the caller into an invalid one if a non-member issued its token, since anyone can generate a node key.
    pub(crate) fn reject_foreign_issuer(&self, caller: Caller) -> Caller {
        if let Caller::Token(token) = &caller
            && !self.other_issuers(token).all(|issuer| {
                self.cluster
                    .get()
                    .is_some_and(|cluster| is_member(issuer, &cluster.context))
            })
        {
            return Caller::Invalid(TokenError::UnknownKey);
        }
        caller
    }

    pub(crate) fn has_valid_token(&self, caller: &Caller) -> bool {
        match caller {
            Caller::Admin => true,
            Caller::Token(token) => self.revocation_reason(token).is_none(),
            Caller::Anonymous | Caller::Invalid(_) => false,
        }
    }

    pub(crate) fn require_admin_token(&self, caller: &Caller) -> Result<(), Failure> {
        let (kind, message) = match caller {
            Caller::Admin => return Ok(()),
            Caller::Anonymous => (ErrorKind::Unauthorized, "this needs a token that allows it"),
            Caller::Token(token) if self.may_be_revoked(token) => {
                (ErrorKind::Forbidden, "the token was revoked")
            }
            Caller::Token(_) => (ErrorKind::Forbidden, "the token does not allow this"),
            Caller::Invalid(error) => {
                let why = format!("this is not the admin token or any other valid token: {error}");
                return Err(Failure::new(ErrorKind::WrongToken, why));
            }
        };
        Err(Failure::new(kind, message))
    }
}

/// Whether a node has a certificate that admits it, and has neither left nor been excluded, as by a revocation.
fn is_member(node: NodeId, context: &ClusterContext) -> bool {
    let certificate = context.view.member(node);
    let has_lapsed = certificate
        .is_none_or(|certificate| context.members.view().has_lapsed(&certificate, now()));
    !has_lapsed && !context.view.is_excluded(node) && context.view.left_at(node).is_none()
}

/// The rights that a member has on a shared cache, and can delegate.
pub(super) fn member_rights(node: NodeId, context: &ClusterContext, cache: CacheId) -> Rights {
    if !is_member(node, context) {
        return Rights::default();
    }
    let writes = context.view.may_write(node, cache);
    Rights {
        pull: context.view.may_read(node, cache),
        push: writes,
        delete: writes,
        pin: writes,
        ..Rights::default()
    }
}

/// Whether an authorized member revoked the token: its issuer, or a member that may write the cache
/// (or its name, if unshared) and so could delete the token's uploads anyway.
fn is_revoked(
    token: &AuthToken,
    context: &ClusterContext,
    shared: Option<CacheId>,
    name: &CacheName,
) -> bool {
    let may_write = |node: NodeId| match shared {
        Some(cache) => context.view.may_write(node, cache),
        None => context.view.may_write_cache_named(node, name),
    };
    revokers(token, context).any(|node| token.is_issued_by(node) || may_write(node))
}

/// Members, authorized or not, that revoked the token, or its subject after it was issued.
fn revokers(token: &AuthToken, context: &ClusterContext) -> impl Iterator<Item = NodeId> {
    revocation_ids(token).flat_map(move |id| {
        let revocations = context.view.token_revokers(&id).into_iter();
        revocations
            .filter(move |(_, at)| revocation_covers(token, id, at.0))
            .map(|(node, _)| node)
    })
}
