//! Lets a peer pull a NAR from this node, in two cases. Either this node downloads the NAR from an upstream for the
//! peer, so that a local network fetches it only once. Or the NAR was pushed here, this node has no signing key, and
//! the peer must read the NAR before it signs the path.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use attic_p2p::control::{REQUEST_DEADLINE, RESPONSE_LEN_MAX};
use attic_p2p::ids::NodeId;
use attic_store::chunker::CHUNK_LEN_MAX;
use attic_store::frame::{FrameEncoder, frame_len_max};
use attic_store::manifest::ManifestEntry;
use attic_store::{Store, StoreError};
use tokio::time::{Instant, timeout_at};

use crate::cluster::context::ClusterContext;
use crate::cluster::exchange::uploads::UploadLimitReached;
use crate::cluster::member::Member;
use crate::cluster::network::query::{NarPartReply, NarPullRequest, PulledChunk};
use crate::cluster::requests::remote_signing::RemoteSigningState;
use crate::fetch::download::Downloads;
use crate::fetch::download::block::decode_frame;
use crate::fetch::download::handle::DownloadHandle;
use crate::fetch::download::reader::DownloadReader;
use crate::fetch::download::spec::{DownloadPurpose, NarEncoding};
use crate::fetch::resolve::PathResolver;
use crate::fetch::source::NarQuery;
use crate::fetch::source::upstream::UpstreamSource;
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// Replies to each [`NarPullRequest`], which reads the next chunks of a NAR from an offset.
pub(crate) struct UpstreamProvider {
    context: ClusterContext,
    signings: Arc<RemoteSigningState>,
    upstreams: Arc<UpstreamSource>,
    downloads: Arc<Downloads>,
}

impl UpstreamProvider {
    pub(crate) fn new(member: &Member, resolver: &PathResolver) -> Self {
        Self {
            context: member.context.clone(),
            signings: Arc::clone(&member.signings),
            upstreams: Arc::clone(&resolver.upstreams),
            downloads: Arc::clone(&resolver.downloads),
        }
    }

    /// Returns the chunks that are stored or arrive within [`WAIT_MAX`]. Starts the download if necessary.
    pub(crate) async fn respond(&self, from: NodeId, pull: NarPullRequest) -> NarPartReply {
        let prepare = async {
            self.chunks(from, pull)
                .await
                .unwrap_or(NarPartReply::Unavailable)
        };
        let exchange = &self.context.exchange;
        let uploads = exchange.uploads();
        let pulled = match uploads.admit(prepare, NarPartReply::bytes).await {
            Ok(pulled) => pulled,
            // A signer has no other source for the NAR. `AllSoFar`, unlike an empty `Chunks`, tells it to keep waiting.
            Err(UploadLimitReached) if self.signings.is_granted(from, &pull.nar) => {
                NarPartReply::AllSoFar(Vec::new())
            }
            Err(UploadLimitReached) => NarPartReply::Chunks(Vec::new()),
        };
        exchange.traffic().add_sent(from, pulled.bytes());
        pulled
    }

    /// Checks the peer's access and reads the next chunks. Returns `None` if the NAR is refused or unavailable.
    async fn chunks(&self, from: NodeId, pull: NarPullRequest) -> Option<NarPartReply> {
        let deadline = Instant::now() + WAIT_MAX;
        let store = self.context.local.store.clone();
        let len_max = self.context.exchange.uploads().reply_len_max();
        let len_max = len_max.min(CHUNKS_LEN_MAX as u64);
        // `signings` knows the NARs that this node has asked the peer to sign. They need no further access check.
        if self.signings.is_granted(from, &pull.nar) {
            return ok_or_log(blocking(move || read_from_store(&store, pull, len_max)).await)?;
        }
        // A node whose operator has paused sharing refuses, since the peer can use the upstream itself.
        if self.context.local.nix_store.switch.is_paused() {
            return None;
        }
        let cache = self.context.local.caches.find_shared(&pull.cache)?;
        if !self.context.view.may_read(from, pull.cache) {
            return None;
        }
        let query = NarQuery {
            cache: Arc::clone(&cache),
            nar: pull.nar,
            path: Some(pull.hash),
            encoding: NarEncoding::Plain,
        };
        // Knowing a NAR's hash grants no access: an upstream of the cache must have the NAR.
        let Ok(found) = timeout_at(deadline, self.upstreams.path_with_nar(&query)).await else {
            return Some(NarPartReply::Chunks(Vec::new()));
        };
        let nar = found.ok()?.nar;
        let publisher = self.context.local.publisher.clone();
        let cache = Arc::clone(&query.cache);
        let stored = move || {
            // A stored NAR that only another, private cache has must not be revealed. It is downloaded instead.
            if !publisher.is_readable(&cache, &pull.nar)? {
                return Ok(None);
            }
            read_from_store(&store, pull, len_max)
        };
        // A running download is preferred, then the stored NAR. A new download starts only if it can be stored too.
        let purpose = DownloadPurpose::Peer;
        let handle = match self.downloads.join(&nar.spec().key, purpose) {
            Some(handle) => handle,
            None => match ok_or_log(blocking(stored).await)? {
                Some(pulled) => return Some(pulled),
                None if !self.downloads.can_keep(&nar.spec()).await => return None,
                None => self.downloads.start_spooled(nar, purpose).ok()?,
            },
        };
        read_from_download(handle, pull.from, len_max, deadline).await
    }
}

/// Returns the chunks of a download that arrive by `deadline`, or `None` if the download fails.
async fn read_from_download(
    handle: DownloadHandle,
    offset: u64,
    len_max: u64,
    deadline: Instant,
) -> Option<NarPartReply> {
    let received = |handle: &DownloadHandle| handle.wire_bytes.load(Ordering::Relaxed);
    let received_before = received(&handle);
    let mut reader = DownloadReader::new(handle, NarEncoding::Plain, offset..u64::MAX);
    let mut reply = ReplyChunkCollector::new(len_max);
    let mut has_capacity = true;
    while has_capacity && (reply.chunks.is_empty() || !reader.has_caught_up()) {
        let Ok(next) = timeout_at(deadline, reader.next()).await else {
            break;
        };
        let Some((_, plain)) = next.ok()? else { break };
        has_capacity = reply.push(blocking(move || compress_chunk(&plain)).await?);
    }
    let is_progressing = !reply.chunks.is_empty() || received(reader.handle()) > received_before;
    // `AllSoFar` tells the peer that waiting is worthwhile, as this node is fetching the NAR for its own client anyway.
    if is_progressing && has_capacity && reader.handle().has_client() {
        Some(NarPartReply::AllSoFar(reply.chunks))
    } else {
        Some(NarPartReply::Chunks(reply.chunks))
    }
}

/// Returns the next chunks of a stored NAR, or `None` if it is not stored. This blocks on the disk.
fn read_from_store(
    store: &Store,
    pull: NarPullRequest,
    len_max: u64,
) -> Result<Option<NarPartReply>, StoreError> {
    let Some(nar) = store.open_nar(&pull.nar)? else {
        return Ok(None);
    };
    let mut reply = ReplyChunkCollector::new(len_max);
    let mut end = 0;
    for &ManifestEntry { id, raw_len, .. } in nar.manifest().chunks() {
        let skipped = pull.from.saturating_sub(end);
        end += u64::from(raw_len);
        if end <= pull.from {
            continue;
        }
        let chunk = store.frame(&id)?.and_then(|frame| match skipped {
            0 => Some(PulledChunk { raw_len, frame }),
            // The peer began to pull during the download, whose blocks do not end at chunk boundaries.
            _ => compress_chunk(&decode_frame(&frame, raw_len).ok()?[skipped as usize..]),
        });
        let Some(chunk) = chunk else {
            return Ok(Some(NarPartReply::Unavailable));
        };
        if !reply.push(chunk) {
            break;
        }
    }
    Ok(Some(NarPartReply::Chunks(reply.chunks)))
}

fn compress_chunk(plain: &[u8]) -> Option<PulledChunk> {
    let frame = FrameEncoder::new().encode(plain).ok()?.into();
    let raw_len = plain.len() as u32;
    Some(PulledChunk { raw_len, frame })
}

fn ok_or_log<T>(outcome: Result<T, StoreError>) -> Option<T> {
    outcome
        .inspect_err(|error| tracing::error!(cause = chain(error), "read NAR for a peer"))
        .ok()
}

/// Collects the chunks of one reply, up to a limit of bytes.
struct ReplyChunkCollector {
    chunks: Vec<PulledChunk>,
    bytes_left: u64,
}

impl ReplyChunkCollector {
    fn new(bytes_left: u64) -> Self {
        let chunks = Vec::new();
        Self { chunks, bytes_left }
    }

    /// Adds the chunk if it fits, and returns whether it did. The first chunk always fits.
    fn push(&mut self, chunk: PulledChunk) -> bool {
        let left = self.bytes_left.checked_sub(chunk.frame.len() as u64);
        let fits = self.chunks.is_empty() || (left.is_some() && self.chunks.len() < CHUNKS_MAX);
        self.bytes_left = left.unwrap_or(0);
        if fits {
            self.chunks.push(chunk);
        }
        fits
    }
}

/// How long a reply waits for chunks. It must be sent well before the peer's request times out, as asserted below.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// These limit the bytes and the number of frames in one reply. Any single frame fits.
const CHUNKS_LEN_MAX: usize = frame_len_max(CHUNK_LEN_MAX);
const CHUNKS_MAX: usize = 512;

const _: () = assert!(WAIT_MAX.as_secs() * 2 < REQUEST_DEADLINE.as_secs());
const _: () = assert!(CHUNKS_LEN_MAX + 16 * CHUNKS_MAX <= RESPONSE_LEN_MAX);
