//! Sets up test clusters whose members differ in their rights and in `mesh.copies`.

use testnet::cluster::ProcessCluster;
use testnet::node::TestNode;
use testnet::program::until;

/// A connected member for each right and configuration. The first is the administrator.
pub(super) fn office(members: &[(&str, &str)]) -> ProcessCluster {
    let mut cluster = ProcessCluster::on_loopback(members.len(), SOME);
    for (node, (right, config)) in members.iter().enumerate() {
        if *config != SOME {
            restart_with(&mut cluster[node], config);
        }
        if node > 0 {
            cluster.admit(node, &[right, "*"]);
            if *right == WRITER {
                cluster.wait_writable(node, "main");
            }
        }
    }
    let all: Vec<usize> = (0..members.len()).collect();
    cluster.wait_connected(&all);
    cluster
}

pub(super) fn restart_with(node: &mut TestNode, config: &str) {
    node.stop();
    node.configure(config);
    node.start_again();
}

#[track_caller]
pub(super) fn wait_promised(node: &TestNode, count: u32) {
    until(&format!("{count} promises"), || {
        node.cluster_metric("promised_paths") == f64::from(count)
    });
}

#[track_caller]
pub(super) fn wait_for_status(node: &TestNode, text: &str) {
    until(&format!("status to say {text:?}"), || {
        node.run(&["status"]).stdout.contains(text)
    });
}

pub(super) const WRITER: &str = "--write";
pub(super) const READER: &str = "--read";
pub(super) const ALL: &str = "[mesh]\ncopies = \"all\"\n";
pub(super) const SOME: &str = "";
pub(super) const OWN: &str = "[mesh]\ncopies = \"own\"\n";
