//! The size of a terminal, and text that fits it.

use std::os::fd::AsFd;

use rustix::termios::tcgetwinsize;
use unicode_width::UnicodeWidthStr;

use crate::ui::escape::inline;

#[derive(Clone, Copy, Debug)]
pub(crate) struct TerminalSize {
    pub(crate) columns: usize,
    pub(crate) rows: usize,
}

impl TerminalSize {
    /// `None` if the stream is no terminal. A serial line reports no size, and counts as 80 by 24.
    pub(crate) fn from_stream(stream: impl AsFd) -> Option<Self> {
        let size = tcgetwinsize(stream).ok()?;
        let or = |len: u16, usual| if len == 0 { usual } else { usize::from(len) };
        Some(Self {
            columns: or(size.ws_col, 80),
            rows: or(size.ws_row, 24),
        })
    }

    /// Breaks `text` into lines between its words. `label` begins the first, and the others are indented as far.
    pub(crate) fn wrap(self, label: &str, text: &str) -> Vec<String> {
        let indent = " ".repeat(width(label));
        let free_columns = self.columns.saturating_sub(indent.len());
        let text = inline(text);
        let mut rest = text.trim();
        let mut lines = Vec::new();
        while let Some(first) = rest.chars().next() {
            let mut end = head(rest, free_columns).len().max(first.len_utf8());
            if end < rest.len() && !rest[end..].starts_with(' ') {
                end = rest[..end].rfind(' ').unwrap_or(end);
            }
            let start = if lines.is_empty() { label } else { &indent };
            lines.push(format!("{start}{}", &rest[..end]));
            rest = rest[end..].trim_start();
        }
        lines
    }

    /// Lists `items` after `indent`, with semicolons between them. Only an item that is wider than a line is broken.
    pub(crate) fn wrap_items(self, indent: &str, items: &[String]) -> Vec<String> {
        let mut lines: Vec<String> = Vec::new();
        for item in items {
            let item = inline(item);
            match lines.last_mut() {
                Some(line) if width(line) + "; ".len() + width(&item) <= self.columns => {
                    line.extend(["; ", &item]);
                }
                Some(_) | None => lines.extend(self.wrap(indent, &item)),
            }
        }
        lines
    }

    /// The first `count` lines, with an ellipsis if there are more.
    pub(crate) fn clip(self, mut lines: Vec<String>, count: usize) -> Vec<String> {
        if lines.len() > count {
            lines.truncate(count);
            if let Some(last) = lines.last_mut() {
                *last = format!("{}…", head(last, self.columns.saturating_sub(1)));
            }
        }
        lines
    }
}

pub(crate) fn width(text: &str) -> usize {
    text.width()
}

/// Shortens `text` to `columns` by leaving out its middle, since names often differ only at their end.
pub(crate) fn shorten(text: &str, columns: usize) -> String {
    if width(text) <= columns {
        return text.to_owned();
    }
    let start = head(text, columns / 2);
    let mut ends = text.char_indices().map(|(at, _)| &text[at..]);
    let end = ends.find(|end| width(start) + width(end) < columns);
    format!("{start}…{}", end.unwrap_or_default())
}

/// Returns the longest beginning of `text` that fits into `columns`.
fn head(text: &str, columns: usize) -> &str {
    text.char_indices()
        .map(|(at, character)| &text[..at + character.len_utf8()])
        .take_while(|start| width(start) <= columns)
        .last()
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_fitted_by_the_columns_that_it_takes() {
        let screen = TerminalSize {
            columns: 8,
            rows: 1,
        };
        assert_eq!(screen.wrap("> ", "ab cde f"), ["> ab cde", "  f"]);
        assert_eq!(screen.wrap("> ", "東京東京"), ["> 東京東", "  京"]);
        assert_eq!(screen.wrap("", "abc\x1b"), [r"abc\u001", "b"]);
        assert_eq!(screen.wrap("too long: ", "ab").len(), 2);
        assert_eq!(screen.clip(screen.wrap("", "abcdefghi"), 1), ["abcdefg…"]);
        assert_eq!(shorten("laptop-of-ann-2", 8), "lapt…n-2");
        assert_eq!(shorten("東京東京東京", 8), "東京…京");
    }
}
