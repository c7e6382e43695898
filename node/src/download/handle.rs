//! A handle to a download.

use std::ops::Deref;
use std::sync::Arc;

use crate::download::active::Download;
use crate::download::spec::Purpose;

/// Keeps a download running. Dropping it does not affect the other handles.
pub(crate) struct Handle {
    pub(super) download: Arc<Download>,
    pub(super) purpose: Purpose,
}

impl Handle {
    /// Call only beside another handle, or under the lock of the table, which guards the end of
    /// unused downloads.
    pub(super) fn new(download: Arc<Download>, purpose: Purpose) -> Handle {
        if purpose.is_for_client() {
            download.storage.note_client();
        }
        download.update(|state| {
            state.handles.push(purpose);
            state.handles_opened += 1;
            state.is_urgent |= !purpose.is_for_client();
        });
        Handle { download, purpose }
    }

    /// Another handle, for a client that has asked for the NAR.
    pub(crate) fn for_client(&self) -> Handle {
        Handle::new(self.download(), Purpose::Client)
    }

    /// Lets the download end with its last handle, without waiting for a client to reconnect.
    pub(crate) fn give_up(self) {
        self.update(|state| state.readers_given_up = state.readers_opened);
    }

    /// The download, which this does not keep running.
    pub(crate) fn download(&self) -> Arc<Download> {
        Arc::clone(&self.download)
    }
}

impl Deref for Handle {
    type Target = Download;

    fn deref(&self) -> &Download {
        &self.download
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.download.update(|state| {
            let index = state
                .handles
                .iter()
                .position(|purpose| *purpose == self.purpose);
            state
                .handles
                .swap_remove(index.expect("`new` has added it"));
        });
    }
}
