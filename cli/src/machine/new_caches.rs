//! Stores `install --follow-new-caches`: whether the cluster's future caches go into nix.conf automatically.
//!
//! **Shape** of the file: `yes`, `no` or `unasked`, then the caches that have been seen, one on each line. So a cache
//! that the operator has refused, or removes again, stays out.

use std::collections::BTreeSet;
use std::fs;

use attic_store::CacheName;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NewCachePolicy {
    pub(crate) is_agreed: Option<bool>,
    pub(super) known: BTreeSet<CacheName>,
}

impl NewCachePolicy {
    /// The operator's answer; `None` if the option was never given.
    pub(crate) fn saved_answer() -> Option<bool> {
        Self::parse(&fs::read_to_string(FILE).ok()?)?.is_agreed
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        let is_agreed = match words.next()? {
            "unasked" => None,
            answer => Some(answer == "yes"),
        };
        Some(Self {
            is_agreed,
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
        text
    }
}

/// This is outside the node's data directory, so that the unprivileged node cannot change the answer.
pub(super) const DIR: &str = "/var/lib/attic-node-follow";
pub(super) const FILE: &str = "/var/lib/attic-node-follow/new-caches";
