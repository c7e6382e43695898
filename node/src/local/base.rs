//! Opens the *base* of a delta: an older, similar NAR against which a newer one is encoded or decoded. Reads block on
//! the disk. No rights are checked here: see [`delta_bases`](crate::cluster::requests::delta_bases).

use std::collections::HashMap;
use std::sync::Arc;

use attic_p2p::wire::DeltaBaseId;
use attic_store::delta::{BaseRegion, chunk_regions};
use attic_store::manifest::ManifestEntry;
use attic_store::{ChunkId, NarReader, PathInfo, Store};

use crate::nix_store::checks::{CheckLevel, CheckOutcome, VerifiedPath};
use crate::nix_store::{LocalNixStore, SEARCHED_LEN_MAX};

/// An open base NAR, in the node's store or in the machine's Nix store.
pub(crate) struct Base {
    pub(crate) name: DeltaBaseId,
    pub(crate) size: u64,
    place: BasePlace,
}

enum BasePlace {
    /// The reader keeps the NAR from being collected.
    Store(NarReader),
    NixStore(Arc<VerifiedPath>),
}

/// Why a base cannot be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoBase {
    /// The NAR is gone, damaged or too large, or the other member may not read it.
    Unusable,
    /// Another thread is checking this path, or too many other paths are being checked.
    Later,
}

impl Base {
    pub(crate) fn in_store(store: &Store, info: &PathInfo) -> Result<Base, NoBase> {
        if info.nar_size > STORED_LEN_MAX {
            return Err(NoBase::Unusable);
        }
        let reader = store
            .open_nar(&info.nar_hash)
            .ok()
            .flatten()
            .ok_or(NoBase::Unusable)?;
        Ok(Base::new(info, BasePlace::Store(reader)))
    }

    pub(crate) fn in_nix_store(nix_store: &LocalNixStore, info: &PathInfo) -> Result<Base, NoBase> {
        if info.nar_size > SEARCHED_LEN_MAX {
            return Err(NoBase::Unusable);
        }
        // Checking the size is enough, because a delta against a damaged base fails its checksum.
        match nix_store.check(info, CheckLevel::Size) {
            CheckOutcome::Passed(checked) => Ok(Base::new(info, BasePlace::NixStore(checked))),
            CheckOutcome::Busy => Err(NoBase::Later),
            CheckOutcome::Unusable => Err(NoBase::Unusable),
        }
    }

    fn new(info: &PathInfo, place: BasePlace) -> Base {
        Base {
            name: DeltaBaseId {
                path: *info.path.hash(),
                nar: info.nar_hash,
            },
            size: info.nar_size,
            place,
        }
    }

    /// Reads a region of the plain NAR. Returns `None` if it is out of bounds or cannot be read.
    pub(crate) fn read(&self, region: BaseRegion) -> Option<Vec<u8>> {
        let range = region.range_within(self.size)?;
        match &self.place {
            BasePlace::NixStore(checked) => checked.read(range),
            BasePlace::Store(reader) => {
                let mut bytes = Vec::with_capacity(region.len as usize);
                let mut blocks = reader.plain(range);
                while let Some(block) = blocks.next_block().ok()? {
                    bytes.extend_from_slice(&block);
                }
                Some(bytes)
            }
        }
    }

    /// Finds the region that matches a piece of a newer NAR. This needs file names, which only a Nix store knows.
    pub(crate) fn piece_region(&self, newer: &VerifiedPath, number: u64) -> Option<BaseRegion> {
        match &self.place {
            BasePlace::NixStore(checked) => newer.region_in(checked, number),
            BasePlace::Store(_) => None,
        }
    }

    /// Finds the region of this base that matches each chunk of a newer NAR.
    pub(crate) fn regions(&self, chunks: &[ManifestEntry]) -> Vec<BaseRegion> {
        match &self.place {
            BasePlace::NixStore(checked) => {
                chunk_regions(chunks, self.size, |id| checked.offset_of(id))
            }
            BasePlace::Store(reader) => {
                let offsets = single_offsets(reader.manifest().chunks());
                chunk_regions(chunks, self.size, |id| *offsets.get(id)?)
            }
        }
    }
}

/// The offset of each chunk; `None` for one that occurs twice.
fn single_offsets(chunks: &[ManifestEntry]) -> HashMap<ChunkId, Option<u64>> {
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
