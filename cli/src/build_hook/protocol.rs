//! The messages between Nix and its build hook.
//!
//! **Shape**: Nix writes to the hook's standard input. Numbers are 64 bits, little-endian; a text is
//! its length, its bytes, and zeros up to a multiple of 8. The hook answers in lines on its standard
//! error. **Source**: `hook-instance.cc`, `tryBuildHook` and `build-remote.cc` of Nix 2.8 to 2.35.

use std::io::{self, BufReader, Chain, Cursor, Read, Write};

use serde_json::json;

use crate::ui::escape::inline;

/// Nix is ready to build a derivation, and holds the locks of its outputs until it has the reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) has_free_slot: bool,
    pub(super) system: String,
    pub(super) derivation: String,
    pub(super) features: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// The hook builds it on another machine, and takes no more requests.
    Accept,
    /// Nix asks again after `build-poll-interval`, unless the outputs are valid by then.
    Postpone,
    /// Nix builds it, or asks again when it has a free slot.
    Decline,
}

/// Reads Nix's messages, and keeps their bytes for Nix's own hook.
pub(super) struct Input<R> {
    reader: BufReader<R>,
    bytes: Vec<u8>,
}

impl<R: Read> Input<R> {
    pub(super) fn new(reader: R) -> Input<R> {
        Input {
            reader: BufReader::new(reader),
            bytes: Vec::new(),
        }
    }

    /// The first message. It has secrets, such as `access-tokens`.
    pub(super) fn settings(&mut self) -> Option<Vec<(String, String)>> {
        let mut settings = Vec::new();
        while self.flag()? {
            settings.push((self.text()?, self.text()?));
        }
        Some(settings)
    }

    /// `None` at the end, and for a message of another shape.
    pub(super) fn request(&mut self) -> Option<Request> {
        self.text().filter(|verb| verb == "try")?;
        let request = Request {
            has_free_slot: self.flag()?,
            system: self.text()?,
            derivation: self.text()?,
            features: (0..self.number()?)
                .map(|_| self.text())
                .collect::<Option<_>>()?,
        };
        // Nix sends nothing more before it has the reply, so these bytes would be further fields.
        self.reader.buffer().is_empty().then_some(request)
    }

    /// The bytes that were read since the last call.
    pub(super) fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.bytes)
    }

    /// All bytes that were not taken, and those still to come.
    pub(super) fn rest(self) -> Chain<Cursor<Vec<u8>>, BufReader<R>> {
        Cursor::new(self.bytes).chain(self.reader)
    }

    fn flag(&mut self) -> Option<bool> {
        self.number().filter(|it| *it <= 1).map(|it| it == 1)
    }

    fn number(&mut self) -> Option<u64> {
        Some(u64::from_le_bytes(self.read(8)?.try_into().ok()?))
    }

    fn text(&mut self) -> Option<String> {
        let len = self.number().filter(|len| *len <= TEXT_LEN_MAX)?;
        let padded = self.read(len.next_multiple_of(8))?;
        Some(String::from_utf8_lossy(&padded[..len as usize]).into_owned())
    }

    fn read(&mut self, len: u64) -> Option<&[u8]> {
        let start = self.bytes.len();
        let read = (&mut self.reader).take(len).read_to_end(&mut self.bytes);
        (read.ok()? as u64 == len).then(|| &self.bytes[start..])
    }
}

impl Reply {
    pub(super) fn send(self) -> io::Result<()> {
        io::stderr().write_all(match self {
            Reply::Accept => b"# accept\n",
            Reply::Postpone => b"# postpone\n",
            Reply::Decline => b"# decline\n",
        })
    }
}

/// Shows a line to the user; a plain one would only reach the daemon's log. Nix reads it with the next reply.
pub(super) fn say(text: &str) -> io::Result<()> {
    let message = json!({ "action": "msg", "level": NOTICE, "msg": inline(text) });
    io::stderr().write_all(format!("@nix {message}\n").as_bytes())
}

/// The most talkative level that `nix build` shows on a terminal.
const NOTICE: u8 = 2;
const TEXT_LEN_MAX: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    /// Words of digits become numbers.
    fn encode(words: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        for word in words.split(' ') {
            let number = word.parse::<u64>();
            bytes.extend(number.clone().unwrap_or(word.len() as u64).to_le_bytes());
            bytes.extend(word.bytes().filter(|_| number.is_err()));
            bytes.resize(bytes.len().next_multiple_of(8), 0);
        }
        bytes
    }

    #[test]
    fn settings_and_a_request_are_read_and_their_bytes_kept() {
        let (settings, request) = (
            encode("1 substitute true 0"),
            encode("try 1 arm a.drv 1 kvm"),
        );
        let all = [&settings[..], &request].concat();
        let mut input = Input::new(&all[..]);
        assert_eq!(
            input.settings(),
            Some(vec![("substitute".into(), "true".into())])
        );
        assert_eq!(input.take(), settings);
        let expected = Request {
            has_free_slot: true,
            system: "arm".into(),
            derivation: "a.drv".into(),
            features: vec!["kvm".into()],
        };
        assert_eq!(input.request(), Some(expected));
        assert_eq!(input.take(), request);
    }

    #[test]
    fn a_request_of_another_shape_is_left_whole_for_the_hook_of_nix() {
        for words in [
            "build a.drv",
            "try 2 arm a.drv 0",
            "try 1 arm a.drv 0 more",
            "try 1 arm",
            "99999999999",
        ] {
            let (bytes, mut rest) = (encode(words), Vec::new());
            let mut input = Input::new(&bytes[..]);
            assert_eq!(input.request(), None, "{words}");
            input.rest().read_to_end(&mut rest).unwrap();
            assert_eq!(rest, bytes, "{words}");
        }
    }
}
