//! Runs a transfer, and hashes its blocks as they arrive.

use std::sync::Arc;

use attic_store::Sha256;
use futures::future::try_join;

use crate::download::active::Download;
use crate::download::block::Block;
use crate::download::error::DownloadError;
use crate::download::remote::Transfer;
use crate::download::spec::NarEncoding;
use crate::download::state::State;
use crate::sys::task::blocking;

/// Succeeds when the whole NAR has arrived and has its hash.
pub(super) async fn transfer_and_verify(
    download: &Arc<Download>,
    mut transfer: Box<dyn Transfer>,
) -> Result<(), DownloadError> {
    loop {
        let error = match try_join(transfer.run(download), has_right_hash(download)).await {
            Ok(((), true)) => {
                transfer.verified();
                return Ok(());
            }
            Ok(((), false)) => DownloadError::WrongNar,
            Err(error) => error,
        };
        if !(transfer.failed(&error) && download.restart()) {
            return Err(error);
        }
    }
}

async fn has_right_hash(download: &Download) -> Result<bool, DownloadError> {
    let mut digest = Sha256::default();
    let mut len = 0;
    while len < download.spec.nar_size {
        let Some(blocks) = download.until(unhashed).await else {
            return Ok(true);
        };
        len += blocks
            .iter()
            .map(|block| u64::from(block.plain_len))
            .sum::<u64>();
        let storage = Arc::clone(&download.storage);
        let count = blocks.len();
        let hash = move || -> Result<Sha256, DownloadError> {
            for block in blocks {
                digest.update(&storage.read(&block, NarEncoding::Plain)?);
            }
            Ok(digest)
        };
        digest = blocking(hash).await?;
        let uncache = download.storage.is_cache_low();
        download.update(|state| state.set_hashed(count, uncache));
    }
    Ok(len == download.spec.nar_size && digest.finish() == *download.spec.key.nar.as_bytes())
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
