//! The bytes that the node has served and the work that it has saved, over all its runs.

use std::path::PathBuf;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::api::insight::SentBytes;
use crate::metrics::{Metrics, Origin};
use crate::sys::clock::unix_now;
use crate::sys::data_dir::{FileError, Secrecy, read_file, replace_file};

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Traffic {
    /// When counting began.
    pub(crate) since: u64,
    pub(crate) sent: SentBytes,
    /// Sent to members from the Nix store.
    pub(crate) served: u64,
    /// Taken from the Nix store as chunks.
    pub(crate) reused: u64,
    /// Builds that were fetched from their builder.
    #[serde(default)]
    pub(crate) builds_fetched: u64,
    #[serde(default)]
    pub(crate) build_seconds_saved: u64,
    /// Bytes of downloads that deltas saved.
    #[serde(default)]
    pub(crate) delta_saved: u64,
}

pub(crate) struct TrafficFile {
    file: PathBuf,
    before_start: Traffic,
    saved: Mutex<Traffic>,
}

impl TrafficFile {
    /// Counts from now if the file is missing or damaged.
    pub(super) fn open(file: PathBuf) -> TrafficFile {
        let saved = read_file(&file)
            .ok()
            .and_then(|text| serde_json::from_str(&text).ok());
        let before_start = saved.unwrap_or(Traffic {
            since: unix_now(),
            ..Traffic::default()
        });
        TrafficFile {
            file,
            before_start,
            saved: Mutex::new(before_start),
        }
    }

    pub(crate) fn total(&self, metrics: &Metrics) -> Traffic {
        let Traffic {
            since,
            sent,
            served,
            reused,
            builds_fetched,
            build_seconds_saved,
            delta_saved,
        } = self.before_start;
        let add = |before: u64, origin| before.saturating_add(metrics.sent(origin).get());
        Traffic {
            since,
            sent: SentBytes {
                local: add(sent.local, Origin::Local),
                peers: add(sent.peers, Origin::Peer),
                nix_stores: add(sent.nix_stores, Origin::NixStore),
                bucket: add(sent.bucket, Origin::S3),
                upstreams: add(sent.upstreams, Origin::Upstream),
            },
            served: served.saturating_add(metrics.nix_store.served_bytes.get()),
            reused: reused.saturating_add(metrics.nix_store.reused_bytes.get()),
            builds_fetched: builds_fetched.saturating_add(metrics.builds.fetched.get()),
            build_seconds_saved: build_seconds_saved
                .saturating_add(metrics.builds.saved.get().round() as u64),
            delta_saved: delta_saved.saturating_add(metrics.delta_saved.get()),
        }
    }

    /// Writes the totals if they have changed. Blocks on the disk.
    pub(crate) fn save(&self, metrics: &Metrics) -> Result<(), FileError> {
        let mut saved = self.saved.lock();
        let total = self.total(metrics);
        if *saved != total {
            let text = serde_json::to_string(&total).expect("plain data");
            replace_file(&self.file, &text, Secrecy::Public)?;
            *saved = total;
        }
        Ok(())
    }
}
