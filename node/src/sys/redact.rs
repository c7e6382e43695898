//! Hides the passwords of URLs in text that is shown or logged.

/// Replaces the password of each URL in `text` by `***`.
pub fn redact(text: &str) -> String {
    let words = text.split_inclusive(char::is_whitespace);
    let redacted = |word: &str| {
        if word.contains("://") {
            redact_url(word)
        } else {
            word.to_owned()
        }
    };
    words.map(redacted).collect()
}

/// Replaces the password in a value that is meant as one URL, and may be malformed: people omit the
/// scheme, and do not escape a space, `/` or `@` in a password.
pub fn redact_url(text: &str) -> String {
    let start = text.find("://").map_or(0, |at| at + 3);
    let (scheme, rest) = text.split_at(start);
    let Some((credentials, host)) = rest.rsplit_once('@') else {
        return text.to_owned();
    };
    // The `@` of `host:80/a@b` is in the path.
    let is_port = |text: &str| {
        let digits = text.split_once('/');
        digits.is_some_and(|(digits, _)| digits.parse::<u16>().is_ok())
    };
    let is_web = scheme.ends_with("http://") || scheme.ends_with("https://");
    match credentials.split_once(':') {
        Some((user, password)) if !user.contains('/') && !is_port(password) => {
            format!("{scheme}{user}:***@{host}")
        }
        // Without a password, the user name is usually a token.
        None if is_web && !credentials.contains('/') => format!("{scheme}***@{host}"),
        // The URL may have another in its query.
        _ if rest.contains("://") => format!("{scheme}{}", redact_url(rest)),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_hidden_and_all_else_stays() {
        for (text, shown) in [
            ("at https://ci:sesame@h/a: no", "at https://ci:***@h/a: no"),
            ("`http://:s/e@s#a?me@h:80`", "`http://:***@h:80`"),
            ("http://a:1@h http://b:2@h", "http://a:***@h http://b:***@h"),
            ("https://token@h", "https://***@h"),
            (
                "s3://b/?endpoint=http://a:b@h",
                "s3://b/?endpoint=http://a:***@h",
            ),
        ] {
            assert_eq!(redact(text), shown);
        }
        for text in ["ssh://me@h", "http://h:80/a@b", "https://h/@a", "to:me@h"] {
            assert_eq!(redact(text), text);
        }
        assert_eq!(redact_url("ci:open sesame@h"), "ci:***@h");
    }
}
