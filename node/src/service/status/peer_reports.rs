//! Caches the health reports that an administrator requests from the other members, and tracks pending requests.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use parking_lot::Mutex;

use crate::api::health::HealthReport;

/// For each member, its latest report and whether a request is pending. `status/health_reports.rs` fills it.
#[derive(Default)]
pub(crate) struct PeerHealthReports(Mutex<BTreeMap<NodeId, PeerReportSlot>>);

#[derive(Default)]
struct PeerReportSlot {
    is_awaited: bool,
    /// With the time of its arrival.
    latest: Option<(Instant, HealthReport)>,
}

impl PeerHealthReports {
    /// Marks a request as pending. Returns false if one already is, so that a silent member is waited for only once.
    pub(crate) fn begin_request(&self, node: NodeId) -> bool {
        let mut entries = self.0.lock();
        !std::mem::replace(&mut entries.entry(node).or_default().is_awaited, true)
    }

    /// Ends a request with the member's report, or with `None` if it failed. Also drops the reports that are too old.
    pub(crate) fn end_request(&self, node: NodeId, report: Option<HealthReport>) {
        let mut entries = self.0.lock();
        let entry = PeerReportSlot {
            is_awaited: false,
            latest: report.map(|report| (Instant::now(), report)),
        };
        entries.insert(node, entry);
        entries.retain(|_, entry| entry.is_awaited || entry.recent(KEPT_FOR).is_some());
    }

    pub(crate) fn latest_report(&self, node: &NodeId) -> Option<HealthReport> {
        self.0.lock().get(node)?.recent(AGE_MAX).cloned()
    }

    /// Whether the last report had problems. It may be old, since a slow member's arrives only after each scrape.
    pub(crate) fn has_reported_problems(&self, node: &NodeId) -> bool {
        let entries = self.0.lock();
        let report = entries.get(node).and_then(|entry| entry.recent(KEPT_FOR));
        report.is_some_and(|report| !report.problems.is_empty())
    }
}

impl PeerReportSlot {
    fn recent(&self, age_max: Duration) -> Option<&HealthReport> {
        let (at, report) = self.latest.as_ref()?;
        (at.elapsed() < age_max).then_some(report)
    }
}

/// Reports are listed for this long, so that one that came too late for one listing serves the next.
const AGE_MAX: Duration = Duration::from_secs(15);
/// Longer than the usual intervals between two scrapes of the metrics.
const KEPT_FOR: Duration = Duration::from_mins(10);
