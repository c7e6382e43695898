//! Publishes the path of a NAR that was downloaded and stored.

use std::sync::Arc;

use attic_p2p::record::PathRecord;
use attic_store::PathInfo;

use crate::caches::Cache;
use crate::caches::publish::{Arrival, Publisher};
use crate::caches::publish_error::PublishError;
use crate::cluster::announce::Announcer;
use crate::cluster::finder::Finder;
use crate::sys::log::chain;
use crate::sys::task::blocking;

pub(crate) struct Publication {
    pub(crate) cache: Arc<Cache>,
    pub(crate) info: PathInfo,
    pub(crate) kind: PublicationKind,
}

pub(crate) enum PublicationKind {
    /// The path is new to the cache: it is signed and announced as if it had been pushed.
    New(Publisher),
    /// The cluster has a record of the path, and this node becomes one more holder.
    Replica {
        record: Arc<PathRecord>,
        announcer: Arc<Announcer>,
        finder: Arc<Finder>,
    },
}

impl Publication {
    /// A failure is only logged: the NAR was served, and can be downloaded again.
    pub(super) async fn publish(self) {
        let Publication { cache, info, kind } = self;
        let (path, name) = (info.path.clone(), cache.name.clone());
        let published = match kind {
            PublicationKind::New(publisher) => {
                let publish = move || publisher.publish(&cache, vec![info], Arrival::Pulled);
                blocking(publish).await.into_iter().collect()
            }
            PublicationKind::Replica {
                record,
                announcer,
                finder,
            } => {
                let add = move |it: &Announcer| add_replica(it, &finder, &cache, &record, info);
                announcer.blocking(add).await
            }
        };
        let Err(error) = published else { return };
        let cause = chain(&error);
        if let PublishError::NoKey(_) | PublishError::Excluded(_) | PublishError::Quota(..) = error
        {
            tracing::debug!(%path, cache = %name, cause, "keep downloaded path");
        } else {
            tracing::warn!(%path, cache = %name, cause, "keep downloaded path");
        }
    }
}

/// Does nothing if the path was removed or replaced meanwhile, or the node has left. Blocks on the disk.
fn add_replica(
    announcer: &Announcer,
    finder: &Finder,
    cache: &Cache,
    record: &PathRecord,
    info: PathInfo,
) -> Result<(), PublishError> {
    let (view, publisher) = (&announcer.view, &announcer.local.publisher);
    let (hash, nar) = (record.info.path.hash(), &record.info.nar_hash);
    let current = || {
        view.path(record.cache, hash)
            .filter(|it| it.info.nar_hash == *nar)
    };
    let exists = current().is_some() || finder.was_found_by_query(record);
    if !exists || announcer.has_stopped() {
        return Ok(());
    }
    if publisher.keep(cache, info)? {
        announcer.hold(cache, record.cache, nar);
    }
    // New signatures that arrived during the download found no row to update.
    if let Some(newest) = current()
        && newest.info.signatures != record.info.signatures
    {
        publisher.follow(cache, &newest.info)?;
    }
    Ok(())
}
