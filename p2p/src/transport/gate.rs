//! The interface through which the transport admits or refuses a connection.
//!
//! The transport handshake authenticates the remote. The gate then authorises it with one message each way, before the
//! multiplexer or any protocol starts, so a refused node never reaches them. The messages are opaque to the transport.

use std::fmt::Display;

use futures::future::BoxFuture;
use thiserror::Error;

use crate::ids::NodeId;

/// Longest message of a gate, in bytes. A longer one ends the connection, unread or unsent.
pub const GATE_MESSAGE_LEN_MAX: usize = 16 * 1024;

/// Admits or refuses connections. Called from many connections at once.
///
/// **Order**: the dialer's [`hello`](Self::hello), the listener's [`respond`](Self::respond), the dialer's
/// [`accept`](Self::accept). All three must succeed within five seconds of the start of the handshake.
///
/// **Cancellation**: the future of `respond` is dropped on disconnect or timeout, so its work must
/// be safe to repeat for the same remote. A panic in a gate closes only that connection.
pub trait AdmissionGate: Send + Sync + 'static {
    /// The dialer's message to `remote`.
    fn hello(&self, remote: NodeId) -> Vec<u8>;

    /// Checks the dialer's message on the listener.
    fn respond(&self, remote: NodeId, hello: &[u8]) -> BoxFuture<'_, GateResponse>;

    /// The reply that refuses a hello because it has come through a public URL, which anyone on the internet can reach.
    /// If there is none, [`respond`](Self::respond) decides as for any other connection.
    fn refusal_on_web(&self, _remote: NodeId, _hello: &[u8]) -> Option<Vec<u8>> {
        None
    }

    /// Checks the listener's message on the dialer.
    ///
    /// **Errors**: the reason for refusal. The connection is closed.
    fn accept(&self, remote: NodeId, reply: &[u8]) -> Result<(), RefusalReason>;

    /// Whether this node has yet to be admitted to the cluster itself. When such a listener has admitted a dialer, the
    /// two swap roles and exchange the messages again, so that the dialer can admit it in turn.
    fn is_newcomer(&self) -> bool {
        false
    }

    /// Whether the listener's message requests a swap of roles. It then does not reach [`accept`](Self::accept).
    fn is_from_newcomer(&self, _reply: &[u8]) -> bool {
        false
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GateResponse {
    /// Sent in any case, at most [`GATE_MESSAGE_LEN_MAX`] bytes.
    pub reply: Vec<u8>,
    /// Whether the connection stays open after the reply.
    pub admit: bool,
}

/// A human-readable reason why either side refused a connection.
///
/// **Shape**: at most [`Self::LEN_MAX`] bytes and no control characters, since the remote may have chosen the text.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct RefusalReason(String);

impl RefusalReason {
    /// Maximum length. Longer text is truncated.
    pub const LEN_MAX: usize = 512;

    pub fn new(reason: impl Display) -> Self {
        let text = reason.to_string().replace(char::is_control, "");
        let fits = |(at, c): &(usize, char)| at + c.len_utf8() <= Self::LEN_MAX;
        let kept = text.char_indices().take_while(fits);
        Self(kept.map(|(_, c)| c).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_short_and_clean() {
        assert_eq!(RefusalReason::new("a\u{1b}[31mb\n").to_string(), "a[31mb");
        let long = "ü".repeat(RefusalReason::LEN_MAX);
        assert_eq!(
            RefusalReason::new(long).to_string().len(),
            RefusalReason::LEN_MAX
        );
    }
}
