//! Lays out a text table by padding its cells into aligned columns.

use std::iter::once;

use crate::ui::escape::inline;
use crate::ui::terminal_size::width;

pub(crate) struct Column {
    /// The heading comes first.
    cells: Vec<String>,
    aligns_right: bool,
}

impl Column {
    pub(crate) fn left(heading: &str, cells: impl IntoIterator<Item = String>) -> Self {
        Self {
            cells: once(heading.to_owned()).chain(cells).map(inline).collect(),
            aligns_right: false,
        }
    }

    pub(crate) fn right(heading: &str, cells: impl IntoIterator<Item = String>) -> Self {
        Self {
            aligns_right: true,
            ..Self::left(heading, cells)
        }
    }

    fn width(&self) -> usize {
        self.cells.iter().map(|cell| width(cell)).max().unwrap_or(0)
    }
}

/// Returns the table's lines: that of the headings, and one for each row.
pub(crate) fn lines(columns: &[Column]) -> Vec<String> {
    let mut lines = vec![String::new(); columns.first().map_or(0, |first| first.cells.len())];
    for column in columns {
        let widest = column.width();
        for (line, cell) in lines.iter_mut().zip(&column.cells) {
            let padding = " ".repeat(widest - width(cell));
            if column.aligns_right {
                line.extend([&padding, cell, GAP])
            } else {
                line.extend([cell, &padding, GAP])
            }
        }
    }
    let trimmed = lines.iter().map(|line| line.trim_end().to_owned());
    trimmed.collect()
}

/// The first columns, as many as fit into `width_max`, and at least one.
pub(crate) fn fitting(columns: &[Column], width_max: usize) -> &[Column] {
    let mut used = 0;
    for (at, column) in columns.iter().enumerate() {
        if at > 0 && used + column.width() > width_max {
            return &columns[..at];
        }
        used += column.width() + GAP.len();
    }
    columns
}

const GAP: &str = "  ";
