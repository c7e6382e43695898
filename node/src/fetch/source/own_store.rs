//! This machine's Nix store as a source of paths, for clients that use another store: containers and virtual machines.
//!
//! **Trust**: clients get only the paths that this machine offers to members, and each is checked against its NarHash
//! first. A damaged path is a miss, so the next source supplies it.
//!
//! **Limits**: NARs are only served, and never copied into the node's own store.

use std::sync::Arc;
use std::time::Duration;

use attic_store::{PathInfo, StorePathHash};
use futures::future::BoxFuture;
use tokio::time::sleep;

use crate::caches::Cache;
use crate::fetch::download::active::Download;
use crate::fetch::download::block::{Block, ReceivedBlock};
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::remote::{NarTransfer, RemoteNar};
use crate::fetch::download::spec::{DownloadKey, DownloadSpec, NarEncoding};
use crate::fetch::source::miss::Miss;
use crate::fetch::source::nix_stores::{first_check, withheld_bytes};
use crate::fetch::source::{LookupFuture, NarQuery, PathSource, RemotePath};
use crate::local_node::LocalNode;
use crate::metrics::Origin;
use crate::nix_store::archive::PIECE_LEN;
use crate::nix_store::checks::{CheckLevel, CheckOutcome};
use crate::sys::task::blocking;

/// Finds paths in this machine's Nix store.
#[derive(Clone)]
pub(crate) struct OwnStoreSource {
    pub(crate) local: Arc<LocalNode>,
}

impl PathSource for OwnStoreSource {
    fn may_know(&self, _: &Cache, hash: &StorePathHash) -> bool {
        self.local.nix_store.inventory().may_have(hash)
    }

    fn find_path<'a>(&'a self, cache: &'a Arc<Cache>, hash: StorePathHash) -> LookupFuture<'a> {
        Box::pin(async move {
            if !self.may_know(cache, &hash) {
                return Err(Miss::UNKNOWN);
            }
            let store = self.clone();
            let cache = Arc::clone(cache);
            blocking(move || store.find(&cache, &hash).ok_or(Miss::UNKNOWN)).await
        })
    }

    /// A Nix store has no compressed NARs.
    fn find_nar<'a>(&'a self, query: &'a NarQuery) -> LookupFuture<'a> {
        Box::pin(async move {
            if query.encoding != NarEncoding::Plain {
                return Err(Miss::UNKNOWN);
            }
            query.check_nar(self.find_path(&query.cache, query.named_path()?).await?)
        })
    }
}

impl OwnStoreSource {
    /// Returns the path if it is offered, and was not removed from the shared or local cache. This blocks the thread.
    fn find(&self, cache: &Cache, hash: &StorePathHash) -> Option<RemotePath> {
        let local = &self.local;
        let info = local.nix_store.offered(&local.caches, cache, hash)?;
        if local.contents(cache).is_barred_from_stores(hash) {
            return None;
        }
        let nar = OwnStoreNar {
            local: Arc::clone(local),
            info: info.clone(),
        };
        Some(RemotePath {
            info,
            origin: Origin::Local,
            nar: Arc::new(nar),
        })
    }
}

struct OwnStoreNar {
    local: Arc<LocalNode>,
    info: PathInfo,
}

impl RemoteNar for OwnStoreNar {
    fn spec(&self) -> DownloadSpec {
        DownloadSpec {
            key: DownloadKey::new(Origin::Local, self.info.nar_hash),
            nar_size: self.info.nar_size,
            file: None,
            keep_as: None,
            withheld: withheld_bytes(self.info.nar_size),
            linger: Duration::ZERO,
        }
    }

    fn new_transfer(self: Arc<Self>) -> Box<dyn NarTransfer> {
        Box::new(OwnStoreTransfer {
            check: first_check(self.info.nar_size),
            nar: self,
        })
    }
}

#[derive(Clone)]
struct OwnStoreTransfer {
    nar: Arc<OwnStoreNar>,
    /// How the files are checked first. Their size is enough if clients get no byte until the NAR's hash is verified.
    check: CheckLevel,
}

impl NarTransfer for OwnStoreTransfer {
    fn run<'a>(
        &'a mut self,
        download: &'a Arc<Download>,
    ) -> BoxFuture<'a, Result<(), DownloadError>> {
        Box::pin(async move {
            let mut number = 0;
            while number < self.nar.info.nar_size.div_ceil(PIECE_LEN) {
                let transfer = self.clone();
                let shared_download = Arc::clone(download);
                match blocking(move || transfer.read_piece(number, &shared_download)).await? {
                    Some(block) => {
                        download.append(block).await;
                        number += 1;
                    }
                    None => sleep(CHECK_PAUSE).await,
                }
            }
            Ok(())
        })
    }

    /// Requests a second run after a wrong NAR, so that the Nix store hashes the path and records the damage.
    fn on_failure(&mut self, error: &DownloadError) -> bool {
        let check = std::mem::replace(&mut self.check, CheckLevel::Hash);
        check == CheckLevel::Size && matches!(error, DownloadError::WrongNar)
    }
}

impl OwnStoreTransfer {
    /// Reads one piece of the NAR, which blocks. Returns `None` while other threads are busy checking paths.
    fn read_piece(&self, number: u64, download: &Download) -> Result<Option<Block>, DownloadError> {
        let nix_store = &self.nar.local.nix_store;
        let plain = match nix_store.check(&self.nar.info, self.check) {
            CheckOutcome::Passed(checked) => nix_store.read_piece(&checked, number),
            CheckOutcome::Busy => return Ok(None),
            CheckOutcome::Unusable => None,
        };
        let Some(plain) = plain else {
            return Err(DownloadError::unavailable("the path is damaged or gone"));
        };
        let received = ReceivedBlock {
            origin: Origin::Local,
            plain,
            frame: None,
        };
        download.make_block(received).map(Some)
    }
}

const CHECK_PAUSE: Duration = Duration::from_millis(20);
