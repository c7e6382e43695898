//! Keeps the traffic statistics that outlast restarts, in `traffic.json`: the total bytes served and work saved, the
//! bytes of each of the last 24 hours, and the savings of each of the last seven days.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::api::health::SubstitutionSavings;
use crate::api::inspect::{HourlyTraffic, SentBytesByOrigin};
use crate::metrics::{Metrics, Origin};
use crate::sys::clock::unix_now;
use crate::sys::file::{FileError, FileSecrecy, read_file, replace_file};

/// The counters that are summed over all runs of the node.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct TrafficTotals {
    /// When counting began, in seconds since 1970, like all times in this file.
    pub(crate) since: u64,
    /// Bytes sent to clients such as Nix, by where the node got them.
    pub(crate) sent: SentBytesByOrigin,
    /// Bytes sent to other members of the cluster from this machine's `/nix/store`.
    pub(crate) served: u64,
    /// Bytes of chunks that were found in `/nix/store`, and so did not have to be uploaded or downloaded.
    pub(crate) reused: u64,
    /// Builds that this machine did not run, because it fetched the outputs from a member that was running them.
    #[serde(default)]
    pub(crate) builds_fetched: u64,
    #[serde(default)]
    pub(crate) build_seconds_saved: u64,
    /// Bytes of downloads that were saved by fetching only the difference to an older NAR.
    #[serde(default)]
    pub(crate) delta_saved: u64,
}

/// The contents of the file.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct TrafficHistory {
    #[serde(flatten)]
    total: TrafficTotals,
    /// The bytes sent in each hour. The key is the number of hours since 1970.
    #[serde(default)]
    hours: BTreeMap<u64, SentBytesByOrigin>,
    /// The builds and downloads that Nix avoided on each day. The key is the number of days since 1970.
    #[serde(default)]
    days: BTreeMap<u64, SubstitutionSavings>,
    /// When counting by days began. It is `None` in the file of an older version, which had no `days`.
    #[serde(default)]
    days_since: Option<u64>,
}

/// Adds this run's metrics to the totals `before_start`. `history` is current, and `saved` is what the file has.
pub(crate) struct TrafficRecorder {
    file: PathBuf,
    before_start: TrafficTotals,
    history: Mutex<TrafficHistory>,
    saved: Mutex<TrafficHistory>,
}

impl TrafficRecorder {
    /// Reads the file. If it is missing or damaged, counting starts now.
    pub(super) fn open(file: PathBuf) -> Self {
        let mut empty = TrafficHistory::default();
        empty.total.since = unix_now();
        let text = read_file(&file).unwrap_or_default();
        let mut history: TrafficHistory = serde_json::from_str(&text).unwrap_or(empty);
        history.days_since.get_or_insert_with(unix_now);
        Self {
            file,
            before_start: history.total,
            saved: Mutex::new(history.clone()),
            history: Mutex::new(history),
        }
    }

    pub(crate) fn total(&self, metrics: &Metrics) -> TrafficTotals {
        let before = &self.before_start;
        let add = u64::saturating_add;
        let sent = |origin| metrics.sent(origin).get();
        let seconds_saved = metrics.builds.saved.get().round() as u64;
        TrafficTotals {
            since: before.since,
            sent: SentBytesByOrigin {
                local: add(before.sent.local, sent(Origin::Local)),
                peers: add(before.sent.peers, sent(Origin::Peer)),
                nix_stores: add(before.sent.nix_stores, sent(Origin::NixStore)),
                bucket: add(before.sent.bucket, sent(Origin::S3)),
                upstreams: add(before.sent.upstreams, sent(Origin::Upstream)),
            },
            served: add(before.served, metrics.nix_store.served_bytes.get()),
            reused: add(before.reused, metrics.nix_store.reused_bytes.get()),
            builds_fetched: add(before.builds_fetched, metrics.builds.fetched.get()),
            build_seconds_saved: add(before.build_seconds_saved, seconds_saved),
            delta_saved: add(before.delta_saved, metrics.delta_saved.get()),
        }
    }

    /// Returns the bytes sent in each of the last 24 hours, oldest first. The last hour contains `now`.
    pub(crate) fn last_day(&self, metrics: &Metrics, now: u64) -> Vec<HourlyTraffic> {
        let hours = self.update_history(metrics, now).hours;
        last_24_hours(now)
            .map(|hour| HourlyTraffic {
                start: hour * HOUR_SECONDS,
                sent: hours.get(&hour).copied().unwrap_or_default(),
            })
            .collect()
    }

    pub(crate) fn add_savings(&self, more: &SubstitutionSavings, now: u64) {
        let days = &mut self.history.lock().days;
        days.retain(|day, _| last_7_days(now).contains(day));
        days.entry(now / DAY_SECONDS).or_default().add(more);
    }

    /// Takes one off the count of avoided builds whose duration is unknown. Call it when one has become known.
    pub(crate) fn remove_untimed_build(&self) {
        let days = &mut self.history.lock().days;
        if let Some(day) = days.values_mut().rfind(|day| day.untimed_builds > 0) {
            day.untimed_builds -= 1;
        }
    }

    /// The sum of the day that `now` is in, and the six before it.
    pub(crate) fn savings(&self, now: u64) -> SubstitutionSavings {
        let history = self.history.lock();
        let week = last_7_days(now);
        let mut sum = SubstitutionSavings::default();
        for (_, day) in history.days.range(week.clone()) {
            sum.add(day);
        }
        let began = history.days_since.unwrap_or(now).min(now);
        sum.since = began.max(week.start() * DAY_SECONDS);
        sum
    }

    /// Writes only if the totals have changed, so an idle disk can sleep. Blocks on the disk.
    pub(crate) fn save(&self, metrics: &Metrics, now: u64) -> Result<(), FileError> {
        let mut saved = self.saved.lock();
        let history = self.update_history(metrics, now);
        if *saved != history {
            let text = serde_json::to_string(&history).expect("plain data");
            replace_file(&self.file, &text, FileSecrecy::Public)?;
            *saved = history;
        }
        Ok(())
    }

    /// Adds the bytes that were sent since the last call to the present hour.
    fn update_history(&self, metrics: &Metrics, now: u64) -> TrafficHistory {
        let mut history = self.history.lock();
        let before = history.total.sent;
        history.total = self.total(metrics);
        let after = history.total.sent;
        if after != before {
            let hours = &mut history.hours;
            hours.retain(|hour, _| last_24_hours(now).contains(hour));
            let hour = hours.entry(now / HOUR_SECONDS).or_default();
            for (sum, added) in [
                (&mut hour.local, after.local - before.local),
                (&mut hour.peers, after.peers - before.peers),
                (&mut hour.nix_stores, after.nix_stores - before.nix_stores),
                (&mut hour.bucket, after.bucket - before.bucket),
                (&mut hour.upstreams, after.upstreams - before.upstreams),
            ] {
                *sum = sum.saturating_add(added);
            }
        }
        history.clone()
    }
}

/// Returns the range in hours since 1970.
fn last_24_hours(now: u64) -> RangeInclusive<u64> {
    let hour = now / HOUR_SECONDS;
    hour.saturating_sub(23)..=hour
}

/// Returns the range in days since 1970.
fn last_7_days(now: u64) -> RangeInclusive<u64> {
    let day = now / DAY_SECONDS;
    day.saturating_sub(6)..=day
}

const HOUR_SECONDS: u64 = 3600;
const DAY_SECONDS: u64 = 24 * HOUR_SECONDS;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const START: u64 = 500_000 * HOUR_SECONDS;

    #[test]
    fn a_file_of_totals_gains_the_last_day_and_stays_readable_as_totals() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("traffic.json");
        let totals = r#"{"since":1,"sent":{"peers":1000},"served":0,"reused":0}"#;
        fs::write(&file, totals).unwrap();
        for hour in 0..30 {
            let metrics = Metrics::new();
            metrics.sent(Origin::Peer).inc_by(hour);
            let traffic = TrafficRecorder::open(file.clone());
            traffic.save(&metrics, START + hour * HOUR_SECONDS).unwrap();
        }
        let totals: TrafficTotals = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        assert_eq!(totals.sent.peers, 1000 + (0..30).sum::<u64>());

        let traffic = TrafficRecorder::open(file);
        assert_eq!(traffic.history.lock().hours.len(), 24);
        let day = traffic.last_day(&Metrics::new(), START + 31 * HOUR_SECONDS);
        let sent: Vec<u64> = day.iter().map(|hour| hour.sent.peers).collect();
        assert_eq!(sent, (8..30).chain([0, 0]).collect::<Vec<u64>>());
    }

    #[test]
    fn savings_are_those_of_the_last_seven_days_and_outlast_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("traffic.json");
        let first = unix_now();
        for day in 0..10 {
            let now = first + day * DAY_SECONDS;
            let traffic = TrafficRecorder::open(file.clone());
            let fetch = SubstitutionSavings {
                builds: 1,
                build_seconds: day,
                ..SubstitutionSavings::default()
            };
            traffic.add_savings(&fetch, now);
            traffic.save(&Metrics::new(), now).unwrap();
        }
        let now = first + 9 * DAY_SECONDS;
        let week = TrafficRecorder::open(file).savings(now);
        assert_eq!((week.builds, week.build_seconds), (7, (3..10).sum()));
        assert_eq!(week.since, (now / DAY_SECONDS - 6) * DAY_SECONDS);
    }

    #[test]
    fn hours_that_pass_without_traffic_write_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("traffic.json");
        let traffic = TrafficRecorder::open(file.clone());
        let metrics = Metrics::new();
        metrics.sent(Origin::Local).inc_by(5);
        assert_eq!(traffic.last_day(&metrics, START)[23].sent.local, 5);
        traffic.save(&metrics, START).unwrap();
        fs::remove_file(&file).unwrap();
        for hour in 0..30 {
            traffic.save(&metrics, START + hour * HOUR_SECONDS).unwrap();
        }
        assert!(!file.exists());
    }
}
