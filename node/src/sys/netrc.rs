//! Reads a netrc file as curl does, which is how Nix reads it.

/// A line, which need not be UTF-8.
pub struct NetrcLine<'a> {
    /// The whole line, with its line break.
    pub raw: &'a [u8],
    /// The words, without quotes and without a comment.
    pub words: Vec<String>,
}

/// Splits a file into lines and words.
pub fn lines(text: &[u8]) -> impl Iterator<Item = NetrcLine<'_>> {
    text.split_inclusive(|byte| *byte == b'\n')
        .map(|raw| NetrcLine {
            raw,
            words: words(&String::from_utf8_lossy(raw)),
        })
}

/// `login:password` of the first entry that applies to `host`. The login may be empty.
pub fn credentials(text: &[u8], host: &str) -> Option<String> {
    let mut words = lines(text).flat_map(|line| line.words);
    let mut applies = false;
    let mut login = String::new();
    let mut password = None;
    while let Some(word) = words.next() {
        match &*word {
            "machine" | "default" if password.is_some() => break,
            "machine" | "default" => {
                applies = word == "default" || words.next()?.eq_ignore_ascii_case(host);
                login.clear();
            }
            "login" => login = words.next()?,
            "password" => {
                let value = words.next();
                if applies {
                    password = value;
                }
            }
            _ => {}
        }
    }
    Some(format!("{login}:{}", password?))
}

/// Splits a line. A quoted word may have spaces and escapes. `#` starts a comment, except in a login or password.
fn words(line: &str) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    let mut characters = line.chars();
    let mut is_value = false;
    while let Some(first) = characters.find(|character| !character.is_ascii_whitespace()) {
        let mut word = String::new();
        match first {
            '#' if !is_value => break,
            '"' => loop {
                match characters.next() {
                    None | Some('"') => break,
                    Some('\\') => word.extend(characters.next()),
                    Some(character) => word.push(character),
                }
            },
            _ => {
                word.push(first);
                let rest = characters.by_ref();
                word.extend(rest.take_while(|character| !character.is_ascii_whitespace()));
            }
        }
        is_value = !is_value && matches!(&*word, "login" | "password");
        words.push(word);
    }
    words
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn the_first_entry_of_the_host_counts() {
        for (text, entry) in [
            ("machine host password p", Some(":p")),
            (
                "machine other login a password b\r\nmachine HOST\r\n\tpassword p login me\r\nmachine host password q",
                Some("me:p"),
            ),
            (
                "machine other login a password machine\ndefault password p",
                Some(":p"),
            ),
            (
                r#"machine host login me password "a \"b\"""#,
                Some(r#"me:a "b""#),
            ),
            ("# machine host password p\nmachine other password q", None),
            ("machine host login me", None),
        ] {
            assert_eq!(
                credentials(text.as_bytes(), "host").as_deref(),
                entry,
                "{text}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_entry_is_found_among_others_in_any_layout(
            login in "[a-z]{1,8}",
            password in "[ -~äß]{0,12}",
            others in prop::collection::vec("machine other login [a-z#]{1,8} password [!#-~]{1,8}( # machine host password x)?\n", 0..3),
            space in "( |\t|\n|\r\n|\n  )",
        ) {
            let quoted = format!("\"{}\"", password.replace('\\', r"\\").replace('"', r#"\""#));
            let entry = ["machine", "HOST", "login", &login, "password", &quoted].join(&space);
            let text = format!("{}{entry}\ndefault password other", others.concat());
            prop_assert_eq!(credentials(text.as_bytes(), "host"), Some(format!("{login}:{password}")));
        }

        #[test]
        fn the_lines_of_any_bytes_are_the_file(text: Vec<u8>) {
            prop_assert_eq!(lines(&text).flat_map(|line| line.raw).copied().collect::<Vec<u8>>(), &text[..]);
        }
    }
}
