//! Detects whether systemd or launchd runs this machine's services, and queries their properties and start times.

use std::time::{Duration, SystemTime};

use attic_node_core::sys::service_manager::{is_launchd, is_systemd};
use rustix::time::{ClockId, clock_gettime};

use crate::machine::changes::output_of;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServiceManager {
    Systemd,
    Launchd,
}

impl ServiceManager {
    pub(crate) fn find() -> Option<Self> {
        if is_systemd() {
            return Some(Self::Systemd);
        }
        is_launchd().then_some(Self::Launchd)
    }
}

/// `None` without systemd.
pub(super) fn unit_property(unit: &str, name: &str) -> Option<String> {
    if ServiceManager::find()? != ServiceManager::Systemd {
        return None;
    }
    output_of(&format!("systemctl show --value --property {name} {unit}"))
}

/// When systemd last started the unit.
pub(super) fn unit_started_at(unit: &str) -> Option<SystemTime> {
    let micros = unit_property(unit, "ExecMainStartTimestampMonotonic")?;
    let started = Duration::from_micros(micros.parse().ok()?);
    let now = Duration::try_from(clock_gettime(ClockId::Monotonic)).ok()?;
    SystemTime::now().checked_sub(now.checked_sub(started)?)
}

/// When launchd started the job, or up to two seconds later. The age that Apple's `ps` prints can be up to a second too
/// high, so a second is added: a file that was written just before the start must not seem newer.
pub(super) fn job_started_at(job: &str) -> Option<SystemTime> {
    let printed = output_of(&format!("launchctl print system/{job}"))?;
    let pid = printed
        .lines()
        .find_map(|line| line.trim().strip_prefix("pid = "))?;
    let pid: u32 = pid.parse().ok()?;
    let age = output_of(&format!("ps -o etime= -p {pid}"))?;
    (SystemTime::now() + Duration::from_secs(1)).checked_sub(parse_age(&age)?)
}

/// **Shape**: `[[days-]hours:]minutes:seconds`, as POSIX has it for `ps`.
fn parse_age(text: &str) -> Option<Duration> {
    let mut seconds = 0;
    for (number, unit) in text.rsplit(['-', ':']).zip([1, 60, 3600, 86_400]) {
        seconds += unit * number.parse::<u64>().ok()?;
    }
    Some(Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_of_a_process_may_have_hours_and_days() {
        let seconds = |text| parse_age(text).map(|age| age.as_secs());
        assert_eq!(seconds("01:02"), Some(62));
        assert_eq!(seconds("2-01:00:09"), Some(2 * 86_400 + 3609));
        assert_eq!(seconds(""), None);
    }
}
