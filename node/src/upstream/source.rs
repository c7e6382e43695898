//! Reads a path's plain NAR for import, failing over between upstreams.
//!
//! Peers that have the NAR, or are designated to fetch it for the cluster, are tried first.
//!
//! An interrupted download is resumed. If that fails or the file is wrong, the same NAR is read
//! from another upstream, skipping the bytes already read. The reader sees one stream, or an error
//! when no source is left, and must verify the NAR's hash.

use std::collections::BTreeSet;
use std::io::{self, BufRead, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{FileHash, PathInfo};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tokio::sync::mpsc::Sender;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::sleep;

use crate::sys::decode::{Decoder, Encoding};
use crate::sys::http_client::{FetchError, Resume};
use crate::sys::log::chain;
use crate::sys::pipe::{BodyReader, Piece};
use crate::upstream::peer::{Delegates, PeerPump};
use crate::upstream::{Found, Inner};

/// Reads a NAR, each byte once. Must be used on a blocking thread.
pub(super) struct NarSource {
    parts: SourceParts,
    /// Other nodes to ask.
    delegates: Option<Delegates>,
    /// Upstreams that were tried.
    tried: BTreeSet<usize>,
    current: Option<Download>,
    /// Earlier sources that supplied part of the NAR.
    earlier: Vec<Origin>,
    /// Bytes of the NAR that were read.
    read: u64,
    /// Whether a peer failed midway. The NAR is then read from the start, so it can be streamed to
    /// clients.
    spoilt: bool,
    /// Why the last download failed.
    fault: Option<String>,
    /// Permit to download from upstreams.
    turn: Option<OwnedSemaphorePermit>,
}

/// Shared state for reading a NAR.
pub(super) struct SourceParts {
    pub(super) inner: Arc<Inner>,
    /// The first upstream to try.
    pub(super) first: Arc<Found>,
    /// Turns true on cancellation.
    pub(super) stop: watch::Receiver<bool>,
    /// Bytes received from all sources.
    pub(super) received: Arc<AtomicU64>,
    /// Set before any byte from a peer is returned.
    pub(super) guarded: Arc<AtomicBool>,
}

/// The source of a download.
#[derive(Clone)]
enum Origin {
    Upstream(Arc<Found>),
    Peer(NodeId, CacheId),
}

/// A download in flight and its decoder.
struct Download {
    origin: Origin,
    /// NAR bytes supplied by earlier sources.
    begun_at: u64,
    decoder: Decoder<Hashed<BodyReader>>,
    broken: Broken,
    hash: Arc<Mutex<Sha256>>,
}

/// Why a download broke off, if it did.
#[derive(Clone)]
enum Broken {
    Upstream(Arc<Mutex<Option<FetchError>>>),
    Peer(Arc<Mutex<Option<String>>>),
}

impl NarSource {
    /// A source that tries `delegates` first. Without a `turn`, it acquires a download permit when
    /// needed.
    pub(super) fn new(
        parts: SourceParts,
        delegates: Option<Delegates>,
        turn: Option<OwnedSemaphorePermit>,
    ) -> NarSource {
        NarSource {
            parts,
            delegates,
            tried: BTreeSet::new(),
            current: None,
            earlier: Vec::new(),
            read: 0,
            spoilt: false,
            fault: None,
            turn,
        }
    }

    /// If any data came from a peer, restarts without the peers already tried. Returns whether it
    /// restarted.
    pub(super) fn begin_again(&mut self) -> bool {
        let parts = &self.parts;
        if !parts.guarded.load(Ordering::Relaxed) || *parts.stop.borrow() {
            return false;
        }
        (self.current, self.read, self.spoilt) = (None, 0, false);
        self.tried.clear();
        self.earlier.clear();
        true
    }

    /// Why the last download failed, if one did.
    pub(super) fn fault(&self) -> Option<&str> {
        self.fault.as_deref()
    }

    /// Whether the whole NAR came from a peer.
    pub(super) fn came_from_peer(&self) -> bool {
        let origin = self.current.as_ref().map(|download| &download.origin);
        self.earlier.is_empty() && matches!(origin, Some(Origin::Peer(..)))
    }

    /// Records that the data read is not the expected NAR.
    ///
    /// If several sources contributed, all but the last are distrusted. Reading the NAR from the
    /// last alone will show whether it is at fault.
    pub(super) fn disown(&mut self) {
        let last = self.current.take().map(|download| download.origin);
        let guilty = match self.earlier.is_empty() {
            true => last.into_iter().collect(),
            false => std::mem::take(&mut self.earlier),
        };
        let fault = "the NAR has another hash than its narinfo says";
        for origin in guilty {
            match origin {
                Origin::Upstream(found) => self.parts.inner.spoilt(&found, fault),
                // The peer may have combined two upstreams, one of them faulty.
                Origin::Peer(node, cache) => self.parts.inner.avoid(node, cache),
            }
        }
        self.fault = Some(fault.to_owned());
    }

    /// Checks the file hash after the NAR is verified. A mismatch is harmless, but indicates a
    /// problem at the upstream.
    pub(super) fn check_file(&self) {
        let Some(download) = &self.current else {
            return;
        };
        let Origin::Upstream(found) = &download.origin else {
            return;
        };
        let hash = download.hash.lock();
        let hash = FileHash::from_bytes(hash.clone().finalize().into());
        if found.file_hash.is_some_and(|said| said != hash) {
            let fault = "a file has another hash than its narinfo says, and the right NAR";
            self.parts.inner.upstreams[found.upstream].odd(fault);
        }
    }

    /// Abandons the current download, if any, after a read error.
    fn give_up(&mut self, error: &io::Error) {
        let Some(download) = self.current.take() else {
            return;
        };
        if self.read > download.begun_at {
            self.spoilt |= matches!(download.origin, Origin::Peer(..));
            self.earlier.push(download.origin.clone());
        }
        let why = match &download.broken {
            Broken::Peer(broken) => broken.lock().take(),
            Broken::Upstream(broken) => {
                let broken = broken.lock();
                broken.as_ref().map(|broken| {
                    if let Origin::Upstream(found) = &download.origin
                        && broken.is_absence()
                    {
                        self.parts.inner.disbelieve(found);
                    }
                    chain(broken)
                })
            }
        };
        self.fault = Some(match why {
            Some(why) => why,
            None if *self.parts.stop.borrow() => "not wanted any more".to_owned(),
            None => {
                let fault = format!("a NAR cannot be decompressed: {error}");
                match &download.origin {
                    Origin::Upstream(found) => self.parts.inner.spoilt(found, &fault),
                    Origin::Peer(node, cache) => self.parts.inner.avoid(*node, *cache),
                }
                fault
            }
        });
    }

    /// Switches to the next peer or upstream.
    ///
    /// **Errors**: no source is left.
    fn go_on(&mut self) -> io::Result<()> {
        loop {
            if self.spoilt {
                let fault = self.fault.clone().unwrap_or_default();
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, fault));
            }
            let handle = Handle::current();
            let origin = match self.next_peer() {
                Some(peer) => peer,
                None => {
                    let Some(found) = handle.block_on(self.next_found()) else {
                        let fault = self.fault.clone().unwrap_or_default();
                        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, fault));
                    };
                    self.tried.insert(found.upstream);
                    if self.turn.is_none() {
                        self.turn = handle.block_on(self.take_turn());
                    }
                    Origin::Upstream(found)
                }
            };
            let mut download = self.begin(origin)?;
            let skipped = io::copy(
                &mut (&mut download.decoder).take(self.read),
                &mut io::sink(),
            );
            self.current = Some(download);
            match skipped {
                Ok(skipped) if skipped == self.read => return Ok(()),
                Ok(_) => self.give_up(&io::ErrorKind::UnexpectedEof.into()),
                Err(error) => self.give_up(&error),
            }
        }
    }

    /// Waits for a download permit; `None` if cancelled.
    async fn take_turn(&self) -> Option<OwnedSemaphorePermit> {
        let mut stop = self.parts.stop.clone();
        let downloads = Arc::clone(&self.parts.inner.downloads);
        tokio::select! {
            turn = downloads.acquire_owned() => turn.ok(),
            _ = stop.wait_for(|stop| *stop) => None,
        }
    }

    /// The next peer to try. `None` once any bytes were read, because peers send NARs from the
    /// start.
    fn next_peer(&mut self) -> Option<Origin> {
        if self.read > 0 || *self.parts.stop.borrow() {
            return None;
        }
        let delegates = self.delegates.as_mut()?;
        let node = delegates.next()?;
        Some(Origin::Peer(node, delegates.cache()))
    }

    /// The next upstream to try, if any.
    async fn next_found(&mut self) -> Option<Arc<Found>> {
        if *self.parts.stop.borrow() {
            return None;
        }
        if self.tried.is_empty() {
            let is_sound = self.parts.inner.is_sound(&self.parts.first, Instant::now());
            if is_sound && self.parts.inner.upstreams[self.parts.first.upstream].admits_download() {
                return Some(Arc::clone(&self.parts.first));
            }
            self.tried.insert(self.parts.first.upstream);
        }
        let mut stop = self.parts.stop.clone();
        let wanted = (
            self.parts.first.info.nar_hash,
            self.parts.first.info.nar_size,
        );
        let is_it = |info: &PathInfo| (info.nar_hash, info.nar_size) == wanted;
        tokio::select! {
            found = self.parts.inner.another(&self.parts.first, &self.tried, is_it) => found,
            _ = stop.wait_for(|stop| *stop) => None,
        }
    }

    fn begin(&self, origin: Origin) -> io::Result<Download> {
        let (pieces, body) = BodyReader::channel();
        let hash = Arc::new(Mutex::new(Sha256::new()));
        let inner = Arc::clone(&self.parts.inner);
        let (stop, received) = (self.parts.stop.clone(), Arc::clone(&self.parts.received));
        let (broken, encoding) = match &origin {
            Origin::Upstream(found) => {
                let broken = Arc::default();
                let pump = Pump {
                    inner,
                    found: Arc::clone(found),
                    pieces,
                    stop,
                    received,
                    broken: Arc::clone(&broken),
                };
                tokio::spawn(pump.run());
                (Broken::Upstream(broken), found.compression.into())
            }
            Origin::Peer(node, cache) => {
                let broken = Arc::default();
                let pump = PeerPump {
                    inner,
                    node: *node,
                    cache: *cache,
                    found: Arc::clone(&self.parts.first),
                    pieces,
                    stop,
                    received,
                    broken: Arc::clone(&broken),
                };
                tokio::spawn(pump.run());
                (Broken::Peer(broken), Encoding::Zstd)
            }
        };
        let file = Hashed {
            input: body,
            hash: Arc::clone(&hash),
        };
        Ok(Download {
            decoder: Decoder::new(encoding, file)?,
            begun_at: self.read,
            origin,
            broken,
            hash,
        })
    }
}

impl Read for NarSource {
    /// **Errors**: no upstream is left; the NAR is longer than was announced.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let Some(download) = &mut self.current else {
                self.go_on()?;
                continue;
            };
            match download.decoder.read(buffer) {
                Ok(0) if self.read < self.parts.first.info.nar_size => {
                    let short = io::Error::new(io::ErrorKind::UnexpectedEof, "it is too short");
                    self.give_up(&short);
                }
                Ok(len) => {
                    if matches!(download.origin, Origin::Peer(..)) {
                        self.parts.guarded.store(true, Ordering::Release);
                    }
                    self.read += len as u64;
                    return match self.read <= self.parts.first.info.nar_size {
                        true => Ok(len),
                        false => {
                            let long = io::Error::new(io::ErrorKind::InvalidData, "it is too long");
                            self.give_up(&long);
                            Err(long)
                        }
                    };
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => self.give_up(&error),
            }
        }
    }
}

/// Streams a file from an upstream to the reader.
struct Pump {
    inner: Arc<Inner>,
    found: Arc<Found>,
    pieces: Sender<Piece>,
    stop: watch::Receiver<bool>,
    received: Arc<AtomicU64>,
    broken: Arc<Mutex<Option<FetchError>>>,
}

impl Pump {
    /// Runs until the file is complete, the reader is dropped, or the download is cancelled.
    async fn run(mut self) {
        let mut stop = self.stop.clone();
        let outcome = tokio::select! {
            outcome = self.all() => outcome,
            _ = stop.wait_for(|stop| *stop) => return,
        };
        let upstream = &self.inner.upstreams[self.found.upstream];
        match outcome {
            Ok(()) => upstream.recovered(),
            Err(error) => {
                upstream.failed(&error);
                // Set before the channel closes, which is when the reader checks.
                *self.broken.lock() = Some(error);
            }
        }
    }

    /// The whole file, in as many requests as it takes.
    ///
    /// An upstream that sent no bytes is not retried: a client is waiting, and others may have the
    /// file.
    async fn all(&mut self) -> Result<(), FetchError> {
        let (mut resume, mut failures) = (Resume::default(), 0);
        loop {
            let before = resume.at;
            let error = match self.rest(&mut resume).await {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            if resume.at - before >= PROGRESS_MIN {
                failures = 0;
            }
            if resume.at == 0 || failures == RETRIES_MAX || !error.is_passing() {
                return Err(error);
            }
            let upstream = &self.inner.upstreams[self.found.upstream];
            upstream.odd(&format!("a download is resumed: {}", chain(&error)));
            sleep(RETRY_AFTER * failures).await;
            failures += 1;
        }
    }

    /// Downloads from [`Resume::at`] onward. A dropped reader is not an error.
    async fn rest(&self, resume: &mut Resume) -> Result<(), FetchError> {
        let upstream = &self.inner.upstreams[self.found.upstream];
        let client = &upstream.client;
        let opened = client.open(&self.found.url, resume).await?;
        let mut skip = resume.at - opened.at;
        (resume.etag, resume.len) = (opened.etag, opened.len);
        // A compressed NAR is hardly longer than a plain one.
        let len_max = self.found.info.nar_size.saturating_mul(2) + LEN_SLACK;
        let mut body = opened.body;
        while let Some(mut piece) = client.next_piece(&mut body).await? {
            self.received
                .fetch_add(piece.len() as u64, Ordering::Relaxed);
            let skipped = skip.min(piece.len() as u64);
            skip -= skipped;
            let piece = piece.split_off(skipped as usize);
            upstream.metrics.bytes.inc_by(piece.len() as u64);
            resume.at += piece.len() as u64;
            if resume.at > len_max {
                return Err(FetchError::TooLong(len_max));
            }
            if !piece.is_empty() && self.pieces.send(Piece::Data(piece)).await.is_err() {
                return Ok(());
            }
        }
        let _ = self.pieces.send(Piece::End).await;
        Ok(())
    }
}

/// A reader that hashes what is read through it.
struct Hashed<R> {
    input: R,
    hash: Arc<Mutex<Sha256>>,
}

impl<R: BufRead> BufRead for Hashed<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.input.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        if let Ok(buffer) = self.input.fill_buf() {
            let taken = &buffer[..amount];
            let mut hash = self.hash.lock();
            hash.update(taken);
        }
        self.input.consume(amount);
    }
}

impl<R: BufRead> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut available = self.fill_buf()?;
        let len = available.read(buffer)?;
        self.consume(len);
        Ok(len)
    }
}

/// Most consecutive retries that each gain less than [`PROGRESS_MIN`] bytes.
const RETRIES_MAX: u32 = 3;
const PROGRESS_MIN: u64 = 256 << 10;
/// Delay after the first failed retry; grows linearly.
const RETRY_AFTER: Duration = Duration::from_millis(250);
const LEN_SLACK: u64 = 1 << 20;
