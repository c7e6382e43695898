//! A member that already serves while it loads its cluster.

use std::fs::File;
use std::process::Command;

use testnet::node::{ISOLATED, TestNode};
use testnet::program::{ServerProcess, run};
use testnet::sys::temp_dir;

#[test]
fn a_member_that_is_starting_founds_no_other_cluster() {
    let mut node = TestNode::start_founder(ISOLATED);
    node.stop();
    let names = node.data_dir().join("cluster/names");
    run(Command::new("mkfifo").arg(&names)).succeeds();
    let logs = temp_dir();
    let _up = ServerProcess::start(&mut node.up_command(), &logs.path().join("up"));
    // The node reads this file until it is closed.
    let pipe = File::options().write(true).open(names).unwrap();
    let init = node.cli().start(&["cluster", "init"]);
    node.run_ok(&["token", "list"]);
    drop(pipe);
    init.wait().fails().prints("in a cluster already");
}
