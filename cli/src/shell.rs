//! Quotes text for a POSIX shell, for use in generated scripts and in commands that people copy.

use std::path::{self, Path};

pub(crate) use attic_node_core::api::command_hints::quote;

pub(crate) fn quote_path(path: &Path) -> String {
    quote(&path.to_string_lossy())
}

/// Formats an option with a leading space, or nothing without a `file`. The path is made absolute, since the command
/// may be typed in another directory.
pub(crate) fn file_option(option: &str, file: Option<&Path>) -> String {
    let Some(file) = file else {
        return String::new();
    };
    match path::absolute(file) {
        // The program expands `~` itself.
        Ok(absolute) if !file.starts_with("~") => format!(" {option} {}", quote_path(&absolute)),
        Ok(_) | Err(_) => format!(" {option} {}", quote_path(file)),
    }
}

#[cfg(test)]
mod tests {
    use super::quote;

    #[test]
    fn a_word_stays_one_word() {
        assert_eq!(quote("/a/b-1"), "/a/b-1");
        assert_eq!(quote(""), "''");
        assert_eq!(quote("a b"), "'a b'");
        assert_eq!(quote("it's $x"), r"'it'\''s $x'");
    }
}
