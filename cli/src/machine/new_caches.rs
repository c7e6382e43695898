//! Stores which of the cluster's caches go into nix.conf automatically: team caches, and with
//! `install --follow-new-caches` all public ones.
//!
//! **Shape** of the file: `yes`, `no` or `unasked`, then the caches that have been seen, one on each line. So a cache
//! that the operator has refused, or removes again, stays out. Lines like `followed:ci` give each [`TeamCacheUse`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use attic_store::CacheName;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NewCachePolicy {
    pub(crate) is_agreed: Option<bool>,
    pub(super) known: BTreeSet<CacheName>,
    pub(super) team: BTreeMap<CacheName, TeamCacheUse>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TeamCacheUse {
    /// Nix uses it because it is a team cache.
    Followed,
    /// It was followed, and is no team cache any more.
    Ended,
    /// The operator has run `unuse`.
    Declined,
}

impl TeamCacheUse {
    fn prefix(self) -> &'static str {
        match self {
            Self::Followed => "followed:",
            Self::Ended => "ended:",
            Self::Declined => "declined:",
        }
    }

    fn parse_line(line: &str) -> Option<(CacheName, Self)> {
        let mut all = [Self::Followed, Self::Ended, Self::Declined].into_iter();
        all.find_map(|state| Some((line.strip_prefix(state.prefix())?.parse().ok()?, state)))
    }
}

impl NewCachePolicy {
    /// The operator's answer; `None` if the option was never given.
    pub(crate) fn saved_answer() -> Option<bool> {
        Self::saved()?.is_agreed
    }

    /// Whether the operator has turned this cache down with `unuse --system`.
    pub(crate) fn is_declined(name: &CacheName) -> bool {
        Self::saved().is_some_and(|policy| policy.team.get(name) == Some(&TeamCacheUse::Declined))
    }

    fn saved() -> Option<Self> {
        Self::parse(&fs::read_to_string(FILE).ok()?)
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        let is_agreed = match words.next()? {
            "unasked" => None,
            answer => Some(answer == "yes"),
        };
        Some(Self {
            is_agreed,
            team: words.clone().filter_map(TeamCacheUse::parse_line).collect(),
            known: words.filter_map(|word| word.parse().ok()).collect(),
        })
    }

    pub(super) fn render(&self) -> String {
        let mut text = String::from(match self.is_agreed {
            Some(true) => "yes\n",
            Some(false) => "no\n",
            None => "unasked\n",
        });
        for name in &self.known {
            text += name.as_str();
            text.push('\n');
        }
        for (name, state) in &self.team {
            text += &format!("{}{name}\n", state.prefix());
        }
        text
    }
}

/// This is outside the node's data directory, so that the unprivileged node cannot change the answer.
pub(super) const DIR: &str = "/var/lib/attic-node-follow";
pub(super) const FILE: &str = "/var/lib/attic-node-follow/new-caches";
