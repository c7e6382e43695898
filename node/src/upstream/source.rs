//! Reads a path's plain NAR for import, failing over between upstreams.
//!
//! Peers that have the NAR, or are designated to fetch it for the cluster, are tried first.
//!
//! An interrupted download is resumed. If that fails or the file is wrong, the same NAR is read
//! from another upstream, skipping the bytes already read. The reader sees one stream, or an error
//! when no source is left, and must verify the NAR's hash.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, BufRead, BufReader, Read};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use attic_store::{FileHash, PathInfo, Sha256};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc::Sender;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::sys::decode::{Decoder, Encoding};
use crate::sys::http_client::{FetchError, Resume, Retries};
use crate::sys::log::chain;
use crate::sys::pipe::{BodyReader, Piece};
use crate::sys::task::spawn;
use crate::upstream::health::Health;
use crate::upstream::peer::Delegate;
use crate::upstream::{Found, Inner};

/// Reads a NAR, each byte once. Must be used on a blocking thread.
pub(super) struct NarSource {
    inner: Arc<Inner>,
    /// The first upstream to try.
    first: Arc<Found>,
    progress: Arc<Progress>,
    delegates: VecDeque<Delegate>,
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
    pub(super) fault: Option<String>,
    /// Permit to download from upstreams.
    turn: Option<OwnedSemaphorePermit>,
}

/// The state that a source shares with its pumps and its owner.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) stop: CancellationToken,
    /// Bytes received from all sources, as transferred.
    pub(super) received: AtomicU64,
    /// Set before any byte from a peer is returned. Reads then wait until the NAR is verified.
    pub(super) guarded: AtomicBool,
}

impl Progress {
    /// Waits for a permit; `None` if cancelled.
    pub(super) async fn turn(&self, permits: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
        let turn = Arc::clone(permits).acquire_owned();
        self.stop.run_until_cancelled(turn).await?.ok()
    }
}

/// The source of a download.
#[derive(Clone)]
enum Origin {
    Upstream(Arc<Found>),
    Peer(Delegate),
}

/// A download in flight and its decoder.
struct Download {
    origin: Origin,
    /// NAR bytes supplied by earlier sources.
    begun_at: u64,
    decoder: Decoder<Hashed>,
    /// Set before the pump's channel closes, which is when the reader checks.
    broken: Arc<OnceLock<Broken>>,
    hash: Arc<Mutex<Sha256>>,
}

/// Why a download broke off.
enum Broken {
    Upstream(FetchError),
    Peer(&'static str),
}

impl NarSource {
    /// A source that tries `delegates` first. Without a `turn`, it acquires a download permit when
    /// needed.
    pub(super) fn new(
        inner: &Arc<Inner>,
        first: Arc<Found>,
        progress: &Arc<Progress>,
        delegates: VecDeque<Delegate>,
        turn: Option<OwnedSemaphorePermit>,
    ) -> NarSource {
        NarSource {
            inner: Arc::clone(inner),
            first,
            progress: Arc::clone(progress),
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
        if !self.progress.guarded.load(Ordering::Relaxed) || self.progress.stop.is_cancelled() {
            return false;
        }
        (self.current, self.read, self.spoilt) = (None, 0, false);
        self.tried.clear();
        self.earlier.clear();
        true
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
        let fault = "the NAR's hash does not match its narinfo";
        guilty.iter().for_each(|origin| self.blame(origin, fault));
        self.fault = Some(fault.to_owned());
    }

    fn blame(&self, origin: &Origin, fault: &str) {
        match origin {
            Origin::Upstream(found) => self.inner.spoilt(found, fault),
            // The peer may have combined two upstreams, one of them faulty.
            Origin::Peer(peer) => self.inner.avoid(*peer),
        }
    }

    /// Checks the file hash after the NAR is verified. A mismatch is harmless, but indicates a
    /// problem at the upstream.
    pub(super) fn check_file(&self) {
        if let Some(download) = &self.current
            && let Origin::Upstream(found) = &download.origin
            && let Some(expected) = found.file_hash
            && expected != FileHash::from_bytes(download.hash.lock().finish())
        {
            let fault = "a file's hash does not match its narinfo, but its NAR is right";
            self.inner.upstreams[found.upstream].odd(fault);
        }
    }

    /// Abandons the current download, if any, after a read error.
    fn abandon(&mut self, error: &io::Error) {
        let Some(download) = self.current.take() else {
            return;
        };
        if self.read > download.begun_at {
            self.spoilt |= matches!(download.origin, Origin::Peer(..));
            self.earlier.push(download.origin.clone());
        }
        self.fault = Some(match download.broken.get() {
            Some(Broken::Peer(why)) => (*why).to_owned(),
            Some(Broken::Upstream(error)) => {
                if let (Origin::Upstream(found), true) = (&download.origin, error.is_not_found()) {
                    self.inner.skip_nar(found);
                }
                chain(error)
            }
            None if self.progress.stop.is_cancelled() => "not wanted any more".to_owned(),
            None => {
                let fault = format!("a NAR cannot be decompressed: {error}");
                self.blame(&download.origin, &fault);
                fault
            }
        });
    }

    /// Switches to the next peer or upstream. Fails when no source is left.
    fn go_on(&mut self) -> io::Result<()> {
        while let Some(origin) = Handle::current().block_on(self.next_origin()) {
            let mut download = self.begin(origin)?;
            let mut known = download.decoder.by_ref().take(self.read);
            let skipped = io::copy(&mut known, &mut io::sink());
            self.current = Some(download);
            match skipped {
                Ok(skipped) if skipped == self.read => return Ok(()),
                Ok(_) => self.abandon(&io::ErrorKind::UnexpectedEof.into()),
                Err(error) => self.abandon(&error),
            }
        }
        let fault = self.fault.clone().unwrap_or_default();
        Err(io::Error::new(io::ErrorKind::UnexpectedEof, fault))
    }

    async fn next_origin(&mut self) -> Option<Origin> {
        let (inner, first, progress) = (&self.inner, &self.first, &self.progress);
        if self.spoilt || progress.stop.is_cancelled() {
            return None;
        }
        // Peers send NARs from the start only.
        if self.read == 0 && !self.delegates.is_empty() {
            return self.delegates.pop_front().map(Origin::Peer);
        }
        let is_untried = self.tried.insert(first.upstream);
        let upstream = &inner.upstreams[first.upstream];
        let found = if is_untried && inner.is_sound(first) && upstream.admits_download() {
            Arc::clone(first)
        } else {
            let wanted = (first.info.nar_hash, first.info.nar_size);
            let is_it = |info: &PathInfo| (info.nar_hash, info.nar_size) == wanted;
            let another = inner.another(first, &self.tried, is_it);
            progress.stop.run_until_cancelled(another).await??
        };
        self.tried.insert(found.upstream);
        if self.turn.is_none() {
            self.turn = progress.turn(&inner.downloads).await;
        }
        Some(Origin::Upstream(found))
    }

    fn begin(&self, origin: Origin) -> io::Result<Download> {
        let (pieces, mut body) = BodyReader::channel();
        let (hash, broken) = (Arc::default(), Arc::default());
        let content_encoding = Arc::new(OnceLock::new());
        let (found, encoding) = match &origin {
            Origin::Upstream(found) => (found, found.compression.into()),
            Origin::Peer(_) => (&self.first, Encoding::Zstd),
        };
        let pump = Pump {
            inner: Arc::clone(&self.inner),
            found: Arc::clone(found),
            progress: Arc::clone(&self.progress),
            pieces,
            broken: Arc::clone(&broken),
            content_encoding: Arc::clone(&content_encoding),
        };
        match origin {
            Origin::Upstream(_) => spawn(pump.read_upstream()),
            Origin::Peer(peer) => spawn(pump.read_peer(peer)),
        };
        // Waits for the response. An error comes again at the first read.
        let _ = body.fill_buf();
        let input: Box<dyn BufRead + Send> = match content_encoding.get() {
            None | Some(Encoding::Identity) => Box::new(body),
            Some(outer) => Box::new(BufReader::new(Decoder::new(*outer, body)?)),
        };
        let file = Hashed {
            input,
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
                Ok(0) if self.read < self.first.info.nar_size => {
                    let short = io::Error::new(io::ErrorKind::UnexpectedEof, "it is too short");
                    self.abandon(&short);
                }
                Ok(len) => {
                    if matches!(download.origin, Origin::Peer(..)) {
                        self.progress.guarded.store(true, Ordering::Release);
                    }
                    self.read += len as u64;
                    if self.read <= self.first.info.nar_size {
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

/// Streams a file to the reader, until it is complete, the reader is dropped, or it is cancelled.
struct Pump {
    inner: Arc<Inner>,
    found: Arc<Found>,
    pieces: Sender<Piece>,
    progress: Arc<Progress>,
    broken: Arc<OnceLock<Broken>>,
    /// Set before the first piece from an upstream. Nix undoes it before the narinfo's compression.
    content_encoding: Arc<OnceLock<Encoding>>,
}

impl Pump {
    async fn read_peer(self, peer: Delegate) {
        let (info, received) = (&self.found.info, &self.progress.received);
        let pull = self.inner.pull(peer, info, &self.pieces, received);
        let outcome = self.progress.stop.run_until_cancelled(pull).await;
        // The cancellation may be due to this peer stalling.
        if let Err(why) = outcome.unwrap_or(Err("it was not quick enough")) {
            self.inner.avoid(peer);
            tracing::debug!(peer = %peer.0, nar = %info.nar_hash, why, "fetch upstream NAR from a peer");
            self.broken.get_or_init(|| Broken::Peer(why));
        }
    }

    async fn read_upstream(self) {
        let upstream = &self.inner.upstreams[self.found.upstream];
        match self.progress.stop.run_until_cancelled(self.all()).await {
            Some(Ok(())) => upstream.answered(Health::recovered),
            Some(Err(error)) => {
                upstream.failed(&error);
                self.broken.get_or_init(|| Broken::Upstream(error));
            }
            None => {}
        }
    }

    /// The whole file, in as many requests as it takes.
    ///
    /// An upstream that seems dead before its first byte is not retried: a client is waiting, and
    /// others may have the file.
    async fn all(&self) -> Result<(), FetchError> {
        let upstream = &self.inner.upstreams[self.found.upstream];
        let was_failing = upstream.health().is_failing();
        let (mut resume, mut retries) = (Resume::default(), Retries::within(RETRY_TIME_MAX));
        loop {
            let before = resume.at;
            let Err(error) = self.rest(&mut resume).await else {
                return Ok(());
            };
            if resume.at - before >= PROGRESS_MIN {
                retries = Retries::within(RETRY_TIME_MAX);
            }
            let seems_dead = resume.at == 0 && (was_failing || !error.is_overload());
            let Some(pause) = retries.pause_after(&error).filter(|_| !seems_dead) else {
                return Err(error);
            };
            upstream.odd(&format!("a download is tried again: {}", chain(&error)));
            sleep(pause).await;
        }
    }

    /// Downloads from [`Resume::at`] onward. A dropped reader is not an error.
    async fn rest(&self, resume: &mut Resume) -> Result<(), FetchError> {
        let upstream = &self.inner.upstreams[self.found.upstream];
        let client = &upstream.client;
        let opened = client.open(&self.found.url, resume).await?;
        let mut skip = opened.skip;
        // A compressed NAR is hardly longer than a plain one.
        let len_max = self.found.info.nar_size.saturating_mul(2) + LEN_SLACK;
        let mut body = opened.body;
        while let Some(mut piece) = client.next_piece(&mut body).await? {
            let len = piece.len() as u64;
            self.progress.received.fetch_add(len, Ordering::Relaxed);
            let skipped = skip.min(len);
            skip -= skipped;
            let piece = piece.split_off(skipped as usize);
            upstream.metrics.bytes.inc_by(piece.len() as u64);
            resume.at += piece.len() as u64;
            if resume.at > len_max {
                return Err(FetchError::TooLong(len_max));
            }
            self.content_encoding.get_or_init(|| resume.encoding);
            if !piece.is_empty() && self.pieces.send(Piece::Data(piece)).await.is_err() {
                return Ok(());
            }
        }
        let _ = self.pieces.send(Piece::End).await;
        Ok(())
    }
}

/// A reader that hashes what is read through it.
struct Hashed {
    input: Box<dyn BufRead + Send>,
    hash: Arc<Mutex<Sha256>>,
}

impl BufRead for Hashed {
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

impl Read for Hashed {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.fill_buf()?.read(buffer)?;
        self.consume(len);
        Ok(len)
    }
}

/// Limits the retries of a download, which begin anew after [`PROGRESS_MIN`] bytes.
const RETRY_TIME_MAX: Duration = Duration::from_secs(30);
const PROGRESS_MIN: u64 = 256 << 10;
const LEN_SLACK: u64 = 1 << 20;
