//! Watches a push queue's directory for new entries, so that they can be pushed at once.

use std::io;
use std::path::Path;

#[cfg(target_os = "linux")]
use self::inotify::InotifyWatch;
use self::polling::PollingWatch;

#[cfg(target_os = "linux")]
mod inotify;
mod polling;

#[derive(Debug)]
pub(super) enum QueueWatch {
    #[cfg(target_os = "linux")]
    Inotify(InotifyWatch),
    Polling(PollingWatch),
}

impl QueueWatch {
    /// Watches `dir`. Polls if the system has no inotify, or this user has reached its limits. Needs a runtime.
    pub(super) fn new(dir: &Path) -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        if let Ok(watch) = InotifyWatch::new(dir) {
            return Ok(Self::Inotify(watch));
        }
        PollingWatch::new(dir).map(Self::Polling)
    }

    /// Waits until paths may have been queued since the last call. Cancel safe.
    ///
    /// **Errors**: [`io::ErrorKind::NotFound`] when the directory is gone.
    pub(super) async fn next(&mut self) -> io::Result<()> {
        match self {
            #[cfg(target_os = "linux")]
            Self::Inotify(watch) => watch.next().await,
            Self::Polling(watch) => watch.next().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn removed_directory_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let mut watch = QueueWatch::new(dir.path()).unwrap();
        drop(dir);
        let gone = watch.next().await.unwrap_err();
        assert_eq!(gone.kind(), io::ErrorKind::NotFound);
    }
}
