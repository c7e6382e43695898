//! Describes the node to a caller, as far as the caller's rights go.

use std::sync::Arc;

use url::Url;

use crate::api::failure::Failure;
use crate::api::insight::{About, ReadableCache};
use crate::auth::Caller;
use crate::caches::local::period;
use crate::keeper::witness::ahead_of_members;
use crate::service::{Services, health, overview};
use crate::sys::clock::unix_now;

/// Comparing clocks costs requests to members, so it is done only on demand.
pub(crate) async fn about(
    services: &Arc<Services>,
    caller: &Caller,
    compare_clocks: bool,
) -> Result<About, Failure> {
    match caller {
        Caller::Anonymous => {}
        Caller::Holder(token) if services.why_revoked(token).is_none() => {}
        _ => services.admitted(caller)?,
    }
    let (local, admin) = (&services.local, *caller == Caller::Admin);
    let mut problems = overview::node(services).await.problems;
    if let Some(mesh) = services.mesh.get().filter(|_| compare_clocks) {
        problems.extend(ahead_of_members(&mesh).await.and_then(health::clock));
        problems.sort_by_key(|problem| problem.severity);
    }
    if !admin {
        problems.iter_mut().for_each(|it| it.detail.clear());
    }
    let caches = local.caches.snapshot();
    let caches = caches.values().map(|cache| ReadableCache {
        view: cache.view(),
        retention_seconds: period(local, cache).map(|period| period.as_secs()),
        rights: services.rights(caller, cache.name.as_str()),
    });
    let readable = caches.filter(|cache| cache.view.public || cache.rights.pull);
    Ok(About {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        now: unix_now(),
        public_url: local.config.http.url_for_nix().map(Url::to_string),
        admin,
        caches: readable.collect(),
        problems,
    })
}
