//! Shortens the output of `status` to fit the terminal, so that its headline stays in view. Does no I/O.

use attic_node_core::api::inspect::{Problem, Severity};

use crate::doctor::describe;
use crate::ui::terminal_size::TerminalSize;

pub(super) struct StatusScreen<'a> {
    pub(super) headline: String,
    /// Sorted with the worst first.
    pub(super) problems: &'a [Problem],
    /// If the screen is too small, the last fields are left out first.
    pub(super) fields: Vec<StatusField>,
}

pub(super) type StatusField = (&'static str, String);

impl StatusScreen<'_> {
    /// Returns the lines to print. Leaves one row each for the command and the next prompt.
    pub(super) fn fit(&self, screen: TerminalSize) -> Vec<String> {
        let mut rows = screen.rows.saturating_sub(2).max(1);
        if self.problems.iter().all(is_notice) {
            rows = rows.min(HEALTHY_ROWS);
        }
        let mut lines = screen.wrap("", &self.headline);
        let mut full = lines.clone();
        for problem in self.problems {
            full.extend(problem_lines(screen, problem, usize::MAX));
        }
        full.extend(self.field_lines(screen, usize::MAX).concat());
        if full.len() <= rows {
            return full;
        }
        let footer = screen.wrap("", "Shortened; add `| less` to see all.");
        let free_rows = rows.saturating_sub(footer.len());
        lines.extend(self.problems_within(screen, free_rows.saturating_sub(lines.len())));
        for field in self.field_lines(screen, CLIPPED_ROWS) {
            if lines.len() + field.len() > free_rows {
                break;
            }
            lines.extend(field);
        }
        lines.extend(footer);
        lines.truncate(rows);
        lines
    }

    /// Fits the problems into `rows`, by cutting them to one line each: all notices, and then the least severe of the
    /// others, but never the worst.
    fn problems_within(&self, screen: TerminalSize, rows: usize) -> Vec<String> {
        let lines = |problem: &Problem| problem_lines(screen, problem, CLIPPED_ROWS);
        let mut blocks: Vec<_> = self.problems.iter().map(lines).collect();
        for (at, problem) in self.problems.iter().enumerate().rev() {
            let is_crowded = blocks.iter().map(Vec::len).sum::<usize>() + FIELD_ROWS > rows;
            if is_notice(problem) || (at > 0 && is_crowded) {
                blocks[at] = screen.clip(blocks[at].clone(), 1);
            }
        }
        screen.clip(blocks.concat(), rows)
    }

    /// The lines of each field. The first field begins with a blank line.
    fn field_lines(&self, screen: TerminalSize, rows_max: usize) -> Vec<Vec<String>> {
        let labels = self.fields.iter().map(|(label, _)| label.len());
        let indent = labels.max().unwrap_or(0) + 2;
        let mut fields: Vec<_> = self
            .fields
            .iter()
            .map(|(label, text)| {
                screen.clip(screen.wrap(&format!("{label:indent$}"), text), rows_max)
            })
            .collect();
        if let Some(first) = fields.first_mut() {
            first.insert(0, String::new());
        }
        fields
    }
}

fn is_notice(problem: &Problem) -> bool {
    problem.severity == Severity::Notice
}

/// Wraps a problem: its mark and finding, cut to `rows_max` rows, and below them the hint, which is never cut.
fn problem_lines(screen: TerminalSize, problem: &Problem, rows_max: usize) -> Vec<String> {
    let described = describe(problem);
    let (mark, finding) = described[0].split_once(' ').unwrap_or_default();
    let mut lines = screen.clip(screen.wrap(&format!("{mark} "), finding), rows_max);
    for hint in &described[1..] {
        lines.extend(screen.wrap("   ", hint));
    }
    lines
}

/// The most rows for a node without errors and warnings, whose status should be read at a glance.
const HEALTHY_ROWS: usize = 12;
/// The rows that one text may take, if the full output does not fit.
const CLIPPED_ROWS: usize = 2;
/// The rows of fields that take precedence over the hints of lesser problems.
const FIELD_ROWS: usize = 4;

#[cfg(test)]
mod tests {
    use attic_node_core::api::inspect::Severity::{Notice, Warning};

    use super::*;
    use crate::ui::terminal_size::width;

    #[test]
    fn a_healthy_node_takes_twelve_lines_at_most_and_notices_yield_to_fields() {
        let hint = "That is fine. ".repeat(8);
        let summary = StatusScreen {
            headline: "healthy".to_owned(),
            problems: &[Notice.of("One member is away", "desk", hint)],
            fields: vec![("Disk", "1 GiB".to_owned()); 8],
        };
        let lines = summary.fit(TerminalSize {
            columns: 80,
            rows: 50,
        });
        assert_eq!(lines.len(), 12, "{lines:#?}");
        assert!(lines[1].contains("One member is away: desk"));
        assert_eq!(lines.concat().matches("Disk  1 GiB").count(), 8);
        assert!(lines[11].starts_with("Shortened"));
    }

    #[test]
    fn headline_and_first_hint_stay_in_view_however_much_is_wrong() {
        let names = "a-laptop-with-a-long-name, ".repeat(40);
        for number in [1, 5, 15, 40] {
            let summary = StatusScreen {
                headline: "verdict".to_owned(),
                problems: &vec![Warning.of("Members are away", &names, "Start them."); number],
                fields: vec![("Upstream", "x".repeat(200)); 12],
            };
            let lines = summary.fit(TerminalSize {
                columns: 80,
                rows: 24,
            });
            assert!(lines.len() <= 22, "{lines:#?}");
            assert!(lines.iter().all(|line| width(line) <= 80), "{lines:#?}");
            assert_eq!(lines[0], "verdict");
            assert_eq!(lines[3], "   Start them.");
            assert_eq!(lines.concat().matches("are away").count(), number.min(18));
            assert!(lines.last().unwrap().starts_with("Shortened"));
            assert_eq!(
                summary
                    .fit(TerminalSize {
                        columns: 1,
                        rows: 1
                    })
                    .len(),
                1
            );
        }
    }
}
