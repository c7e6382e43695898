//! A claim on a download.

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
    /// Call only under the lock of the table, which also guards the end of unused downloads.
    pub(super) fn new(download: Arc<Download>, purpose: Purpose) -> Handle {
        if purpose == Purpose::Client {
            download.storage.note_client();
        }
        download.update(|state| {
            state.handles.push(purpose);
            state.handles_opened += 1;
            state.is_urgent |= purpose != Purpose::Client;
        });
        Handle { download, purpose }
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
