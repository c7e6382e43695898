//! False responses to upstream pull requests.

use attic_store::frame::FrameEncoder;
use bytes::Bytes;

/// Whether a request is an upstream pull.
///
/// **Shape**: postcard of an enum's sixth variant.
pub(super) fn is_request(bytes: &[u8]) -> bool {
    bytes.first() == Some(&PULL)
}

/// A well-formed chunk with the wrong contents.
pub(super) fn false_reply() -> Bytes {
    let chunk = [0x5a; 1 << 16];
    let frame = FrameEncoder::new().encode(&chunk).expect("a chunk");
    let chunks: [(u32, &[u8]); 1] = [(chunk.len() as u32, &frame)];
    let reply = (PULL, CHUNKS, &chunks[..]);
    postcard::to_vec(&reply).expect("plain data").into()
}

/// The enum tag of pull requests and responses.
const PULL: u8 = 5;
/// The enum tag of a response with chunks.
const CHUNKS: u8 = 1;
