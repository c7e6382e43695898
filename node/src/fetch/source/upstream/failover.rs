//! Reads a path's uncompressed NAR from its start, and fails over between upstreams.
//!
//! The node tries its delegates before the upstreams. A delegate's bytes are withheld from clients until the entire NAR
//! is verified.
//!
//! An interrupted download is resumed. If that fails or the file is wrong, the rest of the same NAR is read from
//! another upstream. The caller sees one stream, or an error when no source is left, and must verify the NAR's hash.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, BufRead, BufReader, Read};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use attic_p2p::link::{OUTAGE_MAX, PROBE_INTERVAL, Reachability};
use attic_store::narinfo::Compression;
use attic_store::{FileHash, PathInfo, Sha256};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc::Sender;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::fetch::source::upstream::delegate::DownloadDelegate;
use crate::fetch::source::upstream::health::UpstreamHealth;
use crate::fetch::source::upstream::lookup::NarinfoLookups;
use crate::fetch::source::upstream::narinfo::FoundNarinfo;
use crate::fetch::source::upstream::permits::{DownloadPermit, DownloadPermits};
use crate::sys::decode::decompress;
use crate::sys::http_client::{FetchError, ResumeState, RetryState};
use crate::sys::log::chain;
use crate::sys::pipe::{BodyReader, PipeMessage};
use crate::sys::task::spawn;

/// Reads a NAR for an upstream transfer, and returns each byte once. It must be used on a blocking thread.
pub(super) struct FailoverReader {
    lookups: Arc<NarinfoLookups>,
    /// The narinfo from the upstream to try first. Any other source must supply the NAR that it describes.
    first: Arc<FoundNarinfo>,
    control: Arc<TransferControl>,
    delegates: VecDeque<DownloadDelegate>,
    tried: BTreeSet<usize>,
    current: Option<DownloadAttempt>,
    /// The earlier sources that supplied a part of the NAR.
    earlier: Vec<NarSupplier>,
    read_len: u64,
    /// Whether a peer failed midway. The read then fails, and the caller discards the withheld bytes and restarts.
    peer_broke_off: bool,
    pub(super) used_peer: bool,
    /// Why the last download failed.
    fault: Option<String>,
    permit: Option<DownloadPermit>,
}

/// Admits, counts and stops the requests of one transfer.
pub(super) struct TransferControl {
    pub(super) permits: DownloadPermits,
    pub(super) stop: CancellationToken,
    /// Counts the bytes from all sources, as they were transferred.
    pub(super) wire_bytes: Arc<AtomicU64>,
    /// Counts the uncompressed NAR bytes that were decoded from them.
    pub(super) nar_bytes: Arc<AtomicU64>,
}

impl TransferControl {
    /// Waits for a permit to download a NAR. Returns `None` if the transfer is cancelled.
    pub(super) async fn permit(
        &self,
        permits: &DownloadPermits,
        narinfo: &FoundNarinfo,
    ) -> Option<DownloadPermit> {
        let permit = permits.acquire(narinfo.compression, narinfo.info.nar_size);
        self.stop.run_until_cancelled(permit).await?
    }
}

#[derive(Clone)]
enum NarSupplier {
    Upstream(Arc<FoundNarinfo>),
    Peer(DownloadDelegate),
}

struct DownloadAttempt {
    supplier: NarSupplier,
    /// The number of NAR bytes that earlier sources have supplied.
    begun_at: u64,
    decoder: Box<dyn Read + Send>,
    /// The [`BodyForwarder`] sets this before its channel closes, which is when the reader checks it.
    interruption: Arc<OnceLock<InterruptionCause>>,
    hash: Arc<Mutex<Sha256>>,
}

enum InterruptionCause {
    Upstream(FetchError),
    Peer(&'static str),
}

impl FailoverReader {
    /// Creates a reader that tries `delegates` first. Without a `permit`, it acquires one when it needs an upstream.
    pub(super) fn new(
        lookups: &Arc<NarinfoLookups>,
        first: Arc<FoundNarinfo>,
        control: &Arc<TransferControl>,
        delegates: VecDeque<DownloadDelegate>,
        permit: Option<DownloadPermit>,
    ) -> Self {
        Self {
            lookups: Arc::clone(lookups),
            first,
            control: Arc::clone(control),
            delegates,
            tried: BTreeSet::new(),
            current: None,
            earlier: Vec::new(),
            read_len: 0,
            peer_broke_off: false,
            used_peer: false,
            fault: None,
            permit,
        }
    }

    /// Begins again at the first byte. Tried peers are not asked again, and `lookups` remembers the blamed upstreams.
    pub(super) fn restart(&mut self) {
        self.current = None;
        self.read_len = 0;
        self.peer_broke_off = false;
        self.used_peer = false;
        self.tried.clear();
        self.earlier.clear();
    }

    pub(super) fn came_from_peer(&self) -> bool {
        let supplier = self.current.as_ref().map(|attempt| &attempt.supplier);
        self.earlier.is_empty() && matches!(supplier, Some(NarSupplier::Peer(..)))
    }

    /// Records that the data read is not the expected NAR.
    ///
    /// If several sources contributed, all but the last are blamed. The next read, from the last alone, tests that one.
    pub(super) fn blame_suppliers(&mut self) {
        let last = self.current.take().map(|attempt| attempt.supplier);
        let blamed = if self.earlier.is_empty() {
            last.into_iter().collect()
        } else {
            std::mem::take(&mut self.earlier)
        };
        let fault = "the NAR's hash does not match its narinfo";
        for supplier in &blamed {
            self.blame(supplier, fault);
        }
        self.fault = Some(fault.to_owned());
    }

    fn blame(&self, supplier: &NarSupplier, fault: &str) {
        match supplier {
            NarSupplier::Upstream(narinfo) => self.lookups.mark_wrong(narinfo, fault),
            // A peer is only avoided for a while, not banned: it may just have passed on a faulty upstream's bytes.
            NarSupplier::Peer(peer) => peer.skip(),
        }
    }

    /// Checks the compressed file's hash once the NAR is verified. A mismatch is only recorded as the upstream's fault.
    pub(super) fn check_file_hash(&self) {
        if let Some(fault) = &self.fault {
            tracing::info!(nar = %self.first.info.nar_hash, fault, "NAR taken from elsewhere");
        }
        if let Some(attempt) = &self.current
            && let NarSupplier::Upstream(narinfo) = &attempt.supplier
            && let Some(expected) = narinfo.file_hash
            && expected != FileHash::from_bytes(attempt.hash.lock().finish())
        {
            let fault = "a file's hash does not match its narinfo, but its NAR is right";
            self.lookups.upstreams[narinfo.upstream].record_anomaly(fault);
        }
    }

    /// Abandons the current download after a read error. Unless it was interrupted, its source has sent bad data and is
    /// blamed. An upstream that merely lacks the file is only skipped for this NAR.
    fn abandon(&mut self, error: &io::Error) {
        let Some(attempt) = self.current.take() else {
            return;
        };
        if self.read_len > attempt.begun_at {
            self.peer_broke_off |= matches!(attempt.supplier, NarSupplier::Peer(..));
            self.earlier.push(attempt.supplier.clone());
        }
        self.fault = Some(match attempt.interruption.get() {
            Some(InterruptionCause::Peer(why)) => (*why).to_owned(),
            Some(InterruptionCause::Upstream(error)) => {
                if let (NarSupplier::Upstream(narinfo), true) =
                    (&attempt.supplier, error.is_not_found())
                {
                    self.lookups.skip_nar(narinfo);
                }
                chain(error)
            }
            None if self.control.stop.is_cancelled() => "not wanted any more".to_owned(),
            None => {
                let fault = format!("a NAR cannot be decompressed: {error}");
                self.blame(&attempt.supplier, &fault);
                fault
            }
        });
    }

    /// Switches to the next peer or upstream, and skips the bytes that were read already. Fails if no source is left.
    fn switch_supplier(&mut self) -> io::Result<()> {
        while let Some(supplier) = Handle::current().block_on(self.next_supplier()) {
            let mut attempt = self.begin_attempt(supplier)?;
            let mut already_read = attempt.decoder.by_ref().take(self.read_len);
            let skipped = io::copy(&mut already_read, &mut io::sink());
            self.current = Some(attempt);
            match skipped {
                Ok(skipped) if skipped == self.read_len => return Ok(()),
                Ok(_) => self.abandon(&io::ErrorKind::UnexpectedEof.into()),
                Err(error) => self.abandon(&error),
            }
        }
        let fault = self.fault.clone().unwrap_or_default();
        Err(io::Error::new(io::ErrorKind::UnexpectedEof, fault))
    }

    /// Chooses a delegate, else the first upstream, else another with the same NAR. For an upstream, it takes a permit.
    async fn next_supplier(&mut self) -> Option<NarSupplier> {
        let lookups = &self.lookups;
        let first = &self.first;
        let control = &self.control;
        if self.peer_broke_off || control.stop.is_cancelled() {
            return None;
        }
        // Peers send NARs from the start only.
        if self.read_len == 0 && !self.delegates.is_empty() {
            return self.delegates.pop_front().map(NarSupplier::Peer);
        }
        let is_untried = self.tried.insert(first.upstream);
        let upstream = &lookups.upstreams[first.upstream];
        let may_use_first = is_untried
            && lookups.is_usable(first)
            && upstream.health().try_admit_download(Instant::now());
        let narinfo = if may_use_first {
            Arc::clone(first)
        } else {
            let expected = (first.info.nar_hash, first.info.nar_size);
            let another = lookups.find_elsewhere(first, &self.tried, |info: &PathInfo| {
                (info.nar_hash, info.nar_size) == expected
            });
            control.stop.run_until_cancelled(another).await??
        };
        self.tried.insert(narinfo.upstream);
        if self.permit.is_none() {
            self.permit = control.permit(&control.permits, &narinfo).await;
        }
        Some(NarSupplier::Upstream(narinfo))
    }

    /// Starts a task that downloads, and chains the readers of its bytes: content encoding, file hash, decompression.
    fn begin_attempt(&self, supplier: NarSupplier) -> io::Result<DownloadAttempt> {
        let (parts, mut body) = BodyReader::channel();
        let hash = Arc::default();
        let interruption = Arc::default();
        let content_encoding = Arc::new(OnceLock::new());
        let (narinfo, encoding) = match &supplier {
            NarSupplier::Upstream(narinfo) => (narinfo, narinfo.compression),
            NarSupplier::Peer(_) => (&self.first, Compression::Zstd),
        };
        let forwarder = BodyForwarder {
            lookups: Arc::clone(&self.lookups),
            narinfo: Arc::clone(narinfo),
            control: Arc::clone(&self.control),
            parts,
            interruption: Arc::clone(&interruption),
            content_encoding: Arc::clone(&content_encoding),
        };
        match &supplier {
            NarSupplier::Upstream(_) => spawn(forwarder.read_upstream()),
            NarSupplier::Peer(peer) => spawn(forwarder.read_peer(peer.clone())),
        };
        // This waits for the response, which sets `content_encoding`. The first read returns any error again.
        let _ = body.fill_buf();
        let input: Box<dyn BufRead + Send> = match content_encoding.get() {
            None | Some(Compression::None) => Box::new(body),
            Some(outer) => Box::new(BufReader::new(decompress(*outer, body)?)),
        };
        let file = HashingReader {
            input,
            hash: Arc::clone(&hash),
        };
        Ok(DownloadAttempt {
            decoder: decompress(encoding, file)?,
            begun_at: self.read_len,
            supplier,
            interruption,
            hash,
        })
    }
}

impl Read for FailoverReader {
    /// **Errors**: this fails if no upstream is left, or if the NAR is longer than its narinfo states.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let Some(attempt) = &mut self.current else {
                self.switch_supplier()?;
                continue;
            };
            match attempt.decoder.read(buffer) {
                Ok(0) if self.read_len < self.first.info.nar_size => {
                    let short = io::Error::new(io::ErrorKind::UnexpectedEof, "it is too short");
                    self.abandon(&short);
                }
                Ok(len) => {
                    self.used_peer |= matches!(attempt.supplier, NarSupplier::Peer(..));
                    self.read_len += len as u64;
                    let nar_bytes = &self.control.nar_bytes;
                    nar_bytes.fetch_add(len as u64, Ordering::Relaxed);
                    if self.read_len <= self.first.info.nar_size {
                        return Ok(len);
                    }
                    let long = io::Error::new(io::ErrorKind::InvalidData, "it is too long");
                    self.abandon(&long);
                    return Err(long);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => self.abandon(&error),
            }
        }
    }
}

/// A task that streams a file to the reader, until the file is complete, the reader is dropped, or it is cancelled.
struct BodyForwarder {
    lookups: Arc<NarinfoLookups>,
    narinfo: Arc<FoundNarinfo>,
    parts: Sender<PipeMessage>,
    control: Arc<TransferControl>,
    interruption: Arc<OnceLock<InterruptionCause>>,
    /// The HTTP content encoding, which is set before the first part. Nix decodes it before the narinfo's compression.
    content_encoding: Arc<OnceLock<Compression>>,
}

impl BodyForwarder {
    async fn read_peer(self, peer: DownloadDelegate) {
        let info = &self.narinfo.info;
        let wire_bytes = &self.control.wire_bytes;
        let pull = peer.pull(info, &self.parts, wire_bytes);
        let outcome = self.control.stop.run_until_cancelled(pull).await;
        // A cancelled transfer counts against the peer too, because the client may have given up on its stall.
        if let Err(why) = outcome.unwrap_or(Err("it was not quick enough")) {
            peer.skip();
            tracing::debug!(peer = %peer.node, nar = %info.nar_hash, why, "fetch upstream NAR from a peer");
            self.interruption
                .get_or_init(|| InterruptionCause::Peer(why));
        }
    }

    async fn read_upstream(self) {
        let upstream = &self.lookups.upstreams[self.narinfo.upstream];
        let begun = Instant::now();
        let concurrency = self.control.permits.taken();
        match self.control.stop.run_until_cancelled(self.download()).await {
            Some(Ok(())) => {
                let nar_size = self.narinfo.info.nar_size;
                upstream
                    .health()
                    .record_download(nar_size, concurrency, begun.elapsed());
            }
            Some(Err(error)) => {
                upstream.record_fetch_error(&error);
                self.interruption
                    .get_or_init(|| InterruptionCause::Upstream(error));
            }
            None => {}
        }
    }

    /// Downloads the complete file, in as many requests as it takes.
    ///
    /// A cache's only upstream is retried through an outage, until it is given up. Any other is not retried if it seems
    /// dead before its first byte, because a client is waiting and the others may have the file.
    async fn download(&self) -> Result<(), FetchError> {
        let upstream = &self.lookups.upstreams[self.narinfo.upstream];
        let was_failing = upstream.health().is_failing();
        let mut resume = ResumeState::default();
        let mut retries = RetryState::within(OUTAGE_MAX);
        loop {
            let before = resume.offset;
            let Err(error) = self.download_rest(&mut resume).await else {
                return Ok(());
            };
            if resume.offset - before >= PROGRESS_MIN {
                retries = RetryState::within(OUTAGE_MAX);
            }
            let is_out_of_reach = error.is_transient() && !error.is_overload();
            if is_out_of_reach && self.narinfo.query.eligible.len() == 1 {
                upstream.record_fetch_error(&error);
                // The record alone would not end this, if other requests succeed meanwhile.
                let is_given_up =
                    upstream.health().reachability(Instant::now()) == Reachability::GivenUp;
                if is_given_up || !retries.has_time_left() {
                    return Err(error);
                }
                sleep(PROBE_INTERVAL).await;
                continue;
            }
            let seems_dead = resume.offset == 0 && (was_failing || !error.is_overload());
            let pause = match retries.pause_after(&error) {
                Some(pause) if !seems_dead => pause,
                _ => return Err(error),
            };
            upstream.record_anomaly(&format!("a download is tried again: {}", chain(&error)));
            sleep(pause).await;
        }
    }

    /// Downloads from [`ResumeState::offset`] on, skipping any bytes that are sent again. A dropped reader is no error.
    async fn download_rest(&self, resume: &mut ResumeState) -> Result<(), FetchError> {
        let upstream = &self.lookups.upstreams[self.narinfo.upstream];
        let client = &upstream.client;
        let mut opened = client.open(&self.narinfo.url, resume).await?;
        let mut has_delivered = false;
        // This stops an endless response. A compressed NAR is hardly longer than a plain one.
        let len_max = self.narinfo.info.nar_size.saturating_mul(2) + LEN_SLACK;
        while let Some(part) = client.next_part(&mut opened.body).await? {
            let len = part.len() as u64;
            self.control.wire_bytes.fetch_add(len, Ordering::Relaxed);
            let part = opened.new_bytes(part);
            upstream.metrics.bytes.inc_by(part.len() as u64);
            resume.offset += part.len() as u64;
            if resume.offset > len_max {
                return Err(FetchError::TooLong(len_max));
            }
            if !part.is_empty() && !std::mem::replace(&mut has_delivered, true) {
                upstream.record_success(UpstreamHealth::record_recovery);
            }
            self.content_encoding.get_or_init(|| resume.encoding);
            if !part.is_empty() && self.parts.send(PipeMessage::Data(part)).await.is_err() {
                return Ok(());
            }
        }
        let _ = self.parts.send(PipeMessage::End).await;
        Ok(())
    }
}

struct HashingReader {
    input: Box<dyn BufRead + Send>,
    hash: Arc<Mutex<Sha256>>,
}

impl BufRead for HashingReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.input.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        if let Ok(buffer) = self.input.fill_buf() {
            self.hash.lock().update(&buffer[..amount]);
        }
        self.input.consume(amount);
    }
}

impl Read for HashingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.fill_buf()?.read(buffer)?;
        self.consume(len);
        Ok(len)
    }
}

/// The retries of a download begin anew after this many bytes.
const PROGRESS_MIN: u64 = 256 << 10;
const LEN_SLACK: u64 = 1 << 20;
