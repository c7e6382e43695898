//! The backup file of a cluster.
//!
//! **Shape**: words. One is the text of the [`ClusterKey`], one is `attic-node-genesis-1:` and the
//! founding record in base64, and those that begin with `/` are addresses of members. Other words are
//! ignored, and the key alone is a backup too.

use std::str::FromStr;

use data_encoding::BASE64;

use super::address::Address;
use super::genesis::{ClusterKey, Genesis, GenesisError};
use crate::signed::Signer;

/// All that makes a machine an administrator. `Debug` omits the key.
#[derive(Clone, Debug)]
pub struct Backup {
    /// The cluster key.
    pub key: ClusterKey,
    /// Lets a node that is no member find the cluster.
    pub genesis: Option<Genesis>,
    /// Where members were reachable.
    pub addresses: Vec<Address>,
}

impl Backup {
    /// The contents of the file: a secret.
    pub fn to_text(&self) -> String {
        let mut lines = vec![HEADER.to_owned(), self.key.to_text()];
        let genesis = self.genesis.iter().map(Genesis::encode);
        lines.extend(genesis.map(|bytes| format!("{GENESIS_PREFIX}{}", BASE64.encode(&bytes))));
        let addresses = self.addresses.iter();
        lines.extend(addresses.map(|it| format!("{}{PEER}{}", it.multiaddr(), it.node())));
        lines.join("\n") + "\n"
    }
}

impl FromStr for Backup {
    type Err = GenesisError;

    fn from_str(text: &str) -> Result<Backup, GenesisError> {
        let words = || text.split(|c: char| !c.is_ascii_graphic() || "\"'`".contains(c));
        let key = words().find_map(|word| word.parse::<ClusterKey>().ok());
        let key = key.ok_or(GenesisError::Key)?;
        let genesis = |digits: &str| {
            let bytes = BASE64.decode(digits.as_bytes());
            let genesis = Genesis::decode(&bytes.map_err(|_| GenesisError::Malformed)?)?;
            let is_of_key = genesis.cluster_key == key.public();
            is_of_key.then_some(genesis).ok_or(GenesisError::Malformed)
        };
        let digits = words().find_map(|word| word.strip_prefix(GENESIS_PREFIX));
        let address = |word: &str| {
            let (multiaddr, node) = word.rsplit_once(PEER)?;
            Address::new(multiaddr, node.parse().ok()?).ok()
        };
        Ok(Backup {
            genesis: digits.map(genesis).transpose()?,
            addresses: words().filter_map(address).collect(),
            key,
        })
    }
}

const HEADER: &str =
    "# Whoever has this file controls the cluster: attic-node cluster restore FILE";
const GENESIS_PREFIX: &str = "attic-node-genesis-1:";
const PEER: &str = "/p2p/";

#[cfg(test)]
mod tests {
    use super::*;

    fn backup() -> Backup {
        let key = ClusterKey::from_seed([1; 32]);
        Backup {
            genesis: Some(key.found("office".parse().unwrap(), [2; 16])),
            addresses: vec![Address::new("/ip4/192.0.2.1/tcp/7746", key.public()).unwrap()],
            key,
        }
    }

    #[test]
    fn a_backup_survives_editors_and_mail() {
        let text = backup().to_text();
        let (crlf, quoted) = (text.replace('\n', "\r\n"), text.replace('\n', "\n> "));
        for saved in [
            &text,
            &format!("\u{feff}{crlf}"),
            &quoted,
            &format!("\"{}\"", text.trim()),
        ] {
            assert_eq!(saved.parse::<Backup>().unwrap().to_text(), text);
        }
    }

    #[test]
    fn a_bare_key_is_a_backup_and_a_damaged_one_is_not() {
        let bare: Backup = backup().key.to_text().parse().unwrap();
        assert_eq!((bare.genesis, bare.addresses), (None, Vec::new()));
        let text = backup().to_text();
        let without_key = text.replace("cluster-key-1:", "cluster-key-1:A");
        assert_eq!(
            without_key.parse::<Backup>().unwrap_err(),
            GenesisError::Key
        );
        let of_other_key = text.replace(
            &backup().key.to_text(),
            &ClusterKey::from_seed([3; 32]).to_text(),
        );
        assert_eq!(
            of_other_key.parse::<Backup>().unwrap_err(),
            GenesisError::Malformed
        );
    }
}
