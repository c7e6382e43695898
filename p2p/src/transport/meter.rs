//! A hook on a connection's socket that reports traffic to the peer's [`PeerLink`].
//!
//! Received bytes show that the peer is alive. A write that blocks and later resumes is reported too, with the time at
//! which it blocked: the wait shows that this node's own uploads are saturating a slow network link.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::Context;

use futures::AsyncWrite;
use tokio::time::Instant;

use crate::link::PeerLink;
use crate::transport::tap::{StreamHook, WritePoll};

#[derive(Clone, Default)]
pub(crate) struct PeerTrafficReporter {
    link: Arc<OnceLock<PeerLink>>,
    blocked_since: Option<Instant>,
}

impl PeerTrafficReporter {
    /// Starts reporting, for all clones. The hook is installed before the handshake, when the peer is still unknown.
    pub(crate) fn report_to(&self, link: PeerLink) {
        self.link.get_or_init(|| link);
    }
}

impl<T: AsyncWrite + Unpin> StreamHook<T> for PeerTrafficReporter {
    fn on_read(&mut self, len: usize) {
        if let Some(link) = self.link.get() {
            link.record_raw_bytes(len);
        }
    }

    fn poll_write(&mut self, io: &mut T, cx: &mut Context<'_>, bytes: &[u8]) -> WritePoll {
        let written = Pin::new(io).poll_write(cx, bytes);
        if written.is_pending() {
            self.blocked_since.get_or_insert_with(Instant::now);
        } else if let Some(since) = self.blocked_since.take()
            && let Some(link) = self.link.get()
        {
            link.record_transfer(since);
        }
        written
    }
}
