//! Chooses the size of packs and the number of concurrent uploads to the bucket from the measured upload speed.

use attic_store::bucket::pack::PACK_LEN_TARGET;

/// The limits for uploads of packs. A slow link gets small packs, one at a time, so that a failed upload wastes little.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PackUploadLimits {
    /// A pack is uploaded once it has this many bytes.
    pub(crate) pack_len: usize,
    pub(crate) uploads_max: usize,
}

impl PackUploadLimits {
    /// An unknown speed is treated as slow.
    pub(crate) fn for_speed(bytes_per_second: Option<u64>) -> Self {
        let len = bytes_per_second.unwrap_or(0).saturating_mul(UPLOAD_SECONDS);
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        let pack_len = len.clamp(PACK_LEN_MIN, PACK_LEN_TARGET);
        Self {
            pack_len,
            uploads_max: if pack_len < PACK_LEN_TARGET { 1 } else { 3 },
        }
    }

    /// Returns the bytes of new packs after which a batch ends, and the cluster learns that the bucket has its paths.
    pub(crate) fn batch_len(self) -> usize {
        self.pack_len * BATCH_PACKS
    }
}

/// The pack size is chosen so that one upload takes about this long.
const UPLOAD_SECONDS: u64 = 16;
/// Packs are not made smaller, because the bucket's garbage collection would rewrite them to merge them.
const PACK_LEN_MIN: usize = 4 << 20;
const BATCH_PACKS: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pack_size_follows_link_speed() {
        for (speed, pack_len, uploads_max) in [
            (None, 4 << 20, 1),
            (Some(8 << 10), 4 << 20, 1),
            (Some(512 << 10), 8 << 20, 1),
            (Some(1 << 20), 16 << 20, 3),
            (Some(u64::MAX), 16 << 20, 3),
        ] {
            let size = PackUploadLimits::for_speed(speed);
            assert_eq!((size.pack_len, size.uploads_max), (pack_len, uploads_max));
        }
    }
}
