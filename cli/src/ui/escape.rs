//! Makes control characters visible, so that untrusted text cannot move the cursor, change colours or reverse a line.
//! The escapes are those of JSON, so a line of JSON keeps its value.

use std::fmt::Display;

/// Escapes all control characters, for a value that is part of a line.
pub(crate) fn inline(text: impl Display) -> String {
    escape(&text.to_string(), &[])
}

/// Escapes control characters except line breaks and tabs, for trusted text of several lines.
pub(super) fn multiline(text: impl Display) -> String {
    escape(&text.to_string(), &['\n', '\t'])
}

fn escape(text: &str, kept: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            _ if !is_control(character) || kept.contains(&character) => escaped.push(character),
            '\n' | '\r' | '\t' => escaped.extend(character.escape_default()),
            _ => escaped.push_str(&format!("\\u{:04x}", u32::from(character))),
        }
    }
    escaped
}

/// Whether a character must be escaped. That includes Unicode's line separators and its overrides of the direction.
fn is_control(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "jürgen ⚙️\r\n\t\x1b[31m\x7f\u{9b}\u{202e}";

    #[test]
    fn only_control_characters_are_escaped() {
        let rest = r"\u001b[31m\u007f\u009b\u202e";
        assert_eq!(inline(TEXT), format!("jürgen ⚙️\\r\\n\\t{rest}"));
        assert_eq!(multiline(TEXT), format!("jürgen ⚙️\\r\n\t{rest}"));
    }

    #[test]
    fn json_keeps_its_value() {
        let line = multiline(serde_json::to_string(TEXT).unwrap());
        assert_eq!(serde_json::from_str::<String>(&line).unwrap(), TEXT);
    }
}
