//! Edits the netrc file from which Nix takes its tokens for private caches, so that edits can be undone byte for byte.
//!
//! Our entries have a login name of their own, and come first because curl takes the first entry for a host.

use std::collections::BTreeMap;

use attic_node_core::sys::netrc::{NetrcLine, lines};

/// The contents of a netrc file; `None` for a missing one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Netrc(pub(super) Option<Vec<u8>>);

/// The netrc login name of one of our entries. A CI job's entry comes before the machine's, which stays in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NetrcLogin {
    Job,
    Machine,
}

/// Our tokens by login and host, in the order in which they are written.
pub(super) type TokenEntries = BTreeMap<(NetrcLogin, String), String>;

impl Netrc {
    pub(super) fn entries(&self) -> TokenEntries {
        let mut entries = TokenEntries::new();
        for (key, token) in self.lines().filter_map(|line| entry_in(&line)) {
            entries.entry(key).or_insert(token);
        }
        entries
    }

    pub(super) fn has_tokens(&self) -> bool {
        !self.entries().is_empty()
    }

    /// The same file with these entries in place of ours. A file that we have created goes away with its last entry.
    pub(super) fn with_entries(&self, entries: &TokenEntries) -> Self {
        let mut text = Vec::new();
        for ((login, host), token) in entries {
            let line = format!("machine {host} login {} password {token}\n", login.name());
            text.extend(line.bytes());
        }
        text.extend(self.other_lines().flat_map(|line| line.raw));
        if self.0.is_none() {
            text.extend(NEW_FILE.bytes());
        }
        Self((text.trim_ascii() != NEW_FILE.trim().as_bytes()).then_some(text))
    }

    /// Whether somebody else has made an entry for `host`.
    pub(super) fn has_other_entry(&self, host: &str) -> bool {
        let words: Vec<String> = self.other_lines().flat_map(|line| line.words).collect();
        words
            .windows(2)
            .any(|pair| pair[0] == "machine" && pair[1].eq_ignore_ascii_case(host))
    }

    fn other_lines(&self) -> impl Iterator<Item = NetrcLine<'_>> {
        self.lines().filter(|line| entry_in(line).is_none())
    }

    fn lines(&self) -> impl Iterator<Item = NetrcLine<'_>> {
        lines(self.0.as_deref().unwrap_or_default())
    }
}

impl NetrcLogin {
    fn name(self) -> &'static str {
        match self {
            Self::Job => "attic-node-ci",
            Self::Machine => "attic-node",
        }
    }
}

/// Parses one of our entries into its login and host, and its token. `None` for any other line.
fn entry_in(line: &NetrcLine) -> Option<((NetrcLogin, String), String)> {
    let words: Vec<&str> = line.words.iter().map(String::as_str).collect();
    let ["machine", host, "login", name, "password", token] = words[..] else {
        return None;
    };
    let login = [NetrcLogin::Job, NetrcLogin::Machine]
        .into_iter()
        .find(|login| login.name() == name)?;
    Some(((login, host.to_owned()), token.to_owned()))
}

/// The header of a file that this program creates. It has no netrc keyword, since older curl knows no comments.
pub(super) const NEW_FILE: &str = "# Created by attic-node.\n";

#[cfg(test)]
mod tests {
    use attic_node_core::sys::netrc::credentials;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    impl Netrc {
        fn token(&self, host: &str) -> Option<String> {
            self.entries()
                .remove(&(NetrcLogin::Machine, host.to_owned()))
        }

        fn with_token(&self, host: &str, token: Option<&str>) -> Netrc {
            let mut entries = self.entries();
            let key = (NetrcLogin::Machine, host.to_owned());
            match token {
                Some(token) => entries.insert(key, token.to_owned()),
                None => entries.remove(&key),
            };
            self.with_entries(&entries)
        }
    }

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
                    let ours = netrc.lines().take(netrc.entries().len());
                    let ours: Vec<u8> = ours.flat_map(|line| line.raw).copied().collect();
                    prop_assert_eq!(credentials(&ours, host), Some(format!("attic-node:{token}")));
                }
            }
            prop_assert_eq!(netrc.with_token("a", None).with_token("b", None), original);
        }
    }
}
