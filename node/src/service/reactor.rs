//! Handles the events of the cluster: applies the records of other members, and passes their
//! queries on.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::directory::Change;
use tokio::sync::mpsc;

use crate::cluster::announce::ShareError;
use crate::cluster::runtime::News;
use crate::cluster::{Mesh, apply, log_failure};
use crate::keeper::write_behind::want_durable;
use crate::service::Services;
use crate::service::answers::answer;
use crate::sys::task::spawn;

/// Handles runtime events until the channel closes.
pub(super) async fn react(
    services: Arc<Services>,
    mesh: Arc<Mesh>,
    mut news: mpsc::Receiver<News>,
) {
    while let Some(next) = news.recv().await {
        match next {
            News::Changed(changes) => {
                note_pushes(&services, &changes);
                changed(&mesh, changes).await;
            }
            News::PeerUp(node) => {
                tracing::debug!(%node, "connected");
                mesh.sources_changed.send_replace(());
                mesh.peer_came.notify_one();
                services.sharing.changed.notify_one();
                mesh.name_due.notify_one();
                mesh.peers_changed.notify_one();
                apply(&mesh, |mesh| mesh.announcer.grant_to_all()).await;
            }
            News::PeerDown(node) => {
                tracing::info!(%node, "a member disconnected");
                mesh.sources_changed.send_replace(());
            }
            News::Reached(node, address) => mesh.remember(node, address),
            News::Asked { from, query, reply } => {
                let (services, mesh) = (Arc::clone(&services), Arc::clone(&mesh));
                // Bounded by the limit on peers' requests in flight.
                spawn(async move {
                    let answer = answer(&services, mesh, from, query).await?;
                    // The requester may be gone.
                    reply.send(answer.encode()).ok()
                });
            }
            News::Writable => {
                let services = Arc::clone(&services);
                apply(&mesh, move |mesh| {
                    mesh.announcer.introduce();
                    mesh.announcer.announce_revoked_tokens(&services.tokens);
                    mesh.announcer.take_reader_keys()?;
                    mesh.announcer.found_again()?;
                    mesh.announcer.adopt_caches()?;
                    // An older version did not issue all grants.
                    log_failure(mesh.announcer.grant_to_all());
                    mesh.announcer.finish_coming_back()?;
                    mesh.announcer.announce_noted()?;
                    mesh.announcer.follow_all_pins()?;
                    services.local.period_changed.notify_one();
                    Ok(mesh.announcer.announce_holdings()?)
                })
                .await;
            }
        }
    }
}

/// Applies directory changes locally. Caches and pins come first because they determine which paths
/// are needed. A failed step is logged and the rest still run.
async fn changed(mesh: &Arc<Mesh>, changes: Vec<Change>) {
    apply(mesh, move |mesh| {
        let announcer = &mesh.announcer;
        announcer.directory_changed();
        let is_any = |wanted: fn(&Change) -> bool| changes.iter().any(wanted);
        let mut everything = is_any(|change| matches!(change, Change::Everything));
        let caches = is_any(|change| matches!(change, Change::Cache(_) | Change::Grant(_)));
        let members = is_any(|change| matches!(change, Change::Member(_)));
        let holders = is_any(|change| matches!(change, Change::Holders(_)));
        if holders || everything {
            mesh.sources_changed.send_replace(());
        }
        if members || everything {
            mesh.members_changed();
            mesh.peers_changed.notify_one();
        }
        // A cache created during a join may appear in the log after the new member.
        if members || everything || is_any(|change| matches!(change, Change::Cache(_))) {
            log_failure(announcer.grant_to_all());
        }
        if caches || members || everything {
            everything |= log_failure(announcer.take_reader_keys()).unwrap_or(false);
            if everything {
                mesh.sources_changed.send_replace(());
            }
            log_failure(announcer.adopt_caches());
            log_failure(announcer.take_keys());
            announcer.forget_unused();
            mesh.local.narinfos.clear();
            mesh.local.period_changed.notify_one();
        }
        let pins = changes.iter().filter_map(|change| match change {
            Change::Pins(cache) => Some(*cache),
            _ => None,
        });
        for cache in pins.collect::<BTreeSet<_>>() {
            log_failure(announcer.follow_pins(cache));
        }
        if everything || caches {
            log_failure(announcer.follow_all_pins());
        }
        for change in changes {
            match change {
                Change::Path { cache, hash } => {
                    mesh.finder.forget(cache, &hash);
                    announcer.path_changed(cache, &hash);
                    if mesh.is_writing_behind() {
                        let dots = mesh.view.dots_not_durable(cache, hash);
                        if !dots.is_empty() {
                            want_durable(mesh, (cache, hash), &dots);
                        }
                    }
                }
                Change::Durable(node) => {
                    mesh.durable_changed.notify_waiters();
                    if let Some(bucket) = mesh.bucket.as_ref().filter(|_| node != mesh.me) {
                        bucket.news.notify_one();
                    }
                }
                Change::Cache(cache) => {
                    log_failure(announcer.prune_deferred(cache));
                }
                Change::Grant(_)
                | Change::Member(_)
                | Change::Holders(_)
                | Change::Pins(_)
                | Change::Everything => {}
            }
        }
        log_failure(announcer.finish_coming_back());
        if everything {
            log_failure(announcer.prune_all());
            mesh.backlog.rescan();
            mesh.durable_changed.notify_waiters();
        }
        mesh.caches_changed.notify_waiters();
        Ok::<_, ShareError>(())
    })
    .await;
}

fn note_pushes(services: &Services, changes: &[Change]) {
    for change in changes {
        if let Change::Path { cache, hash } = change
            && let Some(cache) = services.local.caches.find_shared(cache)
        {
            services.recent_pushes.note(&cache, *hash);
        }
    }
}
