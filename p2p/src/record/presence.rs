//! A member's heartbeat record, which also tells the others what it can and will do for them.

use serde::{Deserialize, Serialize};

use crate::membership::time::UnixTime;

/// A member's daily heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberPresence {
    /// The time by its clock.
    pub at: UnixTime,
    /// Whether the member is short-lived, like a CI job's node, and so does not promise to keep any path.
    pub is_temporary: bool,
    pub abilities: MemberAbilities,
    /// Which copies it takes.
    pub policy: CopyPolicy,
    /// Whether its operator has paused it. It then works for others only if no other member can.
    pub is_paused: bool,
    /// Whether it relays connections only if no other member can, because it is paused or limits its uploads.
    pub is_spared_as_relay: bool,
    /// Whether it reaches its local network by Wi-Fi.
    pub is_wireless: bool,
}

impl MemberPresence {
    /// Whether both say the same, apart from the time.
    pub fn matches_except_time(&self, other: &Self) -> bool {
        let at = other.at;
        *other == Self { at, ..*self }
    }

    /// Whether a program before 0.9.0 wrote it.
    pub fn is_outdated(&self) -> bool {
        !self.abilities.contains(MemberAbilities::CURRENT)
    }

    /// Fields are encoded by position. Trailing ones that have their default are left out.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut encoded = postcard::to_vec(&(self.at, self.is_temporary)).expect("plain data");
        let offer = (self.abilities, self.policy);
        if self.is_paused || self.is_spared_as_relay || self.is_wireless {
            let rest = (offer, self.is_paused, self.is_spared_as_relay);
            postcard::to_extend(&rest, &mut encoded).expect("plain data");
            if self.is_wireless {
                encoded.push(true.into());
            }
            return encoded;
        }
        if self.abilities == MemberAbilities::default() && self.policy == CopyPolicy::default() {
            return encoded;
        }
        postcard::to_extend(&offer, &mut encoded).expect("plain data");
        encoded
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let ((at, is_temporary), rest) = postcard::take_from_bytes(bytes).ok()?;
        // Version 0.2.0 ended here.
        let (abilities, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
        let (policy, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
        let ((is_paused, is_spared_as_relay), rest) =
            postcard::take_from_bytes(rest).unwrap_or_default();
        let is_wireless = postcard::from_bytes(rest).unwrap_or_default();
        Some(Self {
            at,
            is_temporary,
            abilities,
            policy,
            is_paused,
            is_spared_as_relay,
            is_wireless,
        })
    }
}

/// What a member's program and configuration let it do for others.
///
/// **Shape**: one bit for each ability, never reused. Unknown bits are ignored.
///
/// A new ability gets a constant of its own, from bit 13 on. A node sets it in
/// `node/src/cluster/replica/member_records.rs`, and others read it with `has_ability`. Do not add it to
/// [`Self::CURRENT`]: a member that lacks one of those bits counts as older than 0.9.0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAbilities(u64);

impl MemberAbilities {
    /// The bits that every program sets since 0.9.0, which was the first with bit 10. Members of 0.10.0 require each one.
    pub const CURRENT: MemberAbilities = MemberAbilities(0b101_0111_0011);

    /// It has no S3 bucket, whatever its role. This bit depends on its configuration, not on its program.
    pub const NO_BUCKET: MemberAbilities = MemberAbilities(1 << 7);

    /// It reads its bucket for other members. This bit follows its configuration too.
    pub const SHARES_BUCKET: MemberAbilities = MemberAbilities(1 << 9);

    /// It [marks](super::RemovalMarks) its removals, and brings needed paths back. Programs set this since 0.11.0.
    pub const RETURNS_PATHS: MemberAbilities = MemberAbilities(1 << 11);

    /// It keeps visitors from team caches. Programs set this since 0.11.0.
    pub const GUARDS_TEAM_CACHES: MemberAbilities = MemberAbilities(1 << 12);

    pub fn with(self, more: Self) -> Self {
        Self(self.0 | more.0)
    }

    pub fn contains(self, required: Self) -> bool {
        self.0 & required.0 == required.0
    }
}

/// Which paths a member stores copies of, on behalf of others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyPolicy {
    /// The copies that other members request of it.
    #[default]
    Some,
    /// Every path that it may read.
    All,
    /// No new copies: it keeps only its own paths.
    Own,
}
