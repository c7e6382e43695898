//! Downloads a NAR from the upstreams or a public cache, or through a delegate.
//!
//! Clients get bytes before the NAR's hash is verified, except for the withheld ones: all of a small NAR, and the end
//! of a large one or of the requested range.

use std::collections::VecDeque;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use attic_p2p::link::Reachability;
use attic_store::StoreError;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::caches::Cache;
use crate::caches::publish::{PathArrival, Publisher};
use crate::cluster::slot::ClusterSlot;
use crate::fetch::download::active::Download;
use crate::fetch::download::block::{Block, ReceivedBlock};
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::publish::{PathToPublish, PublicationKind};
use crate::fetch::download::remote::{NarTransfer, RemoteNar};
use crate::fetch::download::spec::{DownloadKey, DownloadSpec, WithheldBytes};
use crate::fetch::source::upstream::delegate::{DelegateFinder, DownloadDelegate};
use crate::fetch::source::upstream::failover::{FailoverReader, TransferControl};
use crate::fetch::source::upstream::lookup::NarinfoLookups;
use crate::fetch::source::upstream::narinfo::FoundNarinfo;
use crate::fetch::source::upstream::permits::{DownloadPermit, DownloadPermits};
use crate::metrics::Origin;
use crate::sys::http_client::FetchFailureKind;
use crate::sys::task::blocking;

pub(super) struct UpstreamContext {
    pub(super) lookups: Arc<NarinfoLookups>,
    pub(super) publisher: Publisher,
    pub(super) delegates: ClusterSlot<Arc<DelegateFinder>>,
    /// Limits the NARs that are read from an upstream.
    pub(super) direct_permits: DownloadPermits,
    /// Limits the NARs that are requested from delegates first. Such a transfer may wait for a direct permit, here or
    /// on its delegate. A transfer with a direct permit never waits for one of these, so there is no deadlock.
    pub(super) delegated_permits: DownloadPermits,
    /// Whether the NARs are stored. This is false for a public cache.
    pub(super) keeps_nars: bool,
}

/// Whether a NAR may come through a delegate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DelegationPolicy {
    Allowed,
    Forbidden,
}

pub(super) struct UpstreamNar {
    context: Arc<UpstreamContext>,
    cache: Arc<Cache>,
    narinfo: Arc<FoundNarinfo>,
    delegation: DelegationPolicy,
    came_from_peer: AtomicBool,
}

impl UpstreamNar {
    pub(super) fn new(
        context: &Arc<UpstreamContext>,
        cache: &Arc<Cache>,
        narinfo: Arc<FoundNarinfo>,
        delegation: DelegationPolicy,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            cache: Arc::clone(cache),
            narinfo,
            delegation,
            came_from_peer: AtomicBool::new(false),
        }
    }

    /// Returns the NAR's chunks, safe from eviction, if it is stored for this cache or a public one. Another private
    /// cache's NAR is not reused, or an upstream could obtain it for this cache by naming its hash. This blocks.
    fn stored_chunks(&self, download: &Download) -> Result<Option<Vec<Block>>, StoreError> {
        let store = download.store();
        let info = &self.narinfo.info;
        if !store.try_retain_nar(&download.lease, info.nar_hash) {
            return Ok(None);
        }
        let publisher = &self.context.publisher;
        if !publisher.is_readable(&self.cache, &info.nar_hash)? {
            return Ok(None);
        }
        let nar = store
            .open_nar(&info.nar_hash)?
            .filter(|nar| nar.row().nar_size == info.nar_size);
        Ok(nar.map(|nar| nar.manifest().chunks().iter().map(Block::stored).collect()))
    }

    /// Returns the delegates to try before the upstream, if the cache is shared with a cluster. This blocks. All of a
    /// delegate's bytes are withheld, which a pass-through cannot do in its small buffer.
    fn delegates(&self, download: &Download) -> VecDeque<DownloadDelegate> {
        let Some(id) = self.cache.settings.shared_as else {
            return VecDeque::new();
        };
        if download.is_pass_through() || self.delegation == DelegationPolicy::Forbidden {
            return VecDeque::new();
        }
        let Some(delegates) = self.context.delegates.get() else {
            return VecDeque::new();
        };
        let context = &self.context;
        let info = &self.narinfo.info;
        let running = context.direct_permits.taken() + context.delegated_permits.taken() + 1;
        let upstream = &context.lookups.upstreams[self.narinfo.upstream];
        let direct_time = upstream.health().download_time(info.nar_size, running);
        delegates.delegates_for(id, info, direct_time, running)
    }
}

impl RemoteNar for UpstreamNar {
    /// Requests with equal keys share a download. A private cache must share none, so its local id (`serial`) is in the
    /// key. A substituter's NAR is served but not stored, and is keyed by the cache's cluster-wide id (`shared_as`).
    fn spec(&self) -> DownloadSpec {
        let info = &self.narinfo.info;
        let mut spec = DownloadSpec {
            key: DownloadKey {
                private_cache: (!self.cache.settings.public).then_some(self.cache.serial),
                ..DownloadKey::new(Origin::Upstream, info.nar_hash)
            },
            nar_size: info.nar_size,
            file: None,
            keep_as: Some((self.cache.serial, *info.path.hash())),
            withheld: match info.nar_size {
                ..=VERIFIED_FIRST_MAX => WithheldBytes::Everything,
                _ => WithheldBytes::NarEnd,
            },
            linger: LINGER,
        };
        if !self.context.keeps_nars {
            spec.key.cache = self.cache.settings.shared_as;
            spec.keep_as = None;
            spec.withheld = match info.nar_size {
                ..=PUBLIC_VERIFIED_FIRST_MAX => WithheldBytes::Everything,
                _ => WithheldBytes::RangeEnd,
            };
        }
        spec
    }

    fn new_transfer(self: Arc<Self>) -> Box<dyn NarTransfer> {
        let stop = CancellationToken::new();
        Box::new(UpstreamTransfer {
            nar: self,
            reader: None,
            wrong_nars: 0,
            _delegated_permit: None,
            _cancel: stop.clone().drop_guard(),
            stop,
        })
    }

    /// After an error status, Nix is better off with its next substituter, unless that is this same public cache.
    fn reachability(&self) -> Reachability {
        let health = self.context.lookups.upstreams[self.narinfo.upstream].health();
        match health.outage() {
            Some(FetchFailureKind::Overloaded { .. }) if self.context.keeps_nars => {
                Reachability::Reachable
            }
            Some(_) | None => health.reachability(Instant::now()),
        }
    }

    /// Adds the path to the cache as a new one, or as a further copy if the delegate has published it.
    fn publication(&self) -> BoxFuture<'_, Option<PathToPublish>> {
        Box::pin(async {
            if self.came_from_peer.load(Ordering::Relaxed)
                && let Some(delegates) = self.context.delegates.get()
                && let Some(replica) = delegates.as_replica(&self.cache, &self.narinfo.info).await
            {
                return Some(replica);
            }
            Some(PathToPublish {
                cache: Arc::clone(&self.cache),
                info: self.narinfo.info.clone(),
                kind: PublicationKind::New(self.context.publisher.clone(), PathArrival::Pulled),
            })
        })
    }
}

/// Reads the NAR on a blocking thread and appends it to the download. Another run can replace a wrong NAR.
struct UpstreamTransfer {
    nar: Arc<UpstreamNar>,
    /// The reader is kept between runs, because it knows which sources to blame.
    reader: Option<FailoverReader>,
    wrong_nars: u32,
    _delegated_permit: Option<DownloadPermit>,
    /// Ends the reader's thread and requests.
    stop: CancellationToken,
    _cancel: DropGuard,
}

impl NarTransfer for UpstreamTransfer {
    fn run<'a>(
        &'a mut self,
        download: &'a Arc<Download>,
    ) -> BoxFuture<'a, Result<(), DownloadError>> {
        Box::pin(self.fetch(download))
    }

    fn on_verified(&mut self) {
        if let Some(reader) = &self.reader {
            reader.check_file_hash();
        }
    }

    /// Returns whether to run again. A delegate's failure is always retried, which ends because each is tried once. If
    /// upstreams failed, the cached narinfo is dropped, except in an outage. Only a wrong NAR is retried then:
    /// `Unavailable` means that the reader has already tried every upstream.
    fn on_failure(&mut self, error: &DownloadError) -> bool {
        let Some(reader) = &mut self.reader else {
            return false;
        };
        let is_wrong = matches!(error, DownloadError::WrongNar);
        if is_wrong {
            reader.blame_suppliers();
        } else if !matches!(error, DownloadError::Unavailable(_)) {
            return false;
        }
        let used_peer = reader.used_peer;
        if !used_peer && (is_wrong || self.nar.reachability() != Reachability::Awaited) {
            let UpstreamNar { cache, narinfo, .. } = &*self.nar;
            self.nar.context.lookups.forget(cache, &narinfo.info);
            self.wrong_nars += 1;
        }
        reader.restart();
        used_peer || (is_wrong && self.wrong_nars < WRONG_NARS_MAX)
    }
}

impl UpstreamTransfer {
    /// Runs one attempt. The first one downloads nothing if the node stores the same NAR for another path.
    async fn fetch(&mut self, download: &Arc<Download>) -> Result<(), DownloadError> {
        let mut reader = match self.reader.take() {
            Some(reader) => reader,
            None => {
                let nar = Arc::clone(&self.nar);
                let shared = Arc::clone(download);
                let (stored, delegates) =
                    blocking(move || (nar.stored_chunks(&shared), nar.delegates(&shared))).await;
                if let Some(blocks) = stored? {
                    for block in blocks {
                        download.append(block).await;
                    }
                    return Ok(());
                }
                self.open(download, delegates).await
            }
        };
        let download = Arc::clone(download);
        let stop = self.stop.clone();
        let (outcome, reader) =
            blocking(move || (read_all(&mut reader, &download, &stop), reader)).await;
        let came_from_peer = &self.nar.came_from_peer;
        came_from_peer.store(reader.came_from_peer(), Ordering::Relaxed);
        self.reader = Some(reader);
        outcome
    }

    /// Creates the reader, after waiting for a download permit.
    async fn open(
        &mut self,
        download: &Download,
        delegates: VecDeque<DownloadDelegate>,
    ) -> FailoverReader {
        let context = &self.nar.context;
        let narinfo = &self.nar.narinfo;
        let control = Arc::new(TransferControl {
            permits: context.direct_permits.clone(),
            stop: self.stop.clone(),
            wire_bytes: Arc::clone(&download.wire_bytes),
            nar_bytes: Arc::clone(&download.nar_bytes),
        });
        let mut permit = None;
        if delegates.is_empty() {
            permit = control.permit(&context.direct_permits, narinfo).await;
        } else {
            self._delegated_permit = control.permit(&context.delegated_permits, narinfo).await;
        }
        let lookups = &context.lookups;
        let narinfo = Arc::clone(narinfo);
        FailoverReader::new(lookups, narinfo, &control, delegates, permit)
    }
}

/// Appends the NAR to the download, and blocks until it is complete.
fn read_all(
    reader: &mut FailoverReader,
    download: &Download,
    stop: &CancellationToken,
) -> Result<(), DownloadError> {
    let mut is_first = true;
    loop {
        let mut plain = Vec::with_capacity(download.spec.nar_size.min(BLOCK_LEN) as usize);
        let read = reader.take(BLOCK_LEN).read_to_end(&mut plain);
        let len = read.map_err(DownloadError::unavailable)? as u64;
        // This catches an error page early, so that another upstream can replace it before a client gets it.
        if std::mem::take(&mut is_first) && !plain.starts_with(NAR_MAGIC) {
            return Err(DownloadError::WrongNar);
        }
        // A peer is trusted less than an upstream, so clients get none of its bytes before the NAR is verified.
        if reader.used_peer {
            download.withhold_everything();
        }
        if len > 0 {
            let block = download.make_block(ReceivedBlock {
                origin: Origin::Upstream,
                plain,
                frame: None,
            })?;
            let append = stop.run_until_cancelled(download.append(block));
            let appended = Handle::current().block_on(append);
            appended.ok_or(DownloadError::Cancelled)?;
        }
        if len < BLOCK_LEN {
            return Ok(());
        }
    }
}

const NAR_MAGIC: &[u8] = b"\x0d\0\0\0\0\0\0\0nix-archive-1";
const BLOCK_LEN: u64 = 256 << 10;
/// Up to this size, a wrong NAR is replaced by that of another upstream before a client sees it.
const VERIFIED_FIRST_MAX: u64 = 1 << 20;
/// The members can always replace a public cache's NAR, so more of it is worth withholding.
const PUBLIC_VERIFIED_FIRST_MAX: u64 = 8 << 20;
const WRONG_NARS_MAX: u32 = 3;
/// A download goes on for this long without a client, so that the client can reconnect.
const LINGER: Duration = Duration::from_secs(10);
