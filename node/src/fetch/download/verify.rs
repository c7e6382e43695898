//! Runs the transfer that fetches a NAR, and hashes and parses its blocks as they arrive.
//!
//! A NAR is [vouched for](RemoteNar::is_vouched_for) if a writer of its cache has signed its manifest. Hashing is then
//! postponed until it is stored, because the transfer checks each chunk against the manifest, and Nix computes the
//! NAR's hash itself.

use std::sync::Arc;

use attic_store::Sha256;
use attic_store::nar::{NarLimits, NarListing, NarParser};
use futures::future::try_join;

use crate::fetch::download::active::Download;
use crate::fetch::download::block::Block;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::remote::RemoteNar;
use crate::fetch::download::spec::{DownloadSpec, NarEncoding};
use crate::fetch::download::state::DownloadState;
use crate::sys::task::blocking;

pub(super) enum PassedNarCheck {
    /// The hash is right. The listing is present if the store needs it and the NAR is well-formed.
    ByHash(Option<NarListing>),
    /// Each chunk matches the manifest. That suffices for readers, but the store, shared by all caches, needs the hash.
    ByManifest,
}

/// Runs the transfer, again if it can recover from a failure. Succeeds when the complete NAR is verified.
pub(super) async fn transfer_and_verify(
    download: &Arc<Download>,
    source: &Arc<dyn RemoteNar>,
) -> Result<PassedNarCheck, DownloadError> {
    let mut transfer = Arc::clone(source).new_transfer();
    loop {
        let error = match try_join(transfer.run(download), verify_blocks(download, source)).await {
            Ok(((), Some(verified))) => {
                transfer.on_verified();
                return Ok(verified);
            }
            Ok(((), None)) => DownloadError::WrongNar,
            Err(error) => error,
        };
        if !(transfer.on_failure(&error) && download.restart()) {
            return Err(error);
        }
    }
}

/// Computes the hash of a NAR. If it arrives compressed (`spec.file`) and may be stored, it also computes its listing.
pub(super) struct NarHasher {
    digest: Sha256,
    parser: Option<NarParser>,
    len: u64,
}

impl NarHasher {
    pub(super) fn new(download: &Download) -> Self {
        let needs_listing = download.spec.file.is_some() && !download.is_pass_through();
        Self {
            digest: Sha256::default(),
            parser: needs_listing.then(|| NarParser::new(NarLimits::default())),
            len: 0,
        }
    }

    pub(super) fn update(&mut self, plain: &[u8]) {
        self.digest.update(plain);
        self.len += plain.len() as u64;
        if let Some(parser) = &mut self.parser {
            // The parser returns its error again from `finish`.
            let _ = parser.push(plain);
        }
    }

    pub(super) fn finish(self, spec: &DownloadSpec) -> Result<Option<NarListing>, DownloadError> {
        if self.len != spec.nar_size || self.digest.finish() != *spec.key.nar.as_bytes() {
            return Err(DownloadError::WrongNar);
        }
        Ok(self.parser.and_then(|parser| parser.finish().ok()))
    }
}

/// Checks the blocks in order as they arrive. Returns `None` if the NAR is wrong.
async fn verify_blocks(
    download: &Download,
    source: &Arc<dyn RemoteNar>,
) -> Result<Option<PassedNarCheck>, DownloadError> {
    let mut hasher = None;
    if !may_hash_later(download, source).await {
        hasher = Some(NarHasher::new(download));
    }
    let mut len = 0;
    while len < download.spec.nar_size {
        let Some(mut blocks) = download.until(next_unchecked_blocks).await else {
            return Ok(Some(PassedNarCheck::ByManifest));
        };
        len += plain_len(&blocks);
        let count = blocks.len();
        if hasher.is_none() {
            // Chunks reused from the local store are still read: a damaged one must fail, so that a retry fetches it.
            blocks.retain(Block::is_stored);
        }
        let is_quick = plain_len(&blocks) <= QUICK_LEN_MAX
            && blocks
                .iter()
                .all(|block| block.bytes_in_memory(NarEncoding::Plain).is_some());
        let storage = Arc::clone(&download.storage);
        let read = move || -> Result<_, DownloadError> {
            for block in blocks {
                match &mut hasher {
                    Some(hasher) => hasher.update(&storage.read(&block, NarEncoding::Plain)?),
                    None => drop(storage.read(&block, NarEncoding::Frames)?),
                }
            }
            Ok(hasher)
        };
        hasher = if is_quick {
            read()?
        } else {
            blocking(read).await?
        };
        // If memory for uncompressed blocks is short, the checked blocks leave theirs to those that are yet to come.
        let uncache = download.storage.is_cache_low();
        download.update(|state| state.mark_checked(count, uncache));
        download.progress.record();
    }
    Ok(match hasher {
        Some(hasher) => hasher
            .finish(&download.spec)
            .ok()
            .map(PassedNarCheck::ByHash),
        None => Some(PassedNarCheck::ByManifest),
    })
}

/// Decides whether to postpone the hash. That costs a lookup of the manifest's author and a second decoding, so it is
/// done only if it saves a client time.
async fn may_hash_later(download: &Download, source: &Arc<dyn RemoteNar>) -> bool {
    let spec = &download.spec;
    if spec.key.manifest.is_none() || spec.nar_size <= QUICK_LEN_MAX || !download.has_client() {
        return false;
    }
    let source = Arc::clone(source);
    blocking(move || source.is_vouched_for()).await
}

fn plain_len(blocks: &[Block]) -> u64 {
    blocks.iter().map(|block| u64::from(block.plain_len)).sum()
}

/// Returns the next blocks to check, or `None` while there are none. `Some(None)` means that the NAR cannot be hashed,
/// because only a range of it is fetched.
fn next_unchecked_blocks(state: &DownloadState) -> Option<Option<Vec<Block>>> {
    if state.is_partial {
        return Some(None);
    }
    let blocks: Vec<_> = state
        .consecutive_blocks(state.checked, NarEncoding::Plain)
        .take(CHECKED_AT_ONCE)
        .map(|(_, block)| block.clone())
        .collect();
    (!blocks.is_empty()).then_some(Some(blocks))
}

const CHECKED_AT_ONCE: usize = 32;
/// Hashing this much takes about as long as handing it to another thread.
const QUICK_LEN_MAX: u64 = 128 << 10;
