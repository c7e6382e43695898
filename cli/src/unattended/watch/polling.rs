//! Watches a push queue by polling its directory every second, on systems without inotify.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use attic_node_core::sys::stamp::FileStamp;
use tokio::time::{Instant, sleep_until};

#[derive(Debug)]
pub(crate) struct PollingWatch {
    dir: PathBuf,
    /// The state of the directory's files at the last poll.
    stamps: Vec<FileStamp>,
    next_poll: Instant,
}

impl PollingWatch {
    /// Watches `dir`. Blocks on the disk.
    pub(super) fn new(dir: &Path) -> io::Result<Self> {
        Ok(Self {
            dir: dir.to_owned(),
            stamps: stamps_in(dir)?,
            next_poll: Instant::now() + INTERVAL,
        })
    }

    /// Waits for a change of any file, since new entries may have been renamed since the last poll. Cancel safe.
    pub(super) async fn next(&mut self) -> io::Result<()> {
        loop {
            sleep_until(self.next_poll).await;
            self.next_poll = Instant::now() + INTERVAL;
            let stamps = stamps_in(&self.dir)?;
            if stamps != self.stamps {
                self.stamps = stamps;
                return Ok(());
            }
        }
    }
}

fn stamps_in(dir: &Path) -> io::Result<Vec<FileStamp>> {
    dir.read_dir()?
        .map(|entry| Ok(FileStamp::of(&entry?.path())))
        .collect()
}

const INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::fs;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_write_is_reported_once_and_so_is_the_end_of_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("queue"), "a").unwrap();
        let mut watch = PollingWatch::new(dir.path()).unwrap();
        fs::write(dir.path().join("queue"), "ab").unwrap();
        watch.next().await.unwrap();
        assert!(timeout(INTERVAL * 3, watch.next()).await.is_err());
        drop(dir);
        let gone = watch.next().await.unwrap_err();
        assert_eq!(gone.kind(), io::ErrorKind::NotFound);
    }
}
