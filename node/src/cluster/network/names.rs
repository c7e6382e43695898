//! Remembers the names and program versions that nodes report about themselves.
//!
//! Each node sends its name and version to its peers. Names are unverified and only for display;
//! decisions use ids. Stored values are truncated and safe to print on a terminal.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::ids::NodeId;
use attic_p2p::network::{NetworkHandle, PeerInfo};
use parking_lot::Mutex;

use crate::cluster::context::ClusterContext;
use crate::config::value::{NAME_LEN_MAX, is_name_char};
use crate::sys::clock::unix_now;

/// The labels of all known nodes, including offline ones. Status output reads them, and a job saves them to a file.
#[derive(Debug, Default)]
pub(crate) struct NodeNames {
    labels: Mutex<BTreeMap<NodeId, NodeLabel>>,
    /// The last saved text, without the `last_seen` times of the peers that were connected then.
    written: Mutex<String>,
}

/// A node's self-reported name and version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeLabel {
    /// The name has at most [`NAME_LEN_MAX`] characters from `[0-9A-Za-z ._-]`.
    pub(crate) name: Option<String>,
    /// The version has at most [`NAME_LEN_MAX`] characters from `[0-9A-Za-z._+-]`.
    pub(crate) version: Option<String>,
    /// When the node was last connected, in Unix seconds.
    pub(crate) last_seen: Option<u64>,
}

impl NodeNames {
    /// Parses the saved names, skipping invalid lines. A line is `ID NAME`, then a version and a time after tabs.
    pub(crate) fn parse(text: &str) -> Self {
        let labels = text.lines().filter_map(|line| {
            let (node, rest) = line.split_once(' ')?;
            let mut fields = rest.split('\t');
            let label = NodeLabel {
                name: fields.next().and_then(sanitize_name),
                version: fields.next().and_then(sanitize_version),
                last_seen: fields.next().and_then(|text| text.parse().ok()),
            };
            Some((node.parse().ok()?, label))
        });
        Self {
            labels: Mutex::new(labels.collect()),
            written: Mutex::new(text.to_owned()),
        }
    }

    /// Returns the new file contents if they changed, and marks them as written. A new `last_seen` time of a
    /// `connected` peer does not count as a change, so that an idle node writes nothing.
    pub(crate) fn take_unwritten(&self, connected: &[NodeId]) -> Option<String> {
        let compared = self.to_text(connected);
        let written = std::mem::replace(&mut *self.written.lock(), compared.clone());
        (written != compared).then(|| self.to_text(&[]))
    }

    fn to_text(&self, without_time: &[NodeId]) -> String {
        let mut lines = String::new();
        for (node, label) in self.labels.lock().iter() {
            let Some(name) = &label.name else {
                continue;
            };
            let version = label.version.as_deref().unwrap_or("");
            let seen = match label.last_seen {
                Some(at) if !without_time.contains(node) => at.to_string(),
                _ => String::new(),
            };
            let line = format!("{node} {name}\t{version}\t{seen}");
            lines.push_str(line.trim_end());
            lines.push('\n');
        }
        lines
    }

    pub(crate) fn record_peers(&self, peers: &[PeerInfo]) {
        let mut labels = self.labels.lock();
        for peer in peers.iter().filter(|peer| !peer.agent.is_empty()) {
            let label = NodeLabel {
                last_seen: Some(unix_now()),
                ..NodeLabel::from_agent(&peer.agent)
            };
            labels.insert(peer.node, label);
        }
    }

    /// Forgets all nodes except the `members` and the [`FORMER_MAX`] others that were seen most recently.
    pub(crate) fn trim(&self, members: &BTreeSet<NodeId>) {
        let mut labels = self.labels.lock();
        let mut former: Vec<_> = labels
            .iter()
            .filter(|(node, _)| !members.contains(*node))
            .map(|(node, label)| (label.last_seen, *node))
            .collect();
        former.sort_unstable();
        for (_, node) in former.iter().rev().skip(FORMER_MAX) {
            labels.remove(node);
        }
    }

    /// Returns the nodes whose names are remembered, including former members.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.labels.lock().keys().copied().collect()
    }

    /// Returns the name that a node has reported, or else its id.
    pub(crate) fn display_name(&self, network: &NetworkHandle, node: NodeId) -> String {
        self.current_label(network, node)
            .name
            .unwrap_or_else(|| node.to_string())
    }

    /// Returns a member's name and version, as it reported them when connected. A large cluster dials members only on
    /// demand, so for one without an open connection they come from its `contact` record in the logs.
    pub(crate) fn member_label(&self, context: &ClusterContext, node: NodeId) -> NodeLabel {
        let reported = self.current_label(&context.network, node);
        // A member that this node has never met is known only by its contact record.
        let is_current = !context.network.is_dialing_on_demand() && reported.name.is_some();
        if is_current || context.is_connected(&node) {
            return reported;
        }
        match context.view.directory().contact(node) {
            Some(contact) => NodeLabel {
                last_seen: reported.last_seen,
                ..NodeLabel::from_agent(&contact.agent)
            },
            None => reported,
        }
    }

    pub(crate) fn current_label(&self, network: &NetworkHandle, node: NodeId) -> NodeLabel {
        let status = network.status();
        self.label(&node, status.peer(&node))
    }

    /// Returns the label that a connected `peer` reports, or else the node's last known label.
    pub(crate) fn label(&self, node: &NodeId, peer: Option<&PeerInfo>) -> NodeLabel {
        match peer.filter(|peer| !peer.agent.is_empty()) {
            Some(peer) => NodeLabel::from_agent(&peer.agent),
            None => self.labels.lock().get(node).cloned().unwrap_or_default(),
        }
    }
}

impl NodeLabel {
    /// Parses an agent string, which has the form `attic-node/VERSION NAME`.
    pub(crate) fn from_agent(agent: &str) -> Self {
        let (program, name) = agent.split_once(' ').unwrap_or((agent, ""));
        Self {
            name: sanitize_name(name),
            version: program.strip_prefix(PROGRAM).and_then(sanitize_version),
            last_seen: None,
        }
    }
}

fn sanitize_version(text: &str) -> Option<String> {
    let version: String = text
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || "._+-".contains(*c))
        .take(NAME_LEN_MAX)
        .collect();
    (!version.is_empty()).then_some(version)
}

/// Returns the string with which this node reports its version and name to peers.
pub(crate) fn agent_string(name: Option<&str>) -> String {
    let name = name.map_or_else(host_name, str::to_owned);
    format!("{PROGRAM}{} {name}", env!("CARGO_PKG_VERSION"))
}

pub(crate) fn host_name() -> String {
    let name = rustix::system::uname();
    sanitize_name(&name.nodename().to_string_lossy()).unwrap_or_else(|| "node".to_owned())
}

/// Removes invalid characters from a name and truncates it. Returns `None` if nothing remains.
fn sanitize_name(text: &str) -> Option<String> {
    let chars = text.chars().filter(|c| is_name_char(*c));
    let name: String = chars.take(NAME_LEN_MAX).collect();
    let name = name.trim();
    (!name.is_empty()).then(|| name.to_owned())
}

/// The maximum number of former members whose names are remembered.
const FORMER_MAX: usize = 1024;
const PROGRAM: &str = "attic-node/";

#[cfg(test)]
mod tests {
    use attic_p2p::identity::Identity;

    use super::*;

    #[test]
    fn agent_strings_are_truncated_and_sanitized() {
        let long = format!("attic-node/1 {}", "x".repeat(200));
        for (agent, name, version) in [
            ("attic-node/1.2.3 desk 4", Some("desk 4"), Some("1.2.3")),
            ("attic-node/1.2.3", None, Some("1.2.3")),
            ("attic-node/ ", None, None),
            ("", None, None),
            ("other/7 desk", Some("desk"), None),
            (
                "attic-node/1\u{1b}[31m \u{202e}desk\u{7}\u{1b}]0;owned",
                Some("desk0owned"),
                Some("131m"),
            ),
            (&long, Some(&*"x".repeat(64)), Some("1")),
        ] {
            let label = NodeLabel::from_agent(agent);
            assert_eq!(label.name.as_deref(), name, "{agent:?}");
            assert_eq!(label.version.as_deref(), version, "{agent:?}");
        }
    }

    #[test]
    fn the_agent_string_round_trips() {
        let label = NodeLabel::from_agent(&agent_string(Some("build-1")));
        assert_eq!(label.name.as_deref(), Some("build-1"));
        assert_eq!(label.version.as_deref(), Some(env!("CARGO_PKG_VERSION")));
        assert!(NodeLabel::from_agent(&agent_string(None)).name.is_some());
    }

    #[test]
    fn the_oldest_former_members_are_forgotten_first() {
        let nodes: Vec<_> = (0..FORMER_MAX + 2)
            .map(|_| Identity::generate().node_id())
            .collect();
        let lines = nodes
            .iter()
            .enumerate()
            .map(|(seen, node)| format!("{node} runner\t1\t{seen}\n"));
        let names = NodeNames::parse(&lines.collect::<String>());
        names.trim(&BTreeSet::from([nodes[0]]));
        let nameless: Vec<_> = nodes
            .iter()
            .filter(|node| names.label(node, None).name.is_none())
            .collect();
        assert_eq!(nameless, [&nodes[1]]);
    }

    #[test]
    fn names_outlive_a_restart() {
        let node = Identity::from_seed([7; 32]).node_id();
        let text = format!("nonsense\n{node} desk 4\nx y\n");
        let names = NodeNames::parse(&text);
        assert_eq!(names.label(&node, None).name.as_deref(), Some("desk 4"));
        let text = format!("{node} desk 4\n");
        assert_eq!(
            names.take_unwritten(&[]),
            Some(text),
            "without the nonsense"
        );
        assert_eq!(names.take_unwritten(&[]), None);
    }

    #[test]
    fn the_time_of_a_peer_is_written_when_it_has_gone() {
        let node = Identity::from_seed([7; 32]).node_id();
        let names = NodeNames::parse(&format!("{node} desk\t1\t5\n"));
        names.take_unwritten(&[node]);
        names.labels.lock().get_mut(&node).unwrap().last_seen = Some(9000);
        assert_eq!(names.take_unwritten(&[node]), None);
        assert_eq!(
            names.take_unwritten(&[]),
            Some(format!("{node} desk\t1\t9000\n"))
        );
    }
}
