//! Imports a NAR that was downloaded and verified, without decoding or compressing it again.

use bytes::Bytes;

use crate::error::ImportError;
use crate::frame;
use crate::import::ImportedNar;
use crate::lease::Lease;
use crate::locator::ChunkLocation;
use crate::manifest::{Manifest, ManifestEntry};
use crate::nar::NarListing;
use crate::sha256::Sha256;
use crate::store::Store;
use crate::store::append::{CapEnforcement, ChunkWriteOutcome, RecordAppender};

impl Store {
    /// Stores the NAR of `manifest` with its file `listing`, under the lease.
    ///
    /// The caller has checked each chunk against its id, and all against the NAR's hash. `frame_at` returns the frame
    /// at a position whose chunk is missing here. It is called twice, to hash and to store. That frame is stored
    /// unchanged, and served for every NAR with the chunk. So the manifest's author must be trusted for all caches.
    ///
    /// **Errors**: [`ImportError::FrameMismatch`] if the frames do not have the manifest's file hash, and then none is
    /// stored. Any other error leaves only garbage.
    pub fn import_verified<E: From<ImportError>>(
        &self,
        lease: &Lease,
        (manifest, listing): (&Manifest, &NarListing),
        frame_at: &mut dyn FnMut(usize) -> Result<Bytes, E>,
    ) -> Result<ImportedNar, E> {
        let store = &self.inner;
        let size_max = store.options.nar_size_max;
        if manifest.nar_size() > size_max {
            return Err(ImportError::TooLarge(size_max).into());
        }
        let entries = manifest.chunks();
        let mut file_hash = Sha256::default();
        let mut missing = Vec::new();
        for (position, entry) in entries.iter().enumerate() {
            let at = store.locate(lease, &entry.id).map_err(ImportError::from)?;
            if let Some(frame) = self.stored_frame(lease, entry, at)? {
                file_hash.update(&frame);
            } else {
                let frame = frame_at(position)?;
                // A frame with another header could make clients allocate a large decoding window.
                if !frame::declares_len(&frame, entry.raw_len) {
                    return Err(ImportError::FrameMismatch.into());
                }
                file_hash.update(&frame);
                missing.push(position);
            }
        }
        // A sender can forge a frame's checksum, so the SHA-256 of all frames is checked before any is stored.
        if file_hash.finish() != *manifest.file_hash().as_bytes() {
            return Err(ImportError::FrameMismatch.into());
        }
        let mut new = Vec::new();
        for positions in missing.chunks(BATCH_LEN) {
            let frames: Vec<Bytes> = positions
                .iter()
                .map(|at| frame_at(*at))
                .collect::<Result<_, _>>()?;
            let mut appender = RecordAppender::new(store);
            for (position, frame) in positions.iter().zip(frames) {
                let entry = &entries[*position];
                let stored = self.store_frame_unchanged(&mut appender, lease, entry, &frame)?;
                if stored == ChunkWriteOutcome::NewlyStored {
                    new.push(entry);
                }
            }
        }
        let hashes = (*manifest.nar_hash(), *manifest.file_hash());
        Ok(ImportedNar {
            new_raw_bytes: new.iter().map(|entry| u64::from(entry.raw_len)).sum(),
            new_bytes: new.iter().map(|entry| u64::from(entry.frame_len)).sum(),
            ..store.store_manifest(lease, hashes, entries.to_vec(), listing)?
        })
    }

    /// Stores a frame. If another import has stored the chunk meanwhile, its frame must have the same bytes.
    fn store_frame_unchanged(
        &self,
        appender: &mut RecordAppender<'_>,
        lease: &Lease,
        entry: &ManifestEntry,
        frame: &[u8],
    ) -> Result<ChunkWriteOutcome, ImportError> {
        let (at, stored) = appender.chunk(lease, entry, frame, CapEnforcement::Enforced)?;
        if stored == ChunkWriteOutcome::AlreadyStored
            && self.stored_frame(lease, entry, Some(at))?.as_deref() != Some(frame)
        {
            return Err(ImportError::FrameMismatch);
        }
        Ok(stored)
    }

    /// Reads the stored frame and checks it against `entry`. `None` if the store has no intact copy of the chunk.
    fn stored_frame(
        &self,
        lease: &Lease,
        entry: &ManifestEntry,
        at: Option<ChunkLocation>,
    ) -> Result<Option<Vec<u8>>, ImportError> {
        let Some(at) = at else { return Ok(None) };
        let Some((frame, check)) = self.inner.read_leased_frame(lease, &entry.id, at)? else {
            return Ok(None);
        };
        if check != entry.frame_check || frame.len() != entry.frame_len as usize {
            return Err(ImportError::FrameMismatch);
        }
        Ok(Some(frame))
    }
}

/// The number of frames that are written next to each other in a pack, so that one read gets them all later.
const BATCH_LEN: usize = 32;
