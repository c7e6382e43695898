//! Flow control for bulk streams. *Credit* is the bytes that a receiver allows its peer to send.

/// Bytes of [`Data`](super::Frame::Data) a node takes from one peer before it gives credit: the most
/// that any set of downloads keeps in flight at one peer.
pub const CREDIT_WINDOW: u32 = 32 << 20;

/// Decides when a receiver sends [`Credit`](super::Frame::Credit).
///
/// Credit is given for bytes that have left the receiver's memory, so a sender never has over one window in flight.
#[derive(Clone, Debug, Default)]
pub struct PendingCreditCounter {
    owed: u32,
}

impl PendingCreditCounter {
    /// Records that `bytes` were verified and passed on. Returns the credit to send, if any is due.
    ///
    /// Credit is sent a quarter of a window at a time.
    pub fn record_consumed(&mut self, bytes: u32) -> Option<u32> {
        self.owed = self.owed.saturating_add(bytes);
        (self.owed >= CREDIT_WINDOW / 4).then(|| std::mem::take(&mut self.owed))
    }
}
