//! Watches a directory by looking at it every second, on systems without inotify.

use std::io;
use std::mem::replace;
use std::path::{Path, PathBuf};
use std::time::Duration;

use attic_node_core::sys::stamp::Stamp;
use tokio::time::{Interval, MissedTickBehavior, interval};

use crate::ui::unix_now;
use crate::unattended::watch::event::{Change, Events};

/// A watch that reports every change as missed events, so that the caller scans the directory.
#[derive(Debug)]
pub(crate) struct DirWatch {
    dir: PathBuf,
    change: Change,
    seen: Vec<Stamp>,
    seen_at: u64,
    ticks: Interval,
}

impl DirWatch {
    /// Watches `dir`. Needs a runtime.
    pub(crate) fn new(dir: &Path, change: Change) -> io::Result<DirWatch> {
        let mut ticks = interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(DirWatch {
            dir: dir.to_owned(),
            change,
            seen: stamps(dir, change)?,
            seen_at: unix_now(),
            ticks,
        })
    }

    /// Waits for a change. Cancel safe.
    pub(crate) async fn next(&mut self) -> io::Result<Events> {
        loop {
            self.ticks.tick().await;
            if let Some(events) = self.try_next()? {
                return Ok(events);
            }
        }
    }

    /// A change that has happened already, if any. Never waits.
    pub(crate) fn try_next(&mut self) -> io::Result<Option<Events>> {
        let since = replace(&mut self.seen_at, unix_now());
        let before = replace(&mut self.seen, stamps(&self.dir, self.change)?);
        Ok((self.seen != before).then(|| Events {
            names: Vec::new(),
            missed_since: Some(since),
        }))
    }
}

fn stamps(dir: &Path, change: Change) -> io::Result<Vec<Stamp>> {
    let entries = dir.read_dir()?;
    match change {
        Change::Removed => Ok(vec![Stamp::of(dir)]),
        Change::Written => entries.map(|entry| Ok(Stamp::of(&entry?.path()))).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_write_and_the_end_of_the_directory_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("queue"), "a").unwrap();
        let mut watch = DirWatch::new(dir.path(), Change::Written).unwrap();
        std::fs::write(dir.path().join("queue"), "ab").unwrap();
        assert!(watch.next().await.unwrap().missed_since.is_some());
        drop(dir);
        let gone = watch.next().await.unwrap_err();
        assert_eq!(gone.kind(), io::ErrorKind::NotFound);
    }
}
