//! Any input, however it is split, decodes to bulk frames that round-trip or to a permanent error.
//! The input length chooses the split.
//!
//! In `p2p/`: `cargo +nightly fuzz run frames`.

#![no_main]

use attic_p2p::wire::{Frame, FrameDecodeError, WireDecoder};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let unsplit = decode(bytes.len(), bytes);
    assert_eq!(decode(bytes.len() % 61, bytes), unsplit);
    let (frames, _) = unsplit;
    for frame in frames {
        let written = frame.encode();
        assert_eq!(written.len(), written.to_vec().len());
        let (again, error) = decode(written.len(), &written.to_vec());
        assert_eq!((again, error), (vec![frame], None));
    }
});

/// The frames up to the first error, and the error.
fn decode(part_len: usize, bytes: &[u8]) -> (Vec<Frame>, Option<FrameDecodeError>) {
    let mut decoder = WireDecoder::default();
    let mut frames = Vec::new();
    for part in bytes.chunks(part_len.max(1)) {
        decoder.feed(part);
        loop {
            match decoder.next() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => {
                    assert_eq!(decoder.next(), Err(error));
                    return (frames, Some(error));
                }
            }
        }
    }
    (frames, None)
}
