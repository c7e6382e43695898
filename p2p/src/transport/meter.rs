//! Reports a connection's traffic to the peer's [`PeerLink`], which tracks whether the peer is alive. It reports the
//! bytes received, and each blocked write that resumes, whose wait shows that this node's uploads fill a slow line.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::Context;

use futures::AsyncWrite;
use tokio::time::Instant;

use crate::link::PeerLink;
use crate::transport::tap::{StreamHook, WritePoll};

#[derive(Clone, Default)]
pub(crate) struct ActivityReporter {
    link: Arc<OnceLock<PeerLink>>,
    blocked_since: Option<Instant>,
}

impl ActivityReporter {
    /// Sets the link for all clones, once the peer is admitted.
    pub(crate) fn report_to(&self, link: PeerLink) {
        self.link.get_or_init(|| link);
    }
}

impl<T: AsyncWrite + Unpin> StreamHook<T> for ActivityReporter {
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
