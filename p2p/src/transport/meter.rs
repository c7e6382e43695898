//! Reports a connection's traffic to the peer's [`Link`], which tracks whether the peer is alive: the bytes received,
//! and blocked writes that have resumed.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::Context;

use futures::AsyncWrite;
use tokio::time::Instant;

use crate::link::Link;
use crate::transport::tap::{Hook, Written};

#[derive(Clone, Default)]
pub(crate) struct Meter {
    link: Arc<OnceLock<Link>>,
    full_since: Option<Instant>,
}

impl Meter {
    /// Sets the link for all clones, once the peer is admitted.
    pub(crate) fn report_to(&self, link: Link) {
        self.link.get_or_init(|| link);
    }
}

impl<T: AsyncWrite + Unpin> Hook<T> for Meter {
    fn on_read(&mut self, len: usize) {
        if let Some(link) = self.link.get() {
            link.received(len);
        }
    }

    fn poll_write(&mut self, io: &mut T, cx: &mut Context<'_>, bytes: &[u8]) -> Written {
        let written = Pin::new(io).poll_write(cx, bytes);
        if written.is_pending() {
            self.full_since.get_or_insert_with(Instant::now);
        } else if let Some(since) = self.full_since.take()
            && let Some(link) = self.link.get()
        {
            link.moved(since);
        }
        written
    }
}
