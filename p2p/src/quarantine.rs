//! Tells the two kinds of quarantined contents apart.
//!
//! Contents that somebody has named by their path are *banned*: they stay out of the cache even if Nix builds them
//! again. Contents that were selected by their pusher are only suspect, so an honest build of the same bytes clears them.
//!
//! A quarantine lists a [`NarTag`] for each version of a path. For a version that is only suspect it also lists a
//! *mark*, which is that tag with all bits inverted. No NAR has such a tag, so the marks pass unharmed through logs and
//! files whose format knows only versions, and a quarantine without marks bans all that it names.

use std::collections::BTreeSet;

use crate::record::NarTag;

/// What a quarantine says about the contents that it finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuarantineKind {
    Banned,
    Suspect,
}

/// Whether any of a path's quarantines bans `nar`. `listed` has their tags, each with the time of its quarantine.
pub fn is_banned<T: Copy + PartialEq>(listed: &[(T, NarTag)], nar: NarTag) -> bool {
    let mut listings = listed.iter().filter(|(_, tag)| *tag == nar);
    listings.any(|(at, _)| !listed.contains(&(*at, mark(nar))))
}

/// The tags for a quarantine of the versions `found`, which replaces the `earlier` ones. What those ban stays banned.
pub fn tags_to_list<T: Copy + PartialEq>(
    kind: QuarantineKind,
    found: impl IntoIterator<Item = NarTag>,
    earlier: &[(T, NarTag)],
) -> BTreeSet<NarTag> {
    let mut tags: BTreeSet<NarTag> = earlier.iter().map(|(_, tag)| *tag).collect();
    for nar in found {
        tags.insert(nar);
        match kind {
            QuarantineKind::Banned => tags.remove(&mark(nar)),
            QuarantineKind::Suspect => tags.insert(mark(nar)),
        };
    }
    for (_, nar) in earlier.iter().filter(|(_, nar)| is_banned(earlier, *nar)) {
        tags.remove(&mark(*nar));
    }
    tags
}

fn mark(nar: NarTag) -> NarTag {
    NarTag::from_bytes(nar.as_bytes().map(|byte| !byte))
}

#[cfg(test)]
mod tests {
    use super::QuarantineKind::{Banned, Suspect};
    use super::*;

    #[test]
    fn contents_are_banned_once_any_quarantine_has_named_them() {
        let [nar, other] = [1, 2].map(|byte| NarTag::from_bytes([byte; 8]));
        for (quarantines, expected) in [
            (&[(Suspect, nar)][..], false),
            (&[(Banned, nar)], true),
            (&[(Banned, other)], false),
            (&[(Suspect, nar), (Suspect, nar)], false),
            (&[(Suspect, nar), (Banned, other)], false),
            (&[(Suspect, nar), (Banned, nar)], true),
            (&[(Banned, nar), (Suspect, nar)], true),
            (&[(Banned, nar), (Suspect, other)], true),
        ] {
            let mut listed = Vec::new();
            for (at, (kind, found)) in quarantines.iter().enumerate() {
                let tags = tags_to_list(*kind, [*found], &listed);
                listed = tags.into_iter().map(|tag| (at, tag)).collect();
            }
            assert_eq!(is_banned(&listed, nar), expected, "{quarantines:?}");
        }
    }
}
