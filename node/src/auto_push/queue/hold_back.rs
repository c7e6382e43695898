//! An automatic push *holds back* a path, that is, leaves it in the queue, while it is or depends on a private or
//! quarantined path. A job also does so for a working tree. The cause is saved with the entry, and also as a sentence. Up to 0.5.0, only that was saved.

use attic_store::StorePath;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldBackReason {
    pub cause: HoldBackCause,
    /// Whether the cause lies in the path itself, and not in a reference or an input.
    pub is_own: bool,
}

/// Why an unattended push holds a path back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HoldBackCause {
    /// It comes from a private cache.
    Private,
    /// It may come from a private cache: no member that is online can tell, or its cache does not answer.
    Unknown,
    /// It was quarantined, and is still in this machine's store.
    Quarantined,
    /// It is a working tree that no user has named.
    WorkingTree,
    /// Its derivation forbids sharing it, and it is no argument of `push`.
    Unshared,
}

impl HoldBackReason {
    /// The inverse of [`HoldBackCause::reason`].
    pub(super) fn from_reason(reason: &str) -> Option<Self> {
        let causes = [
            HoldBackCause::Private,
            HoldBackCause::Unknown,
            HoldBackCause::Quarantined,
        ];
        let cause = causes
            .into_iter()
            .find(|cause| reason.contains(cause.phrase()))?;
        let is_own = reason.starts_with(&format!("it {}", cause.phrase()));
        Some(Self { cause, is_own })
    }
}

impl HoldBackCause {
    /// The start of the sentence that explains why `path` is held back. `needed` is the path that has this cause.
    pub fn reason(self, path: &StorePath, needed: &StorePath, is_input: bool) -> String {
        if path == needed {
            format!("it {}", self.phrase())
        } else if is_input {
            format!("it was built with {needed}, which {}", self.phrase())
        } else {
            format!("it needs {needed}, which {}", self.phrase())
        }
    }

    /// This text must not change: an entry of 0.5.0 or older is recognised as held back only by it.
    fn phrase(self) -> &'static str {
        match self {
            Self::Private => "comes from a private cache",
            Self::Unknown => "may come from a private cache",
            Self::Quarantined => "is quarantined",
            Self::WorkingTree => "is a working tree",
            Self::Unshared => "has `atticNodePublish = false`",
        }
    }
}

/// Parses the input that a sentence of version 0.5.0 names, which saved it in no other field.
pub(super) fn input_in_reason(reason: &str) -> Option<StorePath> {
    let (input, _) = reason.strip_prefix(INPUT_PREFIX)?.split_once(',')?;
    input.parse().ok()
}

const INPUT_PREFIX: &str = "it may have parts of its input ";

#[cfg(test)]
mod tests {
    use super::HoldBackCause::{Private, Quarantined, Unknown};
    use super::*;

    #[test]
    fn the_reasons_of_older_queues_give_their_holds() {
        let hold = |cause, is_own| Some(HoldBackReason { cause, is_own });
        for (reason, expected) in [
            ("it comes from a private cache, and", hold(Private, true)),
            ("it may come from a private cache", hold(Unknown, true)),
            ("it needs a, which is quarantined", hold(Quarantined, false)),
            ("connection refused", None),
        ] {
            assert_eq!(HoldBackReason::from_reason(reason), expected, "{reason}");
        }
    }
}
