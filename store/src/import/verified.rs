//! Imports a NAR whose manifest is known and whose contents the caller has verified, without
//! decoding or compressing a chunk.

use bytes::Bytes;

use crate::error::ImportError;
use crate::frame;
use crate::import::Imported;
use crate::lease::Lease;
use crate::locator::Location;
use crate::manifest::{Manifest, ManifestEntry};
use crate::nar::Listing;
use crate::sha256::Sha256;
use crate::store::Store;
use crate::store::append::{Appender, Cap, Stored};

impl Store {
    /// Stores the NAR of `manifest`. The lease keeps its chunks alive.
    ///
    /// The caller has checked each chunk against its id, and all against the NAR's hash. `frame_at` returns the frame
    /// at a position whose chunk is missing from the store. That frame is stored unchanged, and served for every NAR
    /// with the chunk. So the manifest's author must be trusted for all caches.
    ///
    /// **Errors**: [`ImportError::FrameMismatch`] if the frames do not have the manifest's file hash, and then none is
    /// stored. Any other error leaves only garbage.
    pub fn import_verified<E: From<ImportError>>(
        &self,
        lease: &Lease,
        (manifest, listing): (&Manifest, &Listing),
        frame_at: &mut dyn FnMut(usize) -> Result<Bytes, E>,
    ) -> Result<Imported, E> {
        let size_max = self.inner.options.nar_size_max;
        if manifest.nar_size() > size_max {
            return Err(ImportError::TooLarge(size_max).into());
        }
        let entries = manifest.chunks();
        let mut file_hash = Sha256::default();
        let mut missing = Vec::new();
        for (position, entry) in entries.iter().enumerate() {
            let at = self
                .inner
                .locate(lease, &entry.id)
                .map_err(ImportError::from)?;
            if let Some(frame) = self.stored_frame(lease, entry, at)? {
                file_hash.update(&frame);
            } else {
                let frame = frame_at(position)?;
                if !frame::states_len(&frame, entry.raw_len) {
                    return Err(ImportError::OtherFrames.into());
                }
                file_hash.update(&frame);
                missing.push(position);
            }
        }
        // A sender can forge a frame's checksum, so the SHA-256 of all frames is checked before any is stored.
        if file_hash.finish() != *manifest.file_hash().as_bytes() {
            return Err(ImportError::OtherFrames.into());
        }
        let mut new = Vec::new();
        for positions in missing.chunks(BATCH_LEN) {
            let frames: Vec<Bytes> = positions
                .iter()
                .map(|at| frame_at(*at))
                .collect::<Result<_, _>>()?;
            let mut appender = Appender::new(&self.inner);
            for (position, frame) in positions.iter().zip(frames) {
                let entry = &entries[*position];
                if self.put_as_it_is(&mut appender, lease, entry, &frame)? == Stored::Now {
                    new.push(entry);
                }
            }
        }
        let hashes = (*manifest.nar_hash(), *manifest.file_hash());
        Ok(Imported {
            new_raw_bytes: new.iter().map(|entry| u64::from(entry.raw_len)).sum(),
            new_bytes: new.iter().map(|entry| u64::from(entry.frame_len)).sum(),
            ..self
                .inner
                .store_manifest(lease, hashes, entries.to_vec(), listing)?
        })
    }

    fn put_as_it_is(
        &self,
        appender: &mut Appender<'_>,
        lease: &Lease,
        entry: &ManifestEntry,
        frame: &[u8],
    ) -> Result<Stored, ImportError> {
        let (at, stored) = appender.chunk(lease, entry, frame, Cap::Enforced)?;
        if stored == Stored::Before
            && self.stored_frame(lease, entry, Some(at))?.as_deref() != Some(frame)
        {
            return Err(ImportError::OtherFrames);
        }
        Ok(stored)
    }

    /// Reads the stored frame and checks it against `entry`. `None` if the store has no intact copy of the chunk.
    fn stored_frame(
        &self,
        lease: &Lease,
        entry: &ManifestEntry,
        at: Option<Location>,
    ) -> Result<Option<Vec<u8>>, ImportError> {
        let Some(at) = at else { return Ok(None) };
        let Some((frame, check)) = self.inner.frame_of(lease, &entry.id, at)? else {
            return Ok(None);
        };
        if check != entry.frame_check || frame.len() != entry.frame_len as usize {
            return Err(ImportError::OtherFrames);
        }
        Ok(Some(frame))
    }
}

/// Frames that go into a pack one after the other, so that they are read together.
const BATCH_LEN: usize = 32;
