//! Splits a `nix.conf` into lines and words, as Nix does.
//!
//! **Source**: `parseConfigFiles` in Nix's `configuration.cc`. There is no quoting: `#` starts a
//! comment, and white space separates words.

/// A line, which need not be UTF-8.
pub struct NixConfLine<'a> {
    /// The whole line, with its line break.
    pub raw: &'a [u8],
    /// The words before the comment.
    pub words: Vec<String>,
    /// From `#` on, without the line break; empty if there is none.
    pub comment: &'a [u8],
}

impl NixConfLine<'_> {
    /// The name and the words of the value, if the line is a setting.
    pub fn setting(&self) -> Option<(&str, &[String])> {
        match self.words.as_slice() {
            [name, equals, value @ ..] if equals == "=" => Some((name, value)),
            _ => None,
        }
    }

    /// Whether the line gives this setting exactly this value.
    pub fn sets(&self, name: &str, value: &str) -> bool {
        self.setting()
            .is_some_and(|(found, words)| found == name && words.join(" ") == value)
    }

    /// The file that the line includes.
    pub fn included(&self) -> Option<&str> {
        match self.words.as_slice() {
            [directive, file] if directive == "include" || directive == "!include" => Some(file),
            _ => None,
        }
    }

    /// The line without the differences that editors make: indentation, spacing, line break and byte order mark.
    pub fn normalised(&self) -> String {
        let text = String::from_utf8_lossy(self.raw);
        let words = text.trim_start_matches('\u{feff}').split_ascii_whitespace();
        words.collect::<Vec<_>>().join(" ")
    }
}

/// The lines of a file's contents.
pub fn lines(text: &[u8]) -> impl Iterator<Item = NixConfLine<'_>> {
    text.split_inclusive(|byte| *byte == b'\n').map(|raw| {
        let hash = raw.iter().position(|byte| *byte == b'#');
        let (code, comment) = raw.split_at(hash.unwrap_or(raw.len()));
        let code = String::from_utf8_lossy(code);
        NixConfLine {
            raw,
            words: code.split_ascii_whitespace().map(str::to_owned).collect(),
            comment: comment.trim_ascii_end(),
        }
    })
}

/// Whether Nix reads `text` back as the whole value of a setting.
pub fn is_value(text: &str) -> bool {
    text.split(' ').all(is_word)
}

/// Whether Nix reads `text` back as one item of a list.
pub fn is_word(text: &str) -> bool {
    !text.is_empty() && !text.contains(|c: char| c == '#' || c == ' ' || c.is_ascii_control())
}
