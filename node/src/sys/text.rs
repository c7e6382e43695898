//! Decodes text files as editors save them. All file-to-text conversion happens here.

use std::io::{self, Read};

use encoding_rs::UTF_8;
use thiserror::Error;

/// Reads text of at most `len_max` bytes.
///
/// **Errors**: those of `source`; [`io::ErrorKind::FileTooLarge`]; [`io::ErrorKind::InvalidData`] with a
/// [`TextDecodeError`].
pub fn read(source: impl Read, len_max: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    match source.take(len_max + 1).read_to_end(&mut bytes)? as u64 {
        len if len > len_max => Err(io::ErrorKind::FileTooLarge.into()),
        _ => decode(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error)),
    }
}

/// Decodes UTF-8, or the UTF-16 that a byte order mark announces. The mark is stripped.
pub fn decode(bytes: &[u8]) -> Result<String, TextDecodeError> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    // UTF-16 without a mark would pass for UTF-8, with a zero byte beside each letter.
    if is_malformed || matches!(bytes, [1..=0xFF, 0, ..] | [0, 1..=0xFF, ..]) {
        let before = text.chars().take_while(|c| !matches!(c, '\u{FFFD}' | '\0'));
        let line = 1 + before.filter(|c| *c == '\n').count();
        return Err(TextDecodeError { line });
    }
    Ok(text.into_owned())
}

/// An error message if the TOML line around `offset` has non-ASCII white space, as text copied from a web page does.
pub fn invisible_space_hint(text: &str, offset: usize) -> Option<&'static str> {
    let before = text.bytes().take(offset);
    let line_index = before.filter(|byte| *byte == b'\n').count();
    let line = text.lines().nth(line_index)?;
    let setting = line.split('#').next()?;
    setting
        .contains(|c: char| !c.is_ascii() && (c.is_whitespace() || c == '\u{200B}'))
        .then_some(
            "this line has a no-break space or another invisible character: type its spaces again",
        )
}

/// A file that should be text is something else.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("line {line} is not UTF-8; save the file as UTF-8, or convert a key from DER to PEM")]
pub struct TextDecodeError {
    /// The first line that is wrong, counted from 1.
    pub line: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_read_as_windows_and_unix_save_it() {
        let text = "a = 'ü'\nb\n";
        let le: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let be: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [
            text.as_bytes().to_vec(),
            [b"\xEF\xBB\xBF", text.as_bytes()].concat(),
            [b"\xFF\xFE", &le[..]].concat(),
            [b"\xFE\xFF", &be[..]].concat(),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:?}");
        }
        assert_eq!(decode(b"a\r\nb"), Ok("a\r\nb".to_owned()));
        assert_eq!(decode(b""), Ok(String::new()));
    }

    #[test]
    fn a_text_that_is_too_long_is_refused() {
        assert_eq!(read(&b"abc"[..], 3).unwrap(), "abc");
        let refused = read(&b"abc"[..], 2).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::FileTooLarge);
    }

    #[test]
    fn the_undecodable_line_is_reported() {
        let line = |bytes: &[u8]| decode(bytes).unwrap_err().line;
        assert_eq!(line(b"a\nb = '\xFC'\n"), 2);
        assert_eq!(line(b"\xFF\xFEa\0\n\0b"), 2);
        assert_eq!(line(b"\xFF\xFEa\0\n\0\0\xDC"), 2);
    }

    #[test]
    fn utf16_without_a_byte_order_mark_is_refused() {
        for bytes in [b"a\0\n\0", b"\0a\0\n"] {
            assert_eq!(decode(bytes), Err(TextDecodeError { line: 1 }));
        }
    }
}
