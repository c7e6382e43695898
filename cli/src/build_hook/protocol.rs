//! The messages between Nix and its build hook, the program that Nix offers each derivation to before it builds it.
//!
//! **Shape**: Nix writes numbers and strings to the hook's standard input, and the hook replies in lines on its
//! standard error. **Source**: `hook-instance.cc`, `tryBuildHook` and `build-remote.cc` of Nix 2.8 to 2.35.

use std::io::{self, BufReader, Chain, Cursor, Read, Write};

use attic_store::nix_wire::NixWireReader;
use serde_json::json;

use crate::ui::escape::inline;

/// Nix's offer of a derivation that is ready to build. Nix holds the locks of its outputs until it has the reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HookRequest {
    pub(super) has_free_slot: bool,
    pub(super) system: String,
    pub(super) derivation: String,
    pub(super) features: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HookReply {
    /// The hook builds it on another machine, and takes no more requests.
    Accept,
    /// Nix repeats the request after `build-poll-interval`, unless the outputs are valid by then.
    Postpone,
    /// Nix builds it, or repeats the request when it has a free slot.
    Decline,
}

/// Reads Nix's messages, and records their bytes, so that they can be passed on to Nix's own hook for remote builds.
pub(crate) struct HookInput<R>(NixWireReader<RecordingReader<R>>);

struct RecordingReader<R> {
    reader: BufReader<R>,
    bytes: Vec<u8>,
}

impl<R: Read> Read for RecordingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.reader.read(buffer)?;
        self.bytes.extend(&buffer[..len]);
        Ok(len)
    }
}

impl<R: Read> HookInput<R> {
    pub(crate) fn new(reader: R) -> HookInput<R> {
        let recorder = RecordingReader {
            reader: BufReader::new(reader),
            bytes: Vec::new(),
        };
        HookInput(NixWireReader::new(recorder, TEXT_LEN_MAX))
    }

    /// Reads the first message, Nix's settings. They contain secrets, such as `access-tokens`.
    pub(crate) fn read_settings(&mut self) -> Option<Vec<(String, String)>> {
        let mut settings = Vec::new();
        while self.read_flag()? {
            settings.push((self.0.read_text().ok()?, self.0.read_text().ok()?));
        }
        Some(settings)
    }

    /// Returns `None` at the end of the input, and for a message in an unknown format.
    pub(crate) fn read_request(&mut self) -> Option<HookRequest> {
        if self.0.read_text().ok()? != "try" {
            return None;
        }
        let request = HookRequest {
            has_free_slot: self.read_flag()?,
            system: self.0.read_text().ok()?,
            derivation: self.0.read_text().ok()?,
            features: self.0.read_texts().ok()?,
        };
        // Nix sends nothing more before it has the reply, so leftover bytes mean a newer format with more fields.
        self.0.source.reader.buffer().is_empty().then_some(request)
    }

    /// The bytes that were read since the last call.
    pub(crate) fn take_bytes(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.0.source.bytes)
    }

    /// Returns a reader of the bytes that were not taken, followed by the unread input.
    pub(crate) fn into_rest(self) -> Chain<Cursor<Vec<u8>>, BufReader<R>> {
        let RecordingReader { reader, bytes } = self.0.source;
        Cursor::new(bytes).chain(reader)
    }

    fn read_flag(&mut self) -> Option<bool> {
        match self.0.read_number().ok()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }
}

impl HookReply {
    pub(super) fn send(self) -> io::Result<()> {
        io::stderr().write_all(match self {
            Self::Accept => b"# accept\n",
            Self::Postpone => b"# postpone\n",
            Self::Decline => b"# decline\n",
        })
    }
}

/// Has Nix show a line to the user, when it reads the next reply. Plain output would only reach the daemon's log.
pub(super) fn send_message(text: &str) -> io::Result<()> {
    let message = json!({ "action": "msg", "level": NOTICE, "msg": inline(text) });
    io::stderr().write_all(format!("@nix {message}\n").as_bytes())
}

/// The most verbose log level that `nix build` shows on a terminal.
const NOTICE: u8 = 2;
const TEXT_LEN_MAX: u32 = 16 << 20;

#[cfg(test)]
mod tests {
    use attic_store::nix_wire::NixMessage;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Words of digits become numbers.
    fn encode(words: &str) -> Vec<u8> {
        let append = |message: NixMessage, word: &str| match word.parse() {
            Ok(number) => message.number(number),
            Err(_) => message.text(word),
        };
        words.split(' ').fold(NixMessage::default(), append).bytes
    }

    #[test]
    fn settings_and_a_request_are_read_and_their_bytes_kept() {
        let settings = encode("1 substitute true 0");
        let request = encode("try 1 arm a.drv 1 kvm");
        let all = [&settings[..], &request].concat();
        let mut input = HookInput::new(&all[..]);
        assert_eq!(
            input.read_settings(),
            Some(vec![("substitute".into(), "true".into())])
        );
        assert_eq!(input.take_bytes(), settings);
        let expected = HookRequest {
            has_free_slot: true,
            system: "arm".into(),
            derivation: "a.drv".into(),
            features: vec!["kvm".into()],
        };
        assert_eq!(input.read_request(), Some(expected));
        assert_eq!(input.take_bytes(), request);
    }

    #[test]
    fn a_request_of_another_shape_is_left_intact_for_the_hook_of_nix() {
        for words in [
            "build a.drv",
            "try 2 arm a.drv 0",
            "try 1 arm a.drv 0 more",
            "try 1 arm",
            "99999999999",
        ] {
            let bytes = encode(words);
            let mut into_rest = Vec::new();
            let mut input = HookInput::new(&bytes[..]);
            assert_eq!(input.read_request(), None, "{words}");
            input.into_rest().read_to_end(&mut into_rest).unwrap();
            assert_eq!(into_rest, bytes, "{words}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_request_is_read_and_no_damage_loses_a_byte(
            has_free_slot: bool,
            system in ".{0,12}",
            derivation in ".{0,60}",
            features in prop::collection::vec(".{0,9}", 0..3),
            damage in any::<(prop::sample::Index, u8)>(),
        ) {
            let settings = NixMessage::default().number(1).text("system").text(&system).number(0);
            let request = settings.text("try").number(has_free_slot.into());
            let mut bytes = request.text(&system).text(&derivation).texts(&features).bytes;
            let mut input = HookInput::new(&bytes[..]);
            prop_assert_eq!(input.read_settings(), Some(vec![("system".to_owned(), system.clone())]));
            prop_assert_eq!(input.read_request(), Some(HookRequest { has_free_slot, system, derivation, features }));
            let at = damage.0.index(bytes.len());
            bytes[at] = damage.1;
            crate::fuzz::hook_input(&bytes);
            crate::fuzz::hook_input(&bytes[..at]);
        }
    }
}
