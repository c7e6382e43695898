//! The log record in which a member publishes its addresses, so that members that have never met it can dial it.

use libp2p::Multiaddr;
use serde::{Deserialize, Serialize};

use crate::multiaddr::{is_circuit, is_dialable};

/// A member's name and addresses. Only members of clusters that are too large for a full mesh write one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberContact {
    /// The member's program and name, as it reports them to its peers.
    pub agent: String,
    /// The member's addresses, the best first, without relays and `/p2p/…`.
    pub addresses: Vec<Multiaddr>,
    /// Whether other sites are likely to reach it, and it relays for them.
    pub hub: Option<RelayHubReason>,
}

/// Why a member counts as a hub, which relays connections for other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelayHubReason {
    /// Its operator has asked it to relay.
    Configured,
    /// It has a public address, or announces one. A firewall may still hide it.
    Public,
}

impl MemberContact {
    /// Drops what exceeds the bounds, and addresses that cannot be dialed.
    pub fn new(
        agent: &str,
        addresses: impl IntoIterator<Item = Multiaddr>,
        hub: Option<RelayHubReason>,
    ) -> Self {
        let agent = agent.chars().take(AGENT_LEN_MAX).collect();
        let is_usable = |address: &Multiaddr| is_dialable(address) && !is_circuit(address);
        let usable = addresses.into_iter().filter(is_usable);
        Self {
            agent,
            addresses: usable.take(ADDRESSES_MAX).collect(),
            hub,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let addresses: Vec<Vec<u8>> = self.addresses.iter().map(Multiaddr::to_vec).collect();
        postcard::to_vec(&(&self.agent, addresses, self.hub)).expect("plain data")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let ((agent, addresses), rest) =
            postcard::take_from_bytes::<(&str, Vec<Vec<u8>>)>(bytes).ok()?;
        let addresses = addresses
            .into_iter()
            .filter_map(|bytes| Multiaddr::try_from(bytes).ok());
        // A missing or unknown kind of hub counts as none, so that other versions can still dial the member.
        let hub = postcard::from_bytes(rest).unwrap_or_default();
        Some(Self::new(agent, addresses, hub))
    }
}

const AGENT_LEN_MAX: usize = 128;
const ADDRESSES_MAX: usize = 4;
