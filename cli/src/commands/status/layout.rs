//! Shortens the output of `status` to fit the terminal, so that its headline stays in view. Does no I/O.

use attic_node_core::api::inspect::Problem;

use crate::doctor::describe;
use crate::ui::screen::Screen;

pub(super) struct Summary<'a> {
    pub(super) verdict: String,
    /// Sorted with the worst first.
    pub(super) problems: &'a [Problem],
    /// If the screen is too small, the last fields are left out first.
    pub(super) facts: Vec<Fact>,
}

/// A label and its text.
pub(super) type Fact = (&'static str, String);

impl Summary<'_> {
    /// Returns the lines to print. Leaves one row each for the command and the next prompt.
    pub(super) fn fit(&self, screen: Screen) -> Vec<String> {
        let rows = screen.rows.saturating_sub(2).max(1);
        let mut lines = screen.wrap("", &self.verdict);
        let mut whole = lines.clone();
        for problem in self.problems {
            whole.extend(problem_lines(screen, problem, usize::MAX));
        }
        whole.extend(self.fact_lines(screen, usize::MAX).concat());
        if whole.len() <= rows {
            return whole;
        }
        let footer = screen.wrap("", "Shortened to fit the screen; add `| less` to see all.");
        let room = rows.saturating_sub(footer.len());
        lines.extend(self.problems_within(screen, room.saturating_sub(lines.len())));
        for fact in self.fact_lines(screen, CLIPPED_ROWS) {
            if lines.len() + fact.len() > room {
                break;
            }
            lines.extend(fact);
        }
        lines.extend(footer);
        lines.truncate(rows);
        lines
    }

    /// Gives each problem one line, and uses the remaining rows for the hints of the worst ones.
    fn problems_within(&self, screen: Screen, rows: usize) -> Vec<String> {
        let mut blocks: Vec<_> = self
            .problems
            .iter()
            .map(|problem| problem_lines(screen, problem, CLIPPED_ROWS))
            .collect();
        for at in (1..blocks.len()).rev() {
            if blocks.iter().map(Vec::len).sum::<usize>() + FACT_ROWS > rows {
                blocks[at] = screen.clip(blocks[at].clone(), 1);
            }
        }
        screen.clip(blocks.concat(), rows)
    }

    /// The lines of each field. The first field begins with a blank line.
    fn fact_lines(&self, screen: Screen, rows_max: usize) -> Vec<Vec<String>> {
        let mut facts: Vec<_> = self
            .facts
            .iter()
            .map(|(label, text)| screen.clip(screen.wrap(&format!("{label:17}"), text), rows_max))
            .collect();
        if let Some(first) = facts.first_mut() {
            first.insert(0, String::new());
        }
        facts
    }
}

/// `rows_max` limits the title and the detail. The hint is never cut.
fn problem_lines(screen: Screen, problem: &Problem, rows_max: usize) -> Vec<String> {
    let [finding, remedy] = describe(problem);
    let (mark, finding) = finding.split_once(' ').unwrap_or_default();
    let mut lines = screen.clip(screen.wrap(&format!("{mark} "), finding), rows_max);
    lines.extend(screen.wrap("   ", &remedy));
    lines
}

/// The rows that one text may take, if the full output does not fit.
const CLIPPED_ROWS: usize = 2;
/// The rows of fields that take precedence over the hints of lesser problems.
const FACT_ROWS: usize = 4;

#[cfg(test)]
mod tests {
    use attic_node_core::api::inspect::Severity::Warning;

    use super::*;
    use crate::ui::screen::width;

    #[test]
    fn verdict_and_first_remedy_stay_in_view_however_much_is_wrong() {
        let names = "a-laptop-with-a-long-name, ".repeat(40);
        for number in [1, 5, 15, 40] {
            let summary = Summary {
                verdict: "verdict".to_owned(),
                problems: &vec![Warning.of("Members are away", &names, "Start them."); number],
                facts: vec![("Upstream", "x".repeat(200)); 12],
            };
            let lines = summary.fit(Screen {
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
                    .fit(Screen {
                        columns: 1,
                        rows: 1
                    })
                    .len(),
                1
            );
        }
    }
}
