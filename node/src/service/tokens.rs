//! Issues, inspects and revokes tokens. `Services::rights` decides where a revocation applies.

use std::sync::Arc;

use crate::api::ErrorKind;
use crate::api::caveats::{Caveat, WithCaveats, unheard, warning};
use crate::api::failure::Failure;
use crate::api::token::{
    CachePattern, CacheRights, TokenCreateReply, TokenCreateRequest, TokenId, TokenReport,
    TokenRevoke, TokenView,
};
use crate::auth::Caller;
use crate::auth::token::{derive_pull_only, issue};
use crate::cluster::context::ClusterContext;
use crate::service::Services;
use crate::sys::clock::unix_now;
use crate::sys::log::chain;

/// Issues a token, and lists it among this node's. Blocks on the disk.
pub(crate) fn create(
    services: &Services,
    requested: TokenCreateRequest,
) -> Result<WithCaveats<TokenCreateReply>, Failure> {
    let subject = requested.subject.trim().to_owned();
    if !(1..=SUBJECT_LEN_MAX).contains(&subject.len()) || subject.contains(char::is_control) {
        let message =
            format!("a subject has 1 to {SUBJECT_LEN_MAX} bytes, and no control characters");
        return Err(Failure::bad_request(message));
    }
    let now = unix_now();
    let until = now.saturating_add(requested.validity_seconds.min(VALIDITY_MAX));
    // If the subject's tokens were just revoked, the issue time is moved past that, so that the new one is valid.
    let from = services.issue_time(&subject, now);
    let reply = create_token(services, subject, requested.caches, (from, until))?;
    services.tokens.issue(reply.view.clone(), now)?;
    let caveats = issue_caveats(services, &reply.view.caches);
    Ok(WithCaveats { reply, caveats })
}

fn create_token(
    services: &Services,
    subject: String,
    caches: CacheRights,
    (issued_at, expires_at): (u64, u64),
) -> Result<TokenCreateReply, Failure> {
    let identity = services.local.identity();
    let token =
        issue(&identity, &subject, &caches, (issued_at, expires_at)).map_err(Failure::internal)?;
    let view = TokenView {
        id: TokenId::of(&token),
        subject,
        issued_at,
        expires_at,
        caches,
        revoked_at: None,
    };
    Ok(TokenCreateReply { token, view })
}

/// Exchanges an identity provider's token for a short-lived one of this node. A refusal does not disclose its reason.
pub(crate) async fn exchange(
    services: &Services,
    token: &str,
) -> Result<TokenCreateReply, Failure> {
    let refused = |cause: &str| {
        tracing::info!(cause, "a token of an identity provider was refused");
        let message = "the token grants no rights on this node";
        Failure::new(ErrorKind::Unauthorized, message)
    };
    let verified = services.oidc_providers.verify(token.trim()).await;
    let verified = verified.map_err(|error| refused(&chain(&error)))?;
    if verified.subject.len() > SUBJECT_LEN_MAX {
        return Err(refused("its subject is too long"));
    }
    let now = unix_now();
    // Inherit the issue time, so any later revocation of the subject covers this token.
    let times = (verified.issued_at.min(now), now + EXCHANGED_VALIDITY);
    let created = create_token(services, verified.subject, verified.caches, times)?;
    let TokenView { id, subject, .. } = &created.view;
    tracing::info!(%id, subject, "a token of an identity provider was exchanged");
    Ok(created)
}

/// Derives a token that may only pull from the caller's caches. Each `serial` gives a different one, so the loop skips
/// those that were revoked. If the parent is revoked too, trying more cannot help.
pub(crate) fn pull_only(services: &Services, caller: &Caller) -> Result<String, Failure> {
    let Caller::Token(parent) = caller else {
        let message = "no token is derived from the admin token: create one";
        return Err(Failure::bad_request(message));
    };
    let identity = services.local.identity();
    for serial in 0..=u8::MAX {
        let token = derive_pull_only(&identity, parent, serial).map_err(Failure::internal)?;
        if let Caller::Token(derived) = services.authenticator.identify(token.as_bytes())
            && (!services.may_be_revoked(&derived) || services.may_be_revoked(parent))
        {
            return Ok(token);
        }
    }
    let message = "all tokens that can be derived from this one were revoked";
    Err(Failure::new(ErrorKind::WrongToken, message))
}

pub(crate) fn inspect(services: &Services, text: &str) -> TokenReport {
    let mut report = TokenReport {
        id: TokenId::of(text),
        refused_because: None,
        subject: None,
        expires_at: None,
        caches: Default::default(),
    };
    let caller = services.authenticator.identify(text.as_bytes());
    match services.reject_foreign_issuer(caller) {
        Caller::Admin => report.subject = Some("admin of this node".to_owned()),
        Caller::Token(token) => {
            report.refused_because = services.revocation_reason(&token).map(str::to_owned);
            report.subject = token.subject;
            report.expires_at = token.expires_at;
            report.caches = token.caches;
        }
        Caller::Invalid(error) => report.refused_because = Some(error.to_string()),
        Caller::Anonymous => {}
    }
    report
}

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
fn issue_caveats(services: &Services, granted: &CacheRights) -> Vec<Caveat> {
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

/// Providers put organisation, repository and branch names in subjects.
const SUBJECT_LEN_MAX: usize = 512;
/// An exchanged token is valid for an hour, in seconds.
const EXCHANGED_VALIDITY: u64 = 60 * 60;
/// A longer requested validity is cut to a hundred years, in seconds.
const VALIDITY_MAX: u64 = 100 * 365 * 24 * 60 * 60;
const FOREIGN_TOKENS: &str = "a token that another node has issued still works on the other members, for the caches \
    that this node may not write: revoke it on that node, or on an administrator";
