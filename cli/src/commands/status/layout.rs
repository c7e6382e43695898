//! Shortens the output of `status` to fit the terminal, so that its headline stays in view. Does no I/O.

use attic_node_core::api::inspect::Problem;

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
        let rows = screen.rows.saturating_sub(2).max(1);
        let mut lines = screen.wrap("", &self.headline);
        let mut full = lines.clone();
        for problem in self.problems {
            full.extend(problem_lines(screen, problem, usize::MAX));
        }
        full.extend(self.field_lines(screen, usize::MAX).concat());
        if full.len() <= rows {
            return full;
        }
        let footer = screen.wrap("", "Shortened to fit the screen; add `| less` to see all.");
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

    /// Fits the problems into `rows`, by cutting them to one line each, the least severe first, but never the worst.
    fn problems_within(&self, screen: TerminalSize, rows: usize) -> Vec<String> {
        let lines = |problem: &Problem| problem_lines(screen, problem, CLIPPED_ROWS);
        let mut blocks: Vec<_> = self.problems.iter().map(lines).collect();
        for at in (1..blocks.len()).rev() {
            if blocks.iter().map(Vec::len).sum::<usize>() + FIELD_ROWS > rows {
                blocks[at] = screen.clip(blocks[at].clone(), 1);
            }
        }
        screen.clip(blocks.concat(), rows)
    }

    /// The lines of each field. The first field begins with a blank line.
    fn field_lines(&self, screen: TerminalSize, rows_max: usize) -> Vec<Vec<String>> {
        let mut fields: Vec<_> = self
            .fields
            .iter()
            .map(|(label, text)| screen.clip(screen.wrap(&format!("{label:17}"), text), rows_max))
            .collect();
        if let Some(first) = fields.first_mut() {
            first.insert(0, String::new());
        }
        fields
    }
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

/// The rows that one text may take, if the full output does not fit.
const CLIPPED_ROWS: usize = 2;
/// The rows of fields that take precedence over the hints of lesser problems.
const FIELD_ROWS: usize = 4;

#[cfg(test)]
mod tests {
    use attic_node_core::api::inspect::Severity::Warning;

    use super::*;
    use crate::ui::terminal_size::width;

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
