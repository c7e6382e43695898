//! The text format of a cluster's backup file, which contains the secret cluster key.
//!
//! **Shape**: lines. One is the text of the [`ClusterKey`], one is `attic-node-genesis-1:` and the founding record in
//! base64, and those that begin with `/` are addresses of members. Other text is ignored, and the key alone is a backup
//! too. Mail programs break and quote long lines, so each part is found by its beginning and its length.

use std::str::FromStr;

use data_encoding::{BASE64, BASE64_NOPAD};

use super::address::NodeAddress;
use super::genesis::{ClusterGenesis, ClusterKey, GenesisError, KEY_TEXT_PREFIX};
use crate::signed::StatementSigner;

/// Everything that a machine needs to become an administrator. `Debug` omits the key.
#[derive(Clone, Debug)]
pub struct ClusterBackup {
    pub key: ClusterKey,
    /// The cluster's founding record, with which a node that is no member can find the cluster.
    pub genesis: Option<ClusterGenesis>,
    /// Where members were reachable.
    pub addresses: Vec<NodeAddress>,
}

impl ClusterBackup {
    /// The contents of the file: a secret.
    pub fn to_text(&self) -> String {
        let mut lines = vec![HEADER.to_owned(), self.key.to_text()];
        let genesis = self.genesis.iter().map(ClusterGenesis::encode);
        lines.extend(genesis.map(|bytes| format!("{GENESIS_PREFIX}{}", BASE64.encode(&bytes))));
        lines.extend(self.addresses.iter().map(NodeAddress::to_string));
        lines.join("\n") + "\n"
    }
}

impl FromStr for ClusterBackup {
    type Err = GenesisError;

    fn from_str(text: &str) -> Result<Self, GenesisError> {
        let mut text = strip_mail_formatting(text);
        let has_genesis = text.contains(GENESIS_PREFIX);
        let key = take_base64(&mut text, KEY_TEXT_PREFIX, |bytes| {
            Some(ClusterKey::from_seed(bytes.try_into().ok()?))
        });
        let key = key.ok_or(GenesisError::Key)?;
        let genesis = take_base64(&mut text, GENESIS_PREFIX, |bytes| {
            ClusterGenesis::decode(bytes)
                .ok()
                .filter(|genesis| genesis.cluster_key == key.public())
        });
        if has_genesis && genesis.is_none() {
            return Err(GenesisError::Malformed);
        }
        Ok(Self {
            key,
            genesis,
            addresses: find_addresses(&text),
        })
    }
}

/// Removes spaces, quoting such as `>`, and `=`. Raw mail puts `=` before line breaks, and `=3D` for `=`.
fn strip_mail_formatting(text: &str) -> String {
    let mut text = text.replace("=3D", "");
    text.retain(|character| character.is_ascii_graphic() && !"=>|\"'`".contains(character));
    text
}

/// Removes and parses the shortest base64 text after `prefix` that `parse` accepts.
fn take_base64<T>(
    text: &mut String,
    prefix: &str,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> Option<T> {
    let (range, value) = text.match_indices(prefix).find_map(|(start, _)| {
        let digits = start + prefix.len();
        (digits..=text.len().min(digits + DIGITS_MAX)).find_map(|end| {
            let bytes = BASE64_NOPAD.decode(&text.as_bytes()[digits..end]).ok()?;
            Some((start..end, parse(&bytes)?))
        })
    })?;
    text.replace_range(range, "");
    Some(value)
}

/// Finds the addresses in `text`, which has no separators. Each runs from a protocol to a node id that is no relay's.
fn find_addresses(text: &str) -> Vec<NodeAddress> {
    let mut addresses = Vec::new();
    let mut start = None;
    for (at, _) in text.match_indices('/') {
        let rest = &text[at..];
        if FIRST_PROTOCOLS.iter().any(|first| rest.starts_with(first)) {
            start = Some(at);
        } else if let Some(start) = start
            && rest.starts_with(PEER)
            && let Some((address, after)) =
                text[start..].split_at_checked(at - start + PEER.len() + ID_LEN)
            && !after.starts_with(CIRCUIT)
        {
            addresses.extend(address.parse::<NodeAddress>());
        }
    }
    addresses
}

const HEADER: &str =
    "# Whoever has this file controls the cluster: attic-node cluster restore FILE";
const GENESIS_PREFIX: &str = "attic-node-genesis-1:";
/// An upper bound on the base64 digits of a founding record.
const DIGITS_MAX: usize = 256;
const FIRST_PROTOCOLS: [&str; 6] = ["/ip4/", "/ip6/", "/dns/", "/dns4/", "/dns6/", "/dnsaddr/"];
const PEER: &str = "/p2p/";
const CIRCUIT: &str = "/p2p-circuit";
/// The length of a node's id as text.
const ID_LEN: usize = 52;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn backup() -> ClusterBackup {
        let key = ClusterKey::from_seed([1; 32]);
        ClusterBackup {
            genesis: Some(key.create_genesis("office".parse().unwrap(), [2; 16])),
            addresses: vec![NodeAddress::new("/ip4/192.0.2.1/tcp/7746", key.public()).unwrap()],
            key,
        }
    }

    #[test]
    fn a_backup_survives_editors_and_mail() {
        let text = backup().to_text();
        let crlf = text.replace('\n', "\r\n");
        let quoted = text.replace('\n', "\n> ");
        for saved in [
            &text,
            &format!("\u{feff}{crlf}"),
            &quoted,
            &format!("\"{}\"", text.trim()),
        ] {
            assert_eq!(saved.parse::<ClusterBackup>().unwrap().to_text(), text);
        }
    }

    fn any_backup() -> impl Strategy<Value = ClusterBackup> {
        let relay = ClusterKey::from_seed([9; 32]).public();
        let multiaddr = prop_oneof![
            "/ip4/192\\.0\\.2\\.[1-9]/tcp/[1-9]{4}",
            "/dns4/[a-z-]{1,20}\\.example/udp/7746/quic-v1",
            Just(format!("/ip6/2001:db8::1/tcp/1/p2p/{relay}/p2p-circuit")),
        ];
        let address = (multiaddr, any::<[u8; 32]>()).prop_map(|(multiaddr, seed)| {
            NodeAddress::new(&multiaddr, ClusterKey::from_seed(seed).public()).unwrap()
        });
        let addresses = prop::collection::vec(address, 0..4);
        (any::<[u8; 32]>(), "[a-z][a-z ._-]{0,62}[a-z]", addresses).prop_map(
            |(seed, name, addresses)| {
                let key = ClusterKey::from_seed(seed);
                ClusterBackup {
                    genesis: Some(key.create_genesis(name.parse().unwrap(), [2; 16])),
                    addresses,
                    key,
                }
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(128) })]

        #[test]
        fn a_backup_is_read_wherever_mail_breaks_its_lines(
            backup in any_backup(),
            width in 10..100usize,
            line_break in prop::sample::select(&["\n", "\r\n", "\n> ", " \n>> ", "=\r\n"][..]),
        ) {
            let text = backup.to_text();
            let mut mail = "See https://example.org/ip4/ first.\n".to_owned();
            for part in text.lines().flat_map(|line| line.as_bytes().chunks(width)) {
                let part = String::from_utf8_lossy(part);
                mail += &if line_break.starts_with('=') { part.replace('=', "=3D") } else { part.into() };
                mail += line_break;
            }
            mail += "Bye\n";
            prop_assert_eq!(mail.parse::<ClusterBackup>().unwrap().to_text(), text);
        }

        #[test]
        fn a_damaged_backup_never_gives_another_key(backup in any_backup(), at in any::<prop::sample::Index>(), new in ".{0,3}") {
            let mut text = backup.to_text();
            let at = at.index(text.len());
            text.replace_range(at..=at, &new);
            if let Ok(read) = text.parse::<ClusterBackup>() {
                prop_assert_eq!(read.key.to_text(), backup.key.to_text());
            }
        }
    }

    #[test]
    fn a_bare_key_is_a_backup_and_a_damaged_one_is_not() {
        let bare: ClusterBackup = backup().key.to_text().parse().unwrap();
        assert_eq!((bare.genesis, bare.addresses), (None, Vec::new()));
        let text = backup().to_text();
        let without_key = text.replace("cluster-key-1:", "cluster-key-1:?");
        let shifted = text.replace("cluster-key-1:", "cluster-key-1:A");
        assert!(shifted.parse::<ClusterBackup>().is_err());
        assert_eq!(
            without_key.parse::<ClusterBackup>().unwrap_err(),
            GenesisError::Key
        );
        let of_other_key = text.replace(
            &backup().key.to_text(),
            &ClusterKey::from_seed([3; 32]).to_text(),
        );
        assert_eq!(
            of_other_key.parse::<ClusterBackup>().unwrap_err(),
            GenesisError::Malformed
        );
    }
}
