//! Formats the build time and the downloads that the cache has saved, for `status` and `peers`.

use attic_node_core::api::health::SubstitutionSavings;

use crate::format::{bytes, count, date, elapsed};

/// Returns the text after the label "Saved". The build time is a lower bound if that of some builds is unknown.
pub(crate) fn line(savings: &SubstitutionSavings) -> String {
    let since = date(savings.since);
    let mut parts = Vec::new();
    if savings.builds > 0 {
        let builds = count(savings.builds, "build");
        let time = elapsed(savings.build_seconds);
        parts.push(match savings.untimed_builds {
            0 => format!("{builds} ({time} of build time)"),
            untimed if untimed == savings.builds => {
                format!("{builds} (build time unknown, so at least {time})")
            }
            _ => format!("{builds} (at least {time} of build time)"),
        });
    }
    if savings.bytes > 0 {
        parts.push(format!(
            "{} of unpacked paths that did not come from the internet",
            bytes(savings.bytes)
        ));
    }
    if parts.is_empty() {
        format!("nothing yet, since {since}")
    } else {
        format!("{}, since {since}", parts.join(" and "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_a_lower_bound_if_a_build_has_none() {
        let mut savings = SubstitutionSavings {
            builds: 2,
            build_seconds: 90,
            ..SubstitutionSavings::default()
        };
        assert!(line(&savings).starts_with("2 builds (1 min 30 s of build time), since 1970"));
        savings.untimed_builds = 1;
        assert!(line(&savings).starts_with("2 builds (at least 1 min 30 s of build time)"));
    }
}
