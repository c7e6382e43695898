//! Revokes tokens, and reports where they do and do not work. `Services::rights` decides where a revocation applies.

use std::sync::Arc;

use crate::api::ErrorKind;
use crate::api::caveats::{Caveat, unheard, warning};
use crate::api::failure::Failure;
use crate::api::token::{CachePattern, CacheRights, TokenRevoke, TokenView};
use crate::cluster::context::ClusterContext;
use crate::service::Services;
use crate::sys::clock::unix_now;

/// Revokes a token or a subject on this node, and announces that to the cluster.
///
/// **Errors**: `Conflict` if other members may ignore the revocation altogether. It is recorded all the same, since a
/// leaked token should stop working wherever it can.
pub(crate) async fn revoke(
    services: &Arc<Services>,
    target: TokenRevoke,
) -> Result<Vec<Caveat>, Failure> {
    let cluster = services.cluster.get_once_started().await;
    let is_of_subject = matches!(target, TokenRevoke::Subject(_));
    let recorded = services.blocking(move |services| {
        let tokens = &services.tokens;
        tokens.revoke(&target, unix_now())?;
        if let Some(cluster) = services.cluster.get() {
            let records = &cluster.member.records;
            records.announce_revoked_tokens(tokens).wait()?;
        }
        let issued = tokens.list(unix_now());
        Ok::<_, Failure>(issued.iter().any(|token| is_named(token, &target)))
    });
    let is_issuer = recorded.await?;
    let Some(cluster) = cluster else {
        return Ok(Vec::new());
    };
    let mut caveats = Vec::new();
    if !may_write_all(&cluster.context) {
        if !is_issuer {
            let message = format!("the token is revoked only in part: {FOREIGN_TOKENS}");
            return Err(Failure::new(ErrorKind::Conflict, message));
        }
        if is_of_subject {
            caveats.push(warning(FOREIGN_TOKENS));
        }
    }
    if cluster.is_log_undelivered().await {
        caveats.push(unheard("the token still works on them"));
    }
    Ok(caveats)
}

/// The caveats of a token that this node has issued, which grants no more than the node itself may do.
pub(crate) fn issue_caveats(services: &Services, granted: &CacheRights) -> Vec<Caveat> {
    let mut caveats = Vec::new();
    let Some(cluster) = services.cluster.get() else {
        return caveats;
    };
    for cache in services.local.caches.shared() {
        let rights = granted.for_cache(&cache.name);
        if (rights.push || rights.delete || rights.pin) && !cluster.context.log.may_write(cache.id)
        {
            caveats.push(warning(format!(
                "the token cannot change \"{}\", because this node may not write that cache: issue it on a member that may",
                cache.name
            )));
        }
    }
    caveats
}

fn is_named(token: &TokenView, target: &TokenRevoke) -> bool {
    match target {
        TokenRevoke::Id(id) => token.id == *id,
        TokenRevoke::Subject(subject) => token.subject.trim() == subject.trim(),
    }
}

/// The caches that this node knows are no guide, since other members may have local ones.
fn may_write_all(context: &ClusterContext) -> bool {
    let certificate = context.view.member(context.me);
    certificate.is_some_and(|own| own.scopes.write().contains(&CachePattern::any()))
}

const FOREIGN_TOKENS: &str = "a token that another node has issued still works on the other members, for the caches \
    that this node may not write: revoke it on that node, or on an administrator";
