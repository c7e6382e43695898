//! Edits a netrc file so that the edit can be undone byte for byte.
//!
//! Our entries have a login of their own and stand first, because curl takes the first entry of a
//! host.

use attic_node_core::sys::netrc::{Line, lines};

/// The contents of a netrc file; `None` for a missing one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Netrc(pub(crate) Option<Vec<u8>>);

impl Netrc {
    /// The token that we stored for `host`.
    pub(crate) fn token(&self, host: &str) -> Option<String> {
        self.lines().find_map(|line| token_in(&line, host))
    }

    /// Sets or removes our entry for `host`.
    pub(crate) fn with_token(&self, host: &str, token: Option<&str>) -> Netrc {
        let entry = token.map(|token| format!("machine {host} login {LOGIN} password {token}\n"));
        let mut text = entry.unwrap_or_default().into_bytes();
        let others = self.lines().filter(|line| token_in(line, host).is_none());
        text.extend(others.flat_map(|line| line.raw));
        if self.0.is_none() {
            text.extend(NEW_FILE.bytes());
        }
        Netrc((text.trim_ascii() != NEW_FILE.trim().as_bytes()).then_some(text))
    }

    /// Whether somebody else has made an entry for `host`.
    pub(crate) fn has_other_entry(&self, host: &str) -> bool {
        let others = self.lines().filter(|line| token_in(line, host).is_none());
        let words = Vec::from_iter(others.flat_map(|line| line.words));
        let is_entry = |pair: &[String]| pair[0] == "machine" && pair[1].eq_ignore_ascii_case(host);
        words.windows(2).any(is_entry)
    }

    fn lines(&self) -> impl Iterator<Item = Line<'_>> {
        lines(self.0.as_deref().unwrap_or_default())
    }
}

fn token_in(line: &Line, host: &str) -> Option<String> {
    let (token, before) = line.words.split_last()?;
    (before == ["machine", host, "login", LOGIN, "password"]).then(|| token.clone())
}

const LOGIN: &str = "attic-node";
/// Has no keyword of netrc, since older versions of curl know no comments.
const NEW_FILE: &str = "# Created by attic-node.\n";

#[cfg(test)]
mod tests {
    use attic_node_core::sys::netrc::credentials;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn the_token_comes_first_and_goes_without_a_trace() {
        for original in [
            None,
            Some(&b""[..]),
            Some(b"machine other login me password mine"),
            Some(b"machine host\r\n  login x\r\n  password \xe9\r\n"),
            Some(b"default login anonymous password me\n"),
        ] {
            let original = Netrc(original.map(<[u8]>::to_vec));
            let used = original.with_token("host", Some("old"));
            let used = used.with_token("host", Some("new"));
            let text = used.0.as_deref().unwrap();
            assert!(text.starts_with(b"machine host login attic-node password new\n"));
            assert_eq!(used.token("host").as_deref(), Some("new"));
            assert_eq!(used.token("other"), None);
            assert_eq!(used.with_token("host", None), original);
        }
    }

    #[test]
    fn an_entry_of_somebody_else_is_noticed() {
        let has_other = |text: &str| Netrc(Some(text.into())).has_other_entry("host");
        assert!(has_other("machine\n HOST login x password y"));
        assert!(!has_other("machine host login attic-node password y\r\n"));
        assert!(!has_other("# machine host\nmachine other login host"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn tokens_come_and_go_without_a_trace_in_any_file(
            original in prop::option::of(prop::collection::vec(
                prop_oneof![any::<Vec<u8>>(), "(machine|a|b|login|password|default|#|\"| |\n|\r\n){0,9}".prop_map(String::into_bytes)],
                0..4,
            )),
            changes in prop::collection::vec(("a|b", prop::option::of("[a-zA-Z0-9._-]{1,20}")), 0..6),
        ) {
            let original = Netrc(original.map(|parts| parts.concat()));
            let mut netrc = original.clone();
            for (host, token) in &changes {
                netrc = netrc.with_token(host, token.as_deref());
                prop_assert_eq!(&netrc.token(host), token);
                if let Some(token) = token {
                    let used = credentials(netrc.lines().next().unwrap().raw, host);
                    prop_assert_eq!(used, Some(format!("{LOGIN}:{token}")));
                }
            }
            prop_assert_eq!(netrc.with_token("a", None).with_token("b", None), original);
        }
    }
}
