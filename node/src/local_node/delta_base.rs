//! Opens the base of a delta. Reads block on the disk. No rights are checked here: see
//! [`delta_bases`](crate::cluster::requests::delta_bases).

use std::collections::HashMap;
use std::sync::Arc;

use attic_p2p::wire::DeltaBaseName;
use attic_store::delta::{BaseRegion, chunk_regions};
use attic_store::manifest::ManifestEntry;
use attic_store::{ChunkId, NarReader, PathInfo, Store};

use crate::nix_store::checks::{CheckLevel, CheckOutcome, CheckedPath};
use crate::nix_store::{LocalNixStore, SEARCHED_LEN_MAX};

/// An open base NAR, in the node's store or in the machine's Nix store.
pub(crate) struct DeltaBase {
    pub(crate) name: DeltaBaseName,
    pub(crate) size: u64,
    storage: BaseStorage,
}

enum BaseStorage {
    /// The reader keeps the NAR from being collected.
    Store(NarReader),
    NixStore(Arc<CheckedPath>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BaseError {
    /// The NAR is gone, damaged or too large, or the other member may not read it.
    Unusable,
    /// Another thread is checking this path, or too many other paths are being checked.
    Busy,
}

impl DeltaBase {
    pub(crate) fn in_store(store: &Store, info: &PathInfo) -> Result<Self, BaseError> {
        if info.nar_size > STORED_LEN_MAX {
            return Err(BaseError::Unusable);
        }
        let Ok(Some(reader)) = store.open_nar(&info.nar_hash) else {
            return Err(BaseError::Unusable);
        };
        Ok(Self::new(info, BaseStorage::Store(reader)))
    }

    pub(crate) fn in_nix_store(
        nix_store: &LocalNixStore,
        info: &PathInfo,
    ) -> Result<Self, BaseError> {
        // A client waits while a NAR from the Nix store is cut into chunks, so its size limit is lower.
        if info.nar_size > SEARCHED_LEN_MAX {
            return Err(BaseError::Unusable);
        }
        // Checking the size is enough, because a delta against a damaged base fails its checksum.
        match nix_store.check(info, CheckLevel::Size) {
            CheckOutcome::Passed(checked) => Ok(Self::new(info, BaseStorage::NixStore(checked))),
            CheckOutcome::Busy => Err(BaseError::Busy),
            CheckOutcome::Unusable => Err(BaseError::Unusable),
        }
    }

    fn new(info: &PathInfo, storage: BaseStorage) -> Self {
        Self {
            name: DeltaBaseName {
                path: *info.path.hash(),
                nar: info.nar_hash,
            },
            size: info.nar_size,
            storage,
        }
    }

    /// Reads a region of the plain NAR. Returns `None` if it is out of bounds or cannot be read.
    pub(crate) fn read(&self, region: BaseRegion) -> Option<Vec<u8>> {
        let range = region.range_within(self.size)?;
        match &self.storage {
            BaseStorage::NixStore(checked) => checked.read(range),
            BaseStorage::Store(reader) => {
                let mut bytes = Vec::with_capacity(region.len as usize);
                let mut blocks = reader.plain(range);
                while let Some(block) = blocks.next_block().ok()? {
                    bytes.extend_from_slice(&block);
                }
                Some(bytes)
            }
        }
    }

    /// Finds the region that matches piece `number` of a newer NAR. This goes by file names, which only a base in the
    /// Nix store has.
    pub(crate) fn piece_region(&self, newer: &CheckedPath, number: u64) -> Option<BaseRegion> {
        match &self.storage {
            BaseStorage::NixStore(checked) => newer.region_in(checked, number),
            BaseStorage::Store(_) => None,
        }
    }

    /// Finds the region of this base that matches each chunk of a newer NAR.
    pub(crate) fn regions(&self, chunks: &[ManifestEntry]) -> Vec<BaseRegion> {
        match &self.storage {
            BaseStorage::NixStore(checked) => {
                chunk_regions(chunks, self.size, |id| checked.offset_of(id))
            }
            BaseStorage::Store(reader) => {
                let offsets = unique_offsets(reader.manifest().chunks());
                chunk_regions(chunks, self.size, |id| *offsets.get(id)?)
            }
        }
    }
}

/// Returns the offset of each chunk in the plain NAR, or `None` for a repeated chunk, whose position is ambiguous.
fn unique_offsets(chunks: &[ManifestEntry]) -> HashMap<ChunkId, Option<u64>> {
    let mut offsets = HashMap::new();
    let mut offset = 0;
    for entry in chunks {
        offsets
            .entry(entry.id)
            .and_modify(|known| *known = None)
            .or_insert(Some(offset));
        offset += u64::from(entry.raw_len);
    }
    offsets
}

/// The largest stored NAR that can be a base. An open base takes about a thousandth of its size in memory.
pub(crate) const STORED_LEN_MAX: u64 = 16 << 30;
