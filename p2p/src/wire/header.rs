//! The header of a frame.

use crate::wire::HEADER_LEN;

#[derive(Clone, Copy)]
pub(super) struct Header {
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) req: u32,
    pub(super) len: u32,
}

impl Header {
    pub(super) fn read(bytes: &[u8; HEADER_LEN]) -> Header {
        let [kind, flags, r0, r1, r2, r3, l0, l1, l2, l3] = *bytes;
        Header {
            kind,
            flags,
            req: u32::from_be_bytes([r0, r1, r2, r3]),
            len: u32::from_be_bytes([l0, l1, l2, l3]),
        }
    }
}
