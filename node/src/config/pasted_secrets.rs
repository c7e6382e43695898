//! Reads the signing keys, access tokens and tickets that users paste or save.
//!
//! A key or a token must stand alone. A ticket is searched for, since it travels by mail and chat: these wrap it, prefix
//! its lines with `>`, and add quotes, brackets and invisible characters.

use std::fs::File;
use std::io;
use std::path::Path;
use std::str::FromStr;

use attic_p2p::membership::backup::ClusterBackup;
use attic_store::signature::{KeyError, PublicKey, SecretKey};
use thiserror::Error;

use crate::api::ticket_cluster;
use crate::sys::file::{FileError, read_secret};
use crate::sys::text;

/// A text that is not one key. Messages never include the text, which may be secret.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PastedKeyError {
    #[error("{0}: expected only name:base64, on one line and without quotes")]
    Malformed(KeyError),
    #[error("key has a label: expected only name:base64, without = in the name")]
    Label,
    /// The text is the public key of this name.
    #[error(
        "public key {0}, where the secret one is wanted: that is in the first of the two files which \
         `nix-store --generate-binary-cache-key` writes"
    )]
    Public(String),
}

/// A token has other text around it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("expected only the token, on one line and without a label or quotes")]
pub struct PastedTokenError;

/// Reads a file of at most a MiB, or standard input for `-`.
///
/// **Errors**: I/O errors; [`io::ErrorKind::InvalidData`] if the input is not text.
pub fn read(path: &Path) -> io::Result<String> {
    match path.to_str() {
        Some("-") => text::read(io::stdin(), LEN_MAX),
        _ => text::read(File::open(path)?, LEN_MAX),
    }
}

/// Like `read`, but the file must be accessible only to its owner.
pub fn read_private(path: &Path) -> Result<String, FileError> {
    match path.to_str() {
        Some("-") => read(path).map_err(|source| FileError::Io {
            action: "read",
            path: "standard input".into(),
            source,
        }),
        _ => read_secret(path),
    }
}

/// The ticket in `text`. If there is no valid one, returns the first word with the ticket prefix, or else the entire
/// text, so that the node can report what is wrong with it.
///
/// **Errors**: the number of distinct tickets, if there are several.
pub fn ticket(text: &str) -> Result<String, usize> {
    // `=` is never part of a ticket: it is an assignment or a soft line break in raw mail.
    let text = text.to_ascii_lowercase().replace('=', " ");
    let words = words(&text);
    let mut tickets = find_tickets(&words);
    match tickets.len() {
        0 => {
            let beginning = words.iter().find_map(|word| from_ticket_prefix(word));
            Ok(beginning.unwrap_or(text.trim()).to_owned())
        }
        1 => Ok(tickets.remove(0)),
        several => Err(several),
    }
}

pub fn secret_key(text: &str) -> Result<SecretKey, PastedKeyError> {
    parse_key(text).map_err(|error| match parse_key::<PublicKey>(text) {
        Ok(key) => PastedKeyError::Public(key.name().to_owned()),
        Err(_) => error,
    })
}

/// Parses a public key, or takes the public half of a secret one.
pub fn public_key(text: &str) -> Result<PublicKey, PastedKeyError> {
    match parse_key::<SecretKey>(text) {
        Ok(key) => Ok(key.public()),
        Err(_) => parse_key(text),
    }
}

/// Trims a token. It may be empty.
pub fn token(text: &str) -> Result<&str, PastedTokenError> {
    let token = text.trim();
    let is_allowed = |c: char| c.is_ascii_graphic() && !"\"'=".contains(c);
    // Base64 may end in `=`.
    if !token.trim_end_matches('=').chars().all(is_allowed) {
        return Err(PastedTokenError);
    }
    Ok(token)
}

/// The cluster key, if `text` is a backup of a cluster. Otherwise the trimmed text.
pub fn cluster_key(text: &str) -> String {
    match text.parse::<ClusterBackup>() {
        Ok(backup) => backup.key.to_text(),
        Err(_) => text.trim().to_owned(),
    }
}

fn parse_key<K: FromStr<Err = KeyError>>(text: &str) -> Result<K, PastedKeyError> {
    // In `SIGNING_KEY=name:base64`, the label would pass for a part of the name.
    if let Some((name, _)) = text.split_once(':')
        && name.contains('=')
    {
        return Err(PastedKeyError::Label);
    }
    text.trim().parse().map_err(PastedKeyError::Malformed)
}

/// Returns all distinct tickets. Each candidate is extended with the following words, since it may have been wrapped.
fn find_tickets(words: &[String]) -> Vec<String> {
    let mut found = Vec::new();
    for (at, word) in words.iter().enumerate() {
        let Some(beginning) = from_ticket_prefix(word) else {
            continue;
        };
        let mut candidate = beginning.to_owned();
        let is_ticket = ticket_cluster(&candidate).is_ok()
            || words[at + 1..].iter().take(PARTS_MAX).any(|part| {
                candidate.push_str(part);
                ticket_cluster(&candidate).is_ok()
            });
        if is_ticket && !found.contains(&candidate) {
            found.push(candidate);
        }
    }
    found
}

fn from_ticket_prefix(word: &str) -> Option<&str> {
    word.get(word.find(TICKET_PREFIX)?..)
}

/// Splits text into words, dropping surrounding punctuation.
fn words(text: &str) -> Vec<String> {
    let is_delimiter = |c: char| c.is_whitespace() || DELIMITERS.contains(c);
    let words = text.split(is_delimiter).map(|word| {
        let visible = word.chars().filter(|c| !is_invisible(*c));
        let word = visible.collect::<String>();
        word.trim_end_matches(SENTENCE_ENDS).to_owned()
    });
    words.filter(|word| !word.is_empty()).collect()
}

/// Zero-width characters: word-break hints and byte order marks.
fn is_invisible(c: char) -> bool {
    matches!(
        c,
        '\u{AD}' | '\u{200B}'..='\u{200F}' | '\u{2060}' | '\u{FEFF}'
    )
}

/// Delimiters, which never occur in a ticket.
const DELIMITERS: &str = "\"'`<>(){}[]|\\,;*“”„‘’«»";
const SENTENCE_ENDS: [char; 4] = ['.', ':', '!', '?'];
const TICKET_PREFIX: &str = "attic1";
/// Maximum lines joined into one word; a ticket is at most 8 KiB.
const PARTS_MAX: usize = 256;
const LEN_MAX: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn wrapped(text: &str, len: usize, line_break: &str) -> String {
        let lines: Vec<_> = text
            .as_bytes()
            .chunks(len)
            .map(String::from_utf8_lossy)
            .collect();
        lines.join(line_break)
    }

    #[test]
    fn a_key_must_stand_alone() {
        let secret = SecretKey::generate("cache.example-1", [7; 32]).unwrap();
        let text = secret.to_text();
        let read = |text: &str| secret_key(text).map(|key| key.to_text());
        assert_eq!(read(&format!(" {text}\r\n\r\n")).as_ref(), Ok(&text));
        assert_eq!(public_key(&text), Ok(secret.public()));
        assert_eq!(
            read(&secret.public().to_string()),
            Err(PastedKeyError::Public("cache.example-1".to_owned()))
        );
        for saved in [
            format!("\"{text}\","),
            format!("SIGNING_KEY={text}"),
            format!("secret-key = '{text}'"),
            format!("my {text}"),
            format!("\u{200b}{text}"),
            wrapped(&text, 40, "\n"),
            format!("{text}\n{text}"),
            "-----BEGIN KEY-----".to_owned(),
        ] {
            let error = read(&saved).unwrap_err().to_string();
            assert!(error.contains("expected only name:base64"), "{error}");
            assert!(public_key(&saved).is_err(), "{saved}");
        }
    }

    const TICKET: &str = "attic1aea2aj6bypxcdqlilz2sbdo3nnvs6jt427e5iromdekgvzfoj7tf2dx4zudfeflzorz5e52omjouly\
                          ogaj3g2aiyf5uxanbpgezdolrqfyyc4mjporrxalzugizdiombzjy76pp3dfdicgy2tf2hqbosiqhf7il4i3\
                          2oqaz4ybbpvkvikrmndce2teuj6ck6ejufypdjhhx33ocypodvda3f57yn7jcvvee54aaaaeasuaga3lnnsb\
                          tznofpc";

    #[test]
    fn a_ticket_is_found_however_it_was_pasted() {
        let (begin, end) = TICKET.split_at(100);
        for pasted in [
            format!("\"{TICKET}\"\n"),
            format!("Run `attic-node join {TICKET}`."),
            format!("It is {TICKET}."),
            format!("TICKET={TICKET}"),
            format!("Hi,\n> attic-node join <{begin}\n> {end}>\n> Bye"),
            format!("{begin}=\r\n{end}"),
            format!("\u{feff}{}", wrapped(TICKET, 76, "\n")),
            TICKET.to_uppercase(),
            format!("{TICKET} {TICKET}"),
        ] {
            assert_eq!(ticket(&pasted).as_deref(), Ok(TICKET), "{pasted}");
        }
        // A partial ticket is passed on for the node to reject.
        assert_eq!(ticket(&format!("join {begin}")).as_deref(), Ok(begin));
        assert_eq!(ticket("no ticket\n").as_deref(), Ok("no ticket"));
    }

    #[test]
    fn a_token_must_stand_alone() {
        assert_eq!(token(" a.b-c_d==\r\n"), Ok("a.b-c_d=="));
        for saved in ["Bearer a", "TOKEN=a", "\"a\"", "a\nb", "\u{200b}a"] {
            assert_eq!(token(saved), Err(PastedTokenError), "{saved}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_key_keeps_its_name(name in "[!-9;<>-~]{1,20}", seed: [u8; 32], end in "(\r?\n)?") {
            let key = SecretKey::generate(&name, seed).unwrap();
            let text = key.to_text() + &end;
            prop_assert_eq!(secret_key(&text).map(|read| read.to_text()), Ok(key.to_text()));
            prop_assert_eq!(public_key(&key.public().to_string()), Ok(key.public()));
        }

        #[test]
        fn a_ticket_is_found_in_any_mail(
            before in "[a-zA-Zä ,.:\"\n]{0,30}",
            after in "[ .\"\n] [a-zA-Zä ,.\n]{0,30}",
            width in 10..100usize,
            line_break in "=?\r?\n(> ){0,2}",
        ) {
            let mail = format!("{before} {}{after}", wrapped(TICKET, width, &line_break));
            prop_assert_eq!(ticket(&mail), Ok(TICKET.to_owned()));
        }

        #[test]
        fn no_text_makes_up_a_secret(text in ".{0,80}") {
            prop_assert!(secret_key(&text).is_err());
            prop_assert_eq!(cluster_key(&text), text.trim());
            prop_assert!(ticket_cluster(&ticket(&text).unwrap()).is_err());
        }
    }
}
