//! The handle through which a client, a peer or a background job uses a shared download and keeps it running.

use std::ops::Deref;
use std::sync::Arc;

use crate::fetch::download::active::Download;
use crate::fetch::download::spec::DownloadPurpose;

/// Keeps a download running for one user. Dropping a handle does not affect the other handles.
pub(crate) struct DownloadHandle {
    pub(super) download: Arc<Download>,
    pub(super) purpose: DownloadPurpose,
}

impl DownloadHandle {
    /// Opens a handle. The caller must have another handle or hold the lock of the table of downloads, because a
    /// download without handles may otherwise end at the same time.
    pub(super) fn new(download: Arc<Download>, purpose: DownloadPurpose) -> Self {
        // Storing NARs pauses while clients are active. Peers and jobs make it urgent instead, which skips that pause.
        if purpose.is_for_client() {
            download.storage.record_client_activity();
        }
        download.update(|state| {
            state.handles.push(purpose);
            state.handles_opened += 1;
            state.is_urgent |= !purpose.is_for_client();
        });
        Self { download, purpose }
    }

    /// Opens another handle, for a client that has requested the NAR.
    pub(crate) fn clone_for_client(&self) -> Self {
        Self::new(self.download(), DownloadPurpose::Client)
    }

    /// Lets the download end with its last handle, without waiting for a client to reconnect.
    pub(crate) fn give_up(self) {
        self.update(|state| state.readers_given_up = state.readers_opened);
    }

    /// Returns the download. Unlike the handle, the returned reference does not keep it running.
    pub(crate) fn download(&self) -> Arc<Download> {
        Arc::clone(&self.download)
    }
}

impl Deref for DownloadHandle {
    type Target = Download;

    fn deref(&self) -> &Download {
        &self.download
    }
}

impl Drop for DownloadHandle {
    fn drop(&mut self) {
        self.download.update(|state| {
            let handles = &mut state.handles;
            let index = handles.iter().position(|purpose| *purpose == self.purpose);
            handles.swap_remove(index.expect("`new` has added it"));
        });
    }
}
