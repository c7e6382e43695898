//! Collects counters and samples during a simulated run, and computes the reported figures from them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::content::NarIndex;
use crate::download::HostDownload;
use crate::host::HostTraffic;
use crate::index::HostIndex;
use crate::liveness::PING_EVERY;
use crate::scenario::FIGURES;

/// Counters and samples.
#[derive(Debug, Default)]
pub(crate) struct RunMeasurements {
    hosts: usize,
    pub(crate) duplicates: u64,
    pub(crate) bans: u64,
    pub(crate) gossiped: u64,
    pushed_at: BTreeMap<NarIndex, Duration>,
    removed_at: BTreeMap<NarIndex, Duration>,
    /// Which hosts have shown a NAR.
    shown: BTreeMap<NarIndex, Vec<bool>>,
    visible: Vec<Duration>,
    hidden: Vec<Duration>,
    orders: BTreeMap<HostIndex, RequestedFetches>,
    downloads: DownloadTotals,
    measured_from: Duration,
    /// Hosts' traffic when measuring began.
    base: Vec<HostTraffic>,
    pub(crate) heal: Option<PartitionHeal>,
    pub(crate) settled: Option<(Duration, Duration)>,
}

/// The fetches requested by one host's clients.
#[derive(Debug)]
struct RequestedFetches {
    since: Duration,
    left: BTreeSet<NarIndex>,
    nars: Vec<NarIndex>,
    ended: Option<Duration>,
}

/// Sums over the finished downloads.
#[derive(Debug, Default)]
struct DownloadTotals {
    arrived: u64,
    hedged: u64,
    failed: u64,
    reader_waits: Vec<Duration>,
}

/// The end of the last partition.
#[derive(Debug)]
pub(crate) struct PartitionHeal {
    pub(crate) at: Duration,
    /// Log bytes that the hosts lacked.
    pub(crate) missing: u64,
    pub(crate) base: Vec<HostTraffic>,
}

/// Inputs to the figures other than the measurements.
pub(crate) struct FigureInputs<'a> {
    pub(crate) now: Duration,
    pub(crate) traffic: &'a [HostTraffic],
    /// Connections of all hosts.
    pub(crate) links: usize,
    /// Bytes of each NAR.
    pub(crate) lens: Vec<u64>,
    /// Bytes per second each host can receive.
    pub(crate) rates: Vec<u64>,
}

impl RunMeasurements {
    pub(crate) fn new(hosts: usize) -> RunMeasurements {
        RunMeasurements {
            hosts,
            base: vec![HostTraffic::default(); hosts],
            ..RunMeasurements::default()
        }
    }

    pub(crate) fn measure_from(&mut self, now: Duration, traffic: Vec<HostTraffic>) {
        self.measured_from = now;
        self.base = traffic;
        self.visible.clear();
        self.hidden.clear();
        self.orders.clear();
        self.downloads = DownloadTotals::default();
    }

    pub(crate) fn record_push(&mut self, now: Duration, nar: NarIndex) {
        self.pushed_at.insert(nar, now);
        self.shown.insert(nar, vec![false; self.hosts]);
    }

    pub(crate) fn record_removal(&mut self, now: Duration, nar: NarIndex) {
        self.removed_at.entry(nar).or_insert(now);
    }

    pub(crate) fn record_visible(
        &mut self,
        now: Duration,
        at: HostIndex,
        nar: NarIndex,
        shows: bool,
    ) {
        if !shows {
            let removed = self.removed_at.get(&nar);
            self.hidden.extend(removed.map(|removed| now - *removed));
        } else if let Some(shown) = self.shown.get_mut(&nar)
            && !std::mem::replace(&mut shown[at], true)
            && self.pushed_at[&nar] >= self.measured_from
        {
            self.visible.push(now - self.pushed_at[&nar]);
        }
    }

    pub(crate) fn record_fetch_request(&mut self, at: Duration, by: HostIndex, nars: &[NarIndex]) {
        let order = RequestedFetches {
            since: at,
            left: nars.iter().copied().collect(),
            nars: nars.to_vec(),
            ended: None,
        };
        self.orders.entry(by).or_insert(order);
    }

    pub(crate) fn download_ended(&mut self, download: &HostDownload, complete: bool) {
        self.downloads.arrived += download.fetch.stats().arrived;
        self.downloads.hedged += download.fetch.stats().hedged;
        self.downloads.failed += u64::from(!complete);
        self.downloads.reader_waits.push(download.reader_wait);
    }

    /// Marks a requested NAR as present on a host.
    pub(crate) fn record_fetched(&mut self, now: Duration, at: HostIndex, nar: NarIndex) {
        if let Some(order) = self.orders.get_mut(&at) {
            order.left.remove(&nar);
            if order.left.is_empty() {
                order.ended.get_or_insert(now);
            }
        }
    }

    /// Times from pushes until a host showed the path, milliseconds, ascending.
    pub(crate) fn visible_millis(&self) -> Vec<f64> {
        sorted(self.visible.iter().map(millis))
    }

    /// Fetch time divided by the ideal time, per finished host, ascending.
    pub(crate) fn completions(&self, sums: &FigureInputs<'_>) -> Vec<f64> {
        let finished = self.orders.iter().filter_map(|(at, order)| {
            let took = order.ended?.saturating_sub(order.since);
            let bytes: u64 = order.nars.iter().map(|nar| sums.lens[*nar]).sum();
            let ideal = bytes as f64 / sums.rates[*at] as f64;
            (ideal > 0.0).then(|| took.as_secs_f64() / ideal)
        });
        sorted(finished)
    }

    /// All figures by name, omitting figures without data.
    pub(crate) fn figures(&self, sums: &FigureInputs<'_>) -> BTreeMap<String, f64> {
        let mut figures = BTreeMap::new();
        let mut put = |name: &str, value: Option<f64>| {
            debug_assert!(FIGURES.contains(&name));
            if let Some(value) = value {
                figures.insert(name.to_owned(), value);
            }
        };
        let completions = self.completions(sums);
        put("completion_p50", percentile(&completions, 0.5));
        put("completion_p99", percentile(&completions, 0.99));
        put("completion_max", completions.last().copied());
        let pushed: u64 = sums.lens.iter().sum();
        let downloads = &self.downloads;
        if !downloads.reader_waits.is_empty() {
            let chunks = |base| sums.bytes_since(base, |traffic| traffic.chunks);
            put("first_holder_sent", ratio(chunks(&self.base[..1]), pushed));
            put("hedged_share", ratio(downloads.hedged, downloads.arrived));
            let sent = chunks(&self.base);
            put("sent_by_needed", ratio(sent, downloads.arrived));
            let waits = sorted(downloads.reader_waits.iter().map(millis));
            put("reader_wait_p99_ms", percentile(&waits, 0.99));
            put("failed_fetches", Some(downloads.failed as f64));
        }
        let visible = self.visible_millis();
        put("visible_p50_ms", percentile(&visible, 0.5));
        put("visible_p99_ms", percentile(&visible, 0.99));
        put("visible_max_ms", visible.last().copied());
        let hidden = sorted(self.hidden.iter().map(millis));
        put("hidden_p99_ms", percentile(&hidden, 0.99));
        let gossip = sums.bytes_since(&self.base, |traffic| traffic.gossip);
        let pushes = self.pushed_at.values();
        let measured = pushes.filter(|at| **at >= self.measured_from);
        let paths = measured.count() as u64 * self.hosts as u64;
        put("gossip_bytes_per_path", ratio(gossip, paths));
        put("control_bytes_per_second", self.control_traffic(sums));
        put("bans", Some(self.bans as f64));
        let came = self.gossiped.max(1);
        put("gossip_duplicates", ratio(self.duplicates, came));
        if let Some((from, settled)) = self.settled {
            put("settled_seconds", Some((settled - from).as_secs_f64()));
            if let Some(heal) = &self.heal {
                let took = settled.saturating_sub(heal.at);
                put("heal_seconds", Some(took.as_secs_f64()));
                let sent = sums.bytes_since(&heal.base, |traffic| traffic.gossip + traffic.sync);
                put("heal_bytes", ratio(sent, heal.missing));
                let excess = sent as f64 - 2.0 * heal.missing as f64;
                put("heal_excess_kib", Some(excess / self.hosts as f64 / 1024.0));
            }
        }
        figures
    }

    /// Control traffic in bytes per second and host.
    fn control_traffic(&self, sums: &FigureInputs<'_>) -> Option<f64> {
        let seconds = sums.now.saturating_sub(self.measured_from).as_secs_f64();
        let sent = sums.bytes_since(&self.base, |traffic| traffic.gossip + traffic.sync);
        let links = sums.links as f64 / self.hosts as f64;
        let pings = links * PING_BYTES / PING_EVERY.as_secs_f64();
        (seconds > 0.0).then(|| sent as f64 / seconds / self.hosts as f64 + pings)
    }
}

impl FigureInputs<'_> {
    /// Bytes of one kind that the hosts in `base` have sent since then.
    fn bytes_since(&self, base: &[HostTraffic], kind: fn(&HostTraffic) -> u64) -> u64 {
        let pairs = self.traffic.iter().zip(base);
        pairs.map(|(now, base)| kind(now) - kind(base)).sum()
    }
}

fn millis(time: &Duration) -> f64 {
    time.as_secs_f64() * 1_000.0
}

fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_unstable_by(f64::total_cmp);
    values
}

/// The nearest-rank percentile of sorted values; `share` is in 0..=1.
pub(crate) fn percentile(ascending: &[f64], share: f64) -> Option<f64> {
    let last = ascending.len().checked_sub(1)?;
    let at = (ascending.len() as f64 * share).ceil() as usize;
    Some(ascending[at.saturating_sub(1).min(last)])
}

fn ratio(part: u64, total: u64) -> Option<f64> {
    (total > 0).then(|| part as f64 / total as f64)
}

/// Bytes of a ping and its response, including noise, yamux, TCP and IP overhead.
const PING_BYTES: f64 = 2.0 * 120.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_values_that_occurred() {
        let hundred: Vec<f64> = (1..=100).map(f64::from).collect();
        for (share, value) in [(0.5, 50.0), (0.99, 99.0), (1.0, 100.0), (0.0, 1.0)] {
            assert_eq!(percentile(&hundred, share), Some(value));
        }
        assert_eq!(percentile(&[7.0], 0.5), Some(7.0));
        assert_eq!(percentile(&[], 0.5), None);
    }
}
