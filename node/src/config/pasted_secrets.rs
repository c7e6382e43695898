//! Extracts signing keys, access tokens, path lists and tickets from pasted text.
//!
//! Mail clients wrap long words and prefix lines with `>`. Chats and web pages add quotes, brackets and invisible
//! characters. Files add labels. The text is therefore searched, and must contain exactly one ticket, key or token.

use std::fs::File;
use std::io;
use std::path::Path;

use attic_p2p::membership::backup::ClusterBackup;
use attic_store::signature::{KeyError, PublicKey, SecretKey};
use data_encoding::BASE64URL_NOPAD;
use thiserror::Error;

use crate::api::ticket_cluster;
use crate::sys::file::{FileError, read_secret};
use crate::sys::text::{self, is_invisible};

/// An error extracting a key. Messages never include the text, which may be secret.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PastedKeyError {
    /// The text has no key.
    #[error("no key: expected name:base64")]
    Missing,
    /// The key is damaged.
    #[error(transparent)]
    Malformed(#[from] KeyError),
    /// The text has this many keys.
    #[error("{0} keys, expected one")]
    Several(usize),
    /// The text has only the public key of this name.
    #[error(
        "public key {0}, where the secret one is wanted: that is in the first of the two files which \
         `nix-store --generate-binary-cache-key` writes"
    )]
    Public(String),
}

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
    let start_of = |word: &str| word.find(TICKET_PREFIX);
    let parse_ticket = |text: &str| ticket_cluster(text).is_ok().then(|| text.to_owned());
    let mut tickets = find_values(&words, start_of, parse_ticket);
    match tickets.len() {
        0 => {
            let mut beginnings = words.iter().filter_map(|word| word.get(start_of(word)?..));
            Ok(beginnings.next().unwrap_or(text.trim()).to_owned())
        }
        1 => Ok(tickets.remove(0)),
        several => Err(several),
    }
}

/// The secret key in `text`, as `name:base64`.
pub fn secret_key(text: &str) -> Result<String, PastedKeyError> {
    let words = words_of_key(text);
    let mut keys = find_values(&words, key_start, |text| Some(secret(text)?.to_text()));
    match keys.len() {
        0 => Err(match public_keys(&words).first() {
            Some(key) => PastedKeyError::Public(key.name().to_owned()),
            None => malformed_key_error::<SecretKey>(&words),
        }),
        1 => Ok(keys.remove(0)),
        several => Err(PastedKeyError::Several(several)),
    }
}

/// The public key in `text`; of a secret key, its public half.
pub fn public_key(text: &str) -> Result<PublicKey, PastedKeyError> {
    let words = words_of_key(text);
    let mut keys = public_keys(&words);
    if keys.is_empty() {
        keys = find_values(&words, key_start, |text| Some(secret(text)?.public()));
    }
    match keys.len() {
        0 => Err(malformed_key_error::<PublicKey>(&words)),
        1 => Ok(keys.remove(0)),
        several => Err(PastedKeyError::Several(several)),
    }
}

/// Whether other words precede the key of this name on its line. In `my cache:…` the name is read as `cache`, which may
/// not be what was meant, so the user must be warned.
pub fn has_text_before(name: &str, text: &str) -> bool {
    let visible = text.replace(is_invisible, "");
    let start = format!("{name}:");
    !visible.lines().any(|line| {
        line.trim_start().starts_with(&start)
            || line
                .trim_start_matches([' ', '\t', '>', '"', '\''])
                .starts_with(&start)
    })
}

/// The only JSON web token or admin token in `text`, or else the trimmed text.
pub fn token(text: &str) -> String {
    let words = words(text);
    // This skips a label, as in `TOKEN=…`.
    let start_of = |word: &str| Some(word.rfind('=').map_or(0, |at| at + 1));
    let mut tokens = find_values(&words, start_of, |text| {
        is_token(text).then(|| text.to_owned())
    });
    match tokens.len() {
        1 => tokens.remove(0),
        _ => text.trim().to_owned(),
    }
}

/// The cluster key, if `text` is a backup of a cluster. Otherwise the trimmed text.
pub fn cluster_key(text: &str) -> String {
    match text.parse::<ClusterBackup>() {
        Ok(backup) => backup.key.to_text(),
        Err(_) => text.trim().to_owned(),
    }
}

/// The non-empty lines of a list, without surrounding quotes and trailing commas. Lines beginning
/// with `# ` are comments.
pub fn lines(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.split(['\n', '\0']).map(|line| {
        let line = line.trim_matches(|c: char| c.is_whitespace() || is_invisible(c));
        let line = line.strip_suffix(',').unwrap_or(line);
        let mut quoted = ['"', '\'']
            .into_iter()
            .filter_map(|mark| line.strip_prefix(mark)?.strip_suffix(mark));
        quoted.next().unwrap_or(line)
    });
    lines.filter(|line| !line.is_empty() && !line.starts_with("# "))
}

fn secret(text: &str) -> Option<SecretKey> {
    text.parse().ok()
}

fn public_keys(words: &[String]) -> Vec<PublicKey> {
    find_values(words, key_start, |text| text.parse().ok())
}

/// Splits text into words. A text that is exactly one key stays one word, whatever punctuation its name has.
fn words_of_key(text: &str) -> Vec<String> {
    let trimmed = text.trim();
    if secret(trimmed).is_some() || trimmed.parse::<PublicKey>().is_ok() {
        return vec![trimmed.to_owned()];
    }
    words(text)
}

/// Offset of the key name, skipping a label as in `SIGNING_KEY=name:base64`.
fn key_start(word: &str) -> Option<usize> {
    let name = &word[..word.find(':')?];
    let begin = match name.split_once('=') {
        Some((label, _)) if is_label(label) => label.len() + 1,
        Some(_) | None => 0,
    };
    (begin < name.len()).then_some(begin)
}

/// Whether the text before a `=` names a variable or a setting.
fn is_label(text: &str) -> bool {
    let lower = text.to_ascii_lowercase();
    text == text.to_ascii_uppercase() || lower.contains("key") || lower.contains("secret")
}

/// The parse error of the first word that looks like a key.
fn malformed_key_error<K: std::str::FromStr<Err = KeyError>>(words: &[String]) -> PastedKeyError {
    let mut keys = words.iter().filter_map(|word| word.get(key_start(word)?..));
    let error = keys.next().and_then(|key| key.parse::<K>().err());
    error.map_or(PastedKeyError::Missing, PastedKeyError::Malformed)
}

/// Returns all distinct values that `parse` accepts. Each candidate starts at a word's `start_of` offset, and is
/// extended with the following words, since it may have been wrapped.
fn find_values<T: PartialEq>(
    words: &[String],
    start_of: impl Fn(&str) -> Option<usize>,
    parse: impl Fn(&str) -> Option<T>,
) -> Vec<T> {
    let mut found = Vec::new();
    for (at, word) in words.iter().enumerate() {
        let Some(begin) = start_of(word) else {
            continue;
        };
        let mut candidate = word[begin..].to_owned();
        let value = parse(&candidate).or_else(|| {
            words[at + 1..].iter().take(PARTS_MAX).find_map(|part| {
                candidate.push_str(part);
                parse(&candidate)
            })
        });
        found.extend(value.filter(|value| !found.contains(value)));
    }
    found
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

/// Whether this is a whole JSON web token, or an admin token as a node makes it.
fn is_token(text: &str) -> bool {
    let is_admin = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let decode = |part: &str| BASE64URL_NOPAD.decode(part.as_bytes()).ok();
    let parts: Vec<&str> = text.split('.').collect();
    let is_web_token = || match parts[..] {
        [header, claims, signature] => {
            let is_object = |part| decode(part).is_some_and(|json| json.starts_with(b"{"));
            let len = decode(signature).map_or(0, |signature| signature.len());
            is_object(header) && is_object(claims) && SIGNATURE_LENS.contains(&len)
        }
        _ => false,
    };
    is_admin || is_web_token()
}

/// Delimiters, which never occur in a ticket, key or token.
const DELIMITERS: &str = "\"'`<>(){}[]|\\,;*“”„‘’«»";
const SENTENCE_ENDS: [char; 4] = ['.', ':', '!', '?'];
const TICKET_PREFIX: &str = "attic1";
/// Maximum lines joined into one word; a ticket is at most 8 KiB.
const PARTS_MAX: usize = 256;
/// Bytes of a signature: HMAC, Ed25519 and ECDSA, and RSA.
const SIGNATURE_LENS: [usize; 7] = [32, 48, 64, 96, 256, 384, 512];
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
    fn a_key_is_found_however_it_was_saved() {
        let secret = SecretKey::generate("cache.example-1", [7; 32]).unwrap();
        let text = secret.to_text();
        let public = secret.public().to_string();
        for saved in [
            format!("{text}\r\n\r\n"),
            format!("\"{text}\","),
            format!("SIGNING_KEY={text}"),
            format!("secret-key = '{text}'"),
            format!("{{\"key\":\"{text}\"}}"),
            format!("the key:\n\u{200b}{text}\n"),
            format!("> {}", wrapped(&text, 40, "\n> ")),
            format!("{text}\n{text}"),
        ] {
            assert_eq!(secret_key(&saved).as_ref(), Ok(&text), "{saved}");
            assert_eq!(public_key(&saved), Ok(secret.public()), "{saved}");
        }
        let other = SecretKey::generate("b", [8; 32]).unwrap().to_text();
        let refused = secret_key(&format!("{text} {other}"));
        assert_eq!(refused, Err(PastedKeyError::Several(2)));
        let refused = secret_key(&format!("trusted-public-keys = {public}"));
        assert_eq!(
            refused,
            Err(PastedKeyError::Public("cache.example-1".to_owned()))
        );
        assert_eq!(
            secret_key("-----BEGIN KEY-----"),
            Err(PastedKeyError::Missing)
        );
        let refused = secret_key("a:AAAA");
        assert!(
            matches!(refused, Err(PastedKeyError::Malformed(_))),
            "{refused:?}"
        );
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
    fn a_token_is_found_however_it_was_saved() {
        let part = |text: &str| BASE64URL_NOPAD.encode(text.as_bytes());
        let signature = BASE64URL_NOPAD.encode(&[5; 32]);
        let web = format!("{}.{}.{signature}", part("{\"alg\":1}"), part("{}"));
        for expected in [&web, &"5a".repeat(32)] {
            for saved in [
                format!("{expected}\n"),
                format!("Bearer {expected}"),
                format!("export ATTIC_NODE_TOKEN=\"{expected}\""),
                format!("machine cache.example login x password {expected}"),
                format!("{{\"token\":\"{expected}\",\"id\":\"57b6\"}}"),
                wrapped(expected, 20, "\r\n"),
            ] {
                assert_eq!(token(&saved), *expected, "{saved}");
            }
        }
        assert_eq!(token(" of my own\n"), "of my own");
    }

    #[test]
    fn lines_strips_quotes_commas_and_comments() {
        let list = "# built\r\n/nix/store/a\r\n\r\n \"/nix/store/b\",\n'/nix/store/c d'\u{a0}\0e";
        let expected = ["/nix/store/a", "/nix/store/b", "/nix/store/c d", "e"];
        assert_eq!(lines(list).collect::<Vec<_>>(), expected);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_key_alone_keeps_any_name(name in "[a-z][!-9;-~]{0,20}", seed: [u8; 32], end in "(\r?\n)?") {
            prop_assume!(!name.split_once('=').is_some_and(|(label, _)| is_label(label)));
            let key = SecretKey::generate(&name, seed).unwrap();
            let text = key.to_text() + &end;
            prop_assert_eq!(secret_key(&text), Ok(key.to_text()));
            prop_assert_eq!(public_key(&key.public().to_string()), Ok(key.public()));
            prop_assert!(!has_text_before(&name, &text));
        }

        #[test]
        fn a_name_is_kept_or_the_change_is_noticed(name in "[a-z][ -9;-~]{0,20}", seed: [u8; 32], quote in "[\"'`]?") {
            let digits = SecretKey::generate("x", seed).unwrap().to_text().split_off(2);
            let text = format!("{quote}{name}:{digits}{quote}");
            if let Ok(found) = secret_key(&text) {
                let (found_name, found_digits) = found.split_once(':').unwrap();
                prop_assert_eq!(found_digits, digits);
                prop_assert!(found_name == name || has_text_before(found_name, &text));
            }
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
            prop_assert_eq!(token(&text), text.trim());
            prop_assert_eq!(cluster_key(&text), text.trim());
            prop_assert!(ticket_cluster(&ticket(&text).unwrap()).is_err());
        }
    }
}
