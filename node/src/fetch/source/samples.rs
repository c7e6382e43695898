//! A source for the sample paths with which the `doctor` command proves that Nix uses this node.
//!
//! **Trust**: this node has made the samples. **Limits**: each has a few hundred bytes, and is only in memory. So its
//! download is not kept in the store (`keep_as`), and need not outlast its client (`linger`).

use std::sync::Arc;
use std::time::Duration;

use attic_store::{NarHash, StorePathHash};
use bytes::Bytes;
use futures::future::BoxFuture;

use crate::caches::Cache;
use crate::caches::samples::SamplePaths;
use crate::fetch::download::active::Download;
use crate::fetch::download::block::ReceivedBlock;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::remote::{NarTransfer, RemoteNar};
use crate::fetch::download::spec::{DownloadKey, DownloadSpec, WithheldBytes};
use crate::fetch::source::miss::Miss;
use crate::fetch::source::{LookupFuture, NarQuery, PathSource, RemotePath};
use crate::metrics::Origin;

impl PathSource for SamplePaths {
    fn may_know(&self, cache: &Cache, hash: &StorePathHash) -> bool {
        self.find(cache, hash).is_some()
    }

    fn find_path<'a>(&'a self, cache: &'a Arc<Cache>, hash: StorePathHash) -> LookupFuture<'a> {
        Box::pin(async move {
            let (info, bytes) = self.find(cache, &hash).ok_or(Miss::UNKNOWN)?;
            Ok(RemotePath {
                nar: Arc::new(SubstitutionTestNar(info.nar_hash, bytes)),
                origin: Origin::Local,
                info,
            })
        })
    }

    fn find_nar<'a>(&'a self, query: &'a NarQuery) -> LookupFuture<'a> {
        Box::pin(async move {
            query.check_nar(self.find_path(&query.cache, query.named_path()?).await?)
        })
    }
}

#[derive(Clone)]
struct SubstitutionTestNar(NarHash, Bytes);

impl RemoteNar for SubstitutionTestNar {
    fn spec(&self) -> DownloadSpec {
        DownloadSpec {
            key: DownloadKey::new(Origin::Local, self.0),
            nar_size: self.1.len() as u64,
            file: None,
            keep_as: None,
            withheld: WithheldBytes::Everything,
            linger: Duration::ZERO,
        }
    }

    fn new_transfer(self: Arc<Self>) -> Box<dyn NarTransfer> {
        Box::new(Arc::unwrap_or_clone(self))
    }
}

impl NarTransfer for SubstitutionTestNar {
    fn run<'a>(
        &'a mut self,
        download: &'a Arc<Download>,
    ) -> BoxFuture<'a, Result<(), DownloadError>> {
        Box::pin(async {
            let received = ReceivedBlock {
                origin: Origin::Local,
                plain: self.1.to_vec(),
                frame: None,
            };
            download.append(download.make_block(received)?).await;
            Ok(())
        })
    }
}
