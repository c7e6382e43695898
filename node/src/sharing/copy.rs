//! Stores a NAR from a member's Nix store while it passes, if `nix-store.keep-copies` is set.

use std::error::Error;
use std::sync::Arc;

use attic_store::PathInfo;
use bytes::Bytes;
use tokio::sync::mpsc::Sender;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::caches::Cache;
use crate::caches::publish::Arrival;
use crate::local::Local;
use crate::sys::log::chain;
use crate::sys::pipe::{BodyReader, Piece};

/// Publishes nothing if it is dropped unfinished. A failure does not affect the client.
pub(super) struct KeptCopy {
    pieces: Sender<Piece>,
    stored: JoinHandle<()>,
}

impl KeptCopy {
    pub(super) fn begin(local: &Arc<Local>, cache: &Arc<Cache>, info: &PathInfo) -> KeptCopy {
        let (pieces, nar) = BodyReader::channel();
        let (local, cache, info) = (Arc::clone(local), Arc::clone(cache), info.clone());
        let stored = spawn_blocking(move || {
            if let Err(error) = store(&local, &cache, info, nar) {
                tracing::info!(
                    cause = chain(&*error),
                    "kept no copy of a path from a member's Nix store"
                );
            }
        });
        KeptCopy { pieces, stored }
    }

    pub(super) async fn append(&self, bytes: Bytes) {
        let _ = self.pieces.send(Piece::Data(bytes)).await;
    }

    pub(super) async fn finish(self) {
        let _ = self.pieces.send(Piece::End).await;
        let _ = self.stored.await;
    }
}

fn store(
    local: &Local,
    cache: &Cache,
    info: PathInfo,
    mut nar: BodyReader,
) -> Result<(), Box<dyn Error>> {
    if local.store.admits(info.nar_size)? {
        let lease = local.store.lease();
        local.store.import(&lease, &mut nar)?;
        let mut published = local.publisher.publish(cache, vec![info], Arrival::Pulled);
        published.pop().transpose()?;
    }
    Ok(())
}
