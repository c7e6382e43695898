//! The addresses of members, as they appear in tickets and in replies that redirect a joiner.
//!
//! The text is passed unchanged to the transport, which decides whether it is dialable. It is only
//! checked to be safe for terminals and logs: short, one line, plain ASCII.

use std::fmt::{Display, Formatter, Result as FmtResult};
use std::str::FromStr;

use attic_store::debug_as_display;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::NodeId;

/// A multiaddr, and the node that is expected there.
///
/// **Shape**: 1 to [`NodeAddress::LEN_MAX`] printable ASCII characters that begin with `/`, without the `/p2p/…` part:
/// the node id is a separate field.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "RawAddress")]
pub struct NodeAddress {
    multiaddr: String,
    node: NodeId,
}

impl NodeAddress {
    /// Longest multiaddr, in bytes.
    pub const LEN_MAX: usize = 128;

    /// The address `multiaddr` of `node`. Dialability is not checked.
    pub fn new(multiaddr: &str, node: NodeId) -> Result<Self, AddressError> {
        let is_printable = multiaddr.bytes().all(|byte| byte.is_ascii_graphic());
        let fits = is_printable && multiaddr.len() <= Self::LEN_MAX && multiaddr.starts_with('/');
        let multiaddr = fits.then(|| multiaddr.to_owned()).ok_or(AddressError)?;
        Ok(Self { multiaddr, node })
    }

    pub fn multiaddr(&self) -> &str {
        &self.multiaddr
    }

    pub fn node(&self) -> NodeId {
        self.node
    }
}

impl Display for NodeAddress {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        write!(f, "{}/p2p/{}", self.multiaddr, self.node)
    }
}

/// Reads what `Display` writes.
impl FromStr for NodeAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let (multiaddr, node) = text.rsplit_once("/p2p/").ok_or(AddressError)?;
        Self::new(multiaddr, node.parse().map_err(|_| AddressError)?)
    }
}

debug_as_display!(NodeAddress);

#[derive(Deserialize)]
struct RawAddress {
    multiaddr: String,
    node: NodeId,
}

impl TryFrom<RawAddress> for NodeAddress {
    type Error = AddressError;

    fn try_from(raw: RawAddress) -> Result<Self, AddressError> {
        Self::new(&raw.multiaddr, raw.node)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("not a multiaddr of at most {max} characters", max = NodeAddress::LEN_MAX)]
pub struct AddressError;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_short_plain_text() {
        let node = NodeId::from_bytes([7; 32]);
        let longest = format!("/{}", "x".repeat(NodeAddress::LEN_MAX - 1));
        for (text, good) in [
            ("/ip4/192.0.2.1/tcp/4001", true),
            (&*longest, true),
            (&*format!("{longest}x"), false),
            ("", false),
            ("ip4/192.0.2.1", false),
            ("/ip4/\x1b[31m", false),
            ("/dns/bücher", false),
            ("/ip4/192.0.2.1\n/x", false),
        ] {
            assert_eq!(NodeAddress::new(text, node).is_ok(), good, "{text:?}");
            let wire = postcard::to_vec(&(text, node)).unwrap();
            let read = postcard::from_bytes::<NodeAddress>(&wire);
            assert_eq!(read.is_ok(), good, "{text:?}");
        }
    }
}
