//! Decodes text files as editors save them. All file-to-text conversion happens here.

use std::fmt::{self, Display, Formatter};
use std::io::{self, Read};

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

/// Decodes UTF-8, or the UTF-16 that Windows programs write. Strips a byte order mark, and converts
/// CR-only line endings to LF.
pub fn decode(bytes: &[u8]) -> Result<String, TextDecodeError> {
    let text = match *bytes {
        [0xFF, 0xFE, ..] => utf16(&bytes[2..], u16::from_le_bytes)?,
        [0xFE, 0xFF, ..] => utf16(&bytes[2..], u16::from_be_bytes)?,
        // Without a byte order mark, UTF-16 shows in its first character: ASCII is one byte and a zero.
        [1..=0xFF, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0, 1..=0xFF, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => utf8(bytes)?,
    };
    if text.contains('\r') && !text.contains('\n') {
        Ok(text.replace('\r', "\n"))
    } else {
        Ok(text)
    }
}

/// Removes invisible characters from a value, and the white space and quotes around it. Docker's `--env-file` and some
/// secret stores pass quotes and line ends on.
pub(crate) fn unquote(text: &str) -> String {
    let visible = text.replace(is_invisible, "");
    let value = visible.trim();
    let unquoted = QUOTES
        .into_iter()
        .find_map(|(open, close)| value.strip_prefix(open)?.strip_suffix(close));
    unquoted.unwrap_or(value).trim().to_owned()
}

/// Zero-width characters: word-break hints and byte order marks.
pub(crate) fn is_invisible(c: char) -> bool {
    matches!(
        c,
        '\u{AD}' | '\u{200B}'..='\u{200F}' | '\u{2060}' | '\u{FEFF}'
    )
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

fn utf8(bytes: &[u8]) -> Result<String, TextDecodeError> {
    let text = std::str::from_utf8(bytes).map_err(|error| {
        let before = &bytes[..error.valid_up_to()];
        let line = before.split(|byte| *byte == b'\n').count();
        TextDecodeError {
            line,
            is_binary: bytes.contains(&0),
        }
    })?;
    Ok(text.strip_prefix('\u{FEFF}').unwrap_or(text).to_owned())
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, TextDecodeError> {
    let (pairs, rest) = bytes.as_chunks();
    let mut text = String::with_capacity(bytes.len());
    let units = pairs.iter().map(|pair| unit(*pair));
    for character in char::decode_utf16(units).chain(rest.iter().map(|_| Ok('\u{FFFD}'))) {
        match character {
            Ok(character) if character != '\u{FFFD}' => text.push(character),
            _ => {
                let line = 1 + text.matches('\n').count();
                return Err(TextDecodeError {
                    line,
                    is_binary: false,
                });
            }
        }
    }
    Ok(text)
}

/// A file that should be text is something else.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub struct TextDecodeError {
    /// The first line that is wrong, counted from 1.
    pub line: usize,
    is_binary: bool,
}

impl Display for TextDecodeError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if self.is_binary {
            return f.write_str("the file is binary, not text; convert a key from DER to PEM");
        }
        let line = self.line;
        write!(
            f,
            "line {line} is neither UTF-8 nor UTF-16; save the file as UTF-8"
        )
    }
}

const QUOTES: [(char, char); 4] = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];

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
            le.clone(),
            be.clone(),
            text.replace('\n', "\r").into_bytes(),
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
    fn a_binary_file_is_not_told_to_be_saved_as_utf8() {
        let message = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        assert!(message(b"\x30\x82\x04\xA4\x02\x01\0").contains("from DER to PEM"));
        assert!(message(b"Z\xFCrich").ends_with("save the file as UTF-8"));
    }
}
