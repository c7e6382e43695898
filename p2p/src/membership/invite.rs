//! The table of counted tickets.
//!
//! A ticket is a bearer secret, so its uses must be counted in one place: this table, stored in a file on the issuer
//! that created the ticket. The table records which nodes redeemed it, so a node whose reply was lost can retry without
//! consuming another use.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Formatter, Result as FmtResult};

use ed25519_dalek::{Signer as _, SigningKey};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::NodeId;
use crate::membership::certificate::Delegation;
use crate::membership::refusal::AdmissionRefusal;
use crate::membership::scopes::Scopes;
use crate::membership::time::UnixTime;
use crate::membership::{Role, bounded};
use crate::signed::StatementSigner;

/// The key of a ticket, known to its holders. `Debug` shows only the public key. Wiped on drop.
#[derive(Clone)]
pub struct InviteKey(SigningKey);

impl InviteKey {
    /// Derives the key from `seed`, which must be random.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self(SigningKey::from_bytes(&seed))
    }

    /// The public key, which identifies the invitation.
    pub fn id(&self) -> NodeId {
        NodeId::from_bytes(self.0.verifying_key().to_bytes())
    }

    /// The ticket's secret, as passed to [`InviteKey::from_seed`].
    pub fn seed(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }
}

impl StatementSigner for InviteKey {
    fn public(&self) -> NodeId {
        self.id()
    }

    fn sign(&self, bytes: &[u8]) -> [u8; 64] {
        self.0.sign(bytes).to_bytes()
    }
}

impl Debug for InviteKey {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.debug_tuple("InviteKey").field(&self.id()).finish()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteTerms {
    /// The new member's role.
    pub role: Role,
    /// The new member's cache permissions.
    pub scopes: Scopes,
    /// The last second of the offer.
    pub not_after: UnixTime,
}

impl InviteTerms {
    /// The terms of an open ticket, which are those of the `delegation` to its key.
    pub fn from_delegation(delegation: &Delegation) -> Self {
        Self {
            role: delegation.role,
            scopes: delegation.scopes.clone(),
            not_after: delegation.not_after,
        }
    }
}

/// One counted invitation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invite {
    key: NodeId,
    terms: InviteTerms,
    uses: u32,
    redeemed: BTreeSet<NodeId>,
}

impl Invite {
    /// Maximum uses of an invitation. Use an open ticket for more.
    pub const USES_MAX: u32 = 1024;

    pub fn new(key: NodeId, terms: InviteTerms, uses: u32) -> Result<Self, InviteError> {
        if !(1..=Self::USES_MAX).contains(&uses) {
            return Err(InviteError::Uses(uses));
        }
        Ok(Self {
            key,
            terms,
            uses,
            redeemed: BTreeSet::new(),
        })
    }

    /// The public half of the ticket's key.
    pub fn key(&self) -> NodeId {
        self.key
    }

    pub fn terms(&self) -> &InviteTerms {
        &self.terms
    }

    pub fn uses_left(&self) -> u32 {
        let used = u32::try_from(self.redeemed.len()).unwrap_or(u32::MAX);
        self.uses.saturating_sub(used)
    }

    pub fn redeemed(&self) -> &BTreeSet<NodeId> {
        &self.redeemed
    }
}

/// The invitations of one issuer.
///
/// **Shape** when serialised: a list of at most [`InviteTable::COUNT_MAX`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "RawInviteTable", into = "RawInviteTable")]
pub struct InviteTable {
    by_key: BTreeMap<NodeId, Invite>,
}

impl InviteTable {
    pub const COUNT_MAX: usize = 1024;

    /// Adds `invite`. Expired invitations are dropped only when the table is full, so that a late
    /// joiner gets an accurate error.
    pub fn add(&mut self, invite: Invite, now: UnixTime) -> Result<(), InviteError> {
        if self.by_key.len() >= Self::COUNT_MAX {
            self.by_key.retain(|_, known| now <= known.terms.not_after);
        }
        if self.by_key.len() >= Self::COUNT_MAX {
            return Err(InviteError::Full);
        }
        self.insert(invite)
    }

    fn insert(&mut self, invite: Invite) -> Result<(), InviteError> {
        if self.by_key.contains_key(&invite.key) {
            return Err(InviteError::Known);
        }
        self.by_key.insert(invite.key, invite);
        Ok(())
    }

    /// Redeems the invitation `key` for `node` and returns its terms.
    ///
    /// A node that was counted before is not counted again. The reply must not be sent before the table is on disk. A
    /// refusal leaves the table unchanged.
    pub fn redeem(
        &mut self,
        key: NodeId,
        node: NodeId,
        now: UnixTime,
    ) -> Result<&InviteTerms, AdmissionRefusal> {
        let Some(invite) = self.by_key.get_mut(&key) else {
            return Err(AdmissionRefusal::TicketUnknown);
        };
        let not_after = invite.terms.not_after;
        if now > not_after {
            return Err(AdmissionRefusal::TicketExpired { not_after });
        }
        if !invite.redeemed.contains(&node) {
            if invite.uses_left() == 0 {
                return Err(AdmissionRefusal::TicketUsedUp);
            }
            invite.redeemed.insert(node);
        }
        Ok(&invite.terms)
    }

    /// All invitations, ordered by key.
    pub fn list(&self) -> impl Iterator<Item = &Invite> {
        self.by_key.values()
    }

    /// Removes the invitation `key`; `false` if it is unknown. Nodes that redeemed it stay members.
    pub fn revoke(&mut self, key: NodeId) -> bool {
        self.by_key.remove(&key).is_some()
    }
}

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct RawInviteTable(
    #[serde(deserialize_with = "bounded::list::<_, _, { InviteTable::COUNT_MAX }>")] Vec<Invite>,
);

impl From<InviteTable> for RawInviteTable {
    fn from(invites: InviteTable) -> Self {
        Self(invites.by_key.into_values().collect())
    }
}

impl TryFrom<RawInviteTable> for InviteTable {
    type Error = InviteError;

    fn try_from(raw: RawInviteTable) -> Result<Self, InviteError> {
        let mut invites = Self::default();
        for read in raw.0 {
            let mut invite = Invite::new(read.key, read.terms, read.uses)?;
            invite.redeemed = read.redeemed;
            invites.insert(invite)?;
        }
        Ok(invites)
    }
}

/// Why an invitation cannot be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum InviteError {
    /// The number of uses is zero or too large.
    #[error("invitation for {0} nodes, not 1 to {max}", max = Invite::USES_MAX)]
    Uses(u32),
    /// The table is full of unexpired invitations.
    #[error("{max} invitations are open already: revoke some", max = InviteTable::COUNT_MAX)]
    Full,
    #[error("invitation is known already")]
    Known,
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: NodeId = NodeId::from_bytes([1; 32]);
    const DAY: UnixTime = UnixTime(86_400);

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn invite(key: NodeId, uses: u32) -> Invite {
        let terms = InviteTerms {
            role: Role::Member,
            scopes: Scopes::read_all(),
            not_after: DAY,
        };
        Invite::new(key, terms, uses).unwrap()
    }

    fn table(uses: u32) -> InviteTable {
        let mut invites = InviteTable::default();
        invites.add(invite(KEY, uses), UnixTime(0)).unwrap();
        invites
    }

    #[test]
    fn a_use_is_counted_once_per_node() {
        let mut invites = table(2);
        for (joiner, expected) in [
            (node(10), Ok(())),
            (node(10), Ok(())),
            (node(11), Ok(())),
            (node(12), Err(AdmissionRefusal::TicketUsedUp)),
            (node(10), Ok(())),
        ] {
            let outcome = invites.redeem(KEY, joiner, DAY).map(|_| ());
            assert_eq!(outcome, expected, "{joiner}");
        }
        assert_eq!(invites.list().next().unwrap().uses_left(), 0);
    }

    #[test]
    fn unknown_and_expired_tickets_get_different_refusals() {
        let mut invites = table(1);
        let after = UnixTime(DAY.0 + 1);
        let unknown = invites.redeem(node(9), node(10), after);
        assert_eq!(unknown, Err(AdmissionRefusal::TicketUnknown));
        let expired = invites.redeem(KEY, node(10), after);
        assert_eq!(
            expired,
            Err(AdmissionRefusal::TicketExpired { not_after: DAY })
        );
        assert_eq!(invites, table(1), "a refusal counts nothing");
    }

    #[test]
    fn a_revoked_invite_is_unknown() {
        let mut invites = table(1);
        assert!(invites.revoke(KEY));
        assert!(!invites.revoke(KEY));
        let outcome = invites.redeem(KEY, node(10), UnixTime(0));
        assert_eq!(outcome, Err(AdmissionRefusal::TicketUnknown));
    }

    #[test]
    fn a_full_table_drops_expired_invites_alone() {
        let key = |number: usize| {
            let mut bytes = [0; 32];
            bytes[..8].copy_from_slice(&(number as u64).to_be_bytes());
            NodeId::from_bytes(bytes)
        };
        let mut invites = InviteTable::default();
        for number in 0..InviteTable::COUNT_MAX {
            invites.add(invite(key(number), 1), DAY).unwrap();
        }
        let one_more = invite(key(InviteTable::COUNT_MAX), 1);
        assert_eq!(invites.add(one_more.clone(), DAY), Err(InviteError::Full));
        assert_eq!(invites.list().count(), InviteTable::COUNT_MAX);
        assert_eq!(invites.add(one_more, UnixTime(DAY.0 + 1)), Ok(()));
        assert_eq!(invites.list().count(), 1);
    }

    #[test]
    fn a_key_is_added_once() {
        let again = table(1).add(invite(KEY, 5), UnixTime(0));
        assert_eq!(again, Err(InviteError::Known));
    }

    #[test]
    fn uses_are_bounded() {
        let terms = invite(KEY, 1).terms;
        for uses in [0, Invite::USES_MAX + 1] {
            let outcome = Invite::new(KEY, terms.clone(), uses);
            assert_eq!(outcome, Err(InviteError::Uses(uses)));
        }
    }

    #[test]
    fn a_table_survives_its_file() {
        let mut invites = table(2);
        invites.redeem(KEY, node(10), DAY).unwrap();
        let bytes = postcard::to_vec(&invites).unwrap();
        assert_eq!(postcard::from_bytes::<InviteTable>(&bytes), Ok(invites));
    }

    #[test]
    fn a_file_with_a_key_twice_is_refused() {
        let bytes = postcard::to_vec(&[invite(KEY, 1), invite(KEY, 2)].to_vec()).unwrap();
        assert!(postcard::from_bytes::<InviteTable>(&bytes).is_err());
    }

    #[test]
    fn debug_does_not_show_the_key() {
        let key = InviteKey::from_seed([5; 32]);
        assert_eq!(format!("{key:?}"), format!("InviteKey({})", key.id()));
    }
}
