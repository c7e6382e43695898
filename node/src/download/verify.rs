//! Runs a transfer, and hashes and parses its blocks as they arrive.

use std::sync::Arc;

use attic_store::Sha256;
use attic_store::nar::{Listing, NarLimits, NarParser};
use futures::future::try_join;

use crate::download::active::Download;
use crate::download::block::Block;
use crate::download::error::DownloadError;
use crate::download::remote::Transfer;
use crate::download::spec::NarEncoding;
use crate::download::state::State;
use crate::sys::task::blocking;

/// Succeeds when the whole NAR has arrived and has its hash. Returns its listing if the store will
/// need that, and the NAR is well-formed.
pub(super) async fn transfer_and_verify(
    download: &Arc<Download>,
    mut transfer: Box<dyn Transfer>,
) -> Result<Option<Listing>, DownloadError> {
    loop {
        let error = match try_join(transfer.run(download), check(download)).await {
            Ok(((), Checked::Right(listing))) => {
                transfer.verified();
                return Ok(listing);
            }
            Ok(((), Checked::Wrong)) => DownloadError::WrongNar,
            Err(error) => error,
        };
        if !(transfer.failed(&error) && download.restart()) {
            return Err(error);
        }
    }
}

enum Checked {
    Right(Option<Listing>),
    Wrong,
}

async fn check(download: &Download) -> Result<Checked, DownloadError> {
    let needs_listing = download.spec.file.is_some() && !download.is_pass_through();
    let mut parser = needs_listing.then(|| NarParser::new(NarLimits::default()));
    let mut digest = Sha256::default();
    let mut len = 0;
    while len < download.spec.nar_size {
        let Some(blocks) = download.until(unhashed).await else {
            return Ok(Checked::Right(None));
        };
        let new_len: u64 = blocks.iter().map(|block| u64::from(block.plain_len)).sum();
        len += new_len;
        let is_quick = new_len <= QUICK_LEN_MAX
            && blocks
                .iter()
                .all(|block| block.in_memory(NarEncoding::Plain).is_some());
        let storage = Arc::clone(&download.storage);
        let count = blocks.len();
        let hash = move || -> Result<_, DownloadError> {
            for block in blocks {
                let plain = storage.read(&block, NarEncoding::Plain)?;
                digest.update(&plain);
                if let Some(parser) = &mut parser {
                    // It repeats its error at the end.
                    let _ = parser.push(&plain);
                }
            }
            Ok((digest, parser))
        };
        (digest, parser) = if is_quick {
            hash()?
        } else {
            blocking(hash).await?
        };
        let uncache = download.storage.is_cache_low();
        download.update(|state| state.set_hashed(count, uncache));
    }
    if len != download.spec.nar_size || digest.finish() != *download.spec.key.nar.as_bytes() {
        return Ok(Checked::Wrong);
    }
    Ok(Checked::Right(
        parser.and_then(|parser| parser.finish().ok()),
    ))
}

/// The next blocks to hash, once there are any. `Some(None)` if the NAR cannot be hashed.
fn unhashed(state: &State) -> Option<Option<Vec<Block>>> {
    if state.is_partial {
        return Some(None);
    }
    let blocks: Vec<_> = state
        .run(state.hashed, NarEncoding::Plain)
        .take(HASHED_AT_ONCE)
        .map(|(_, block)| block.clone())
        .collect();
    (!blocks.is_empty()).then_some(Some(blocks))
}

const HASHED_AT_ONCE: usize = 32;
/// Hashing this much takes about as long as handing it to another thread.
const QUICK_LEN_MAX: u64 = 128 << 10;
