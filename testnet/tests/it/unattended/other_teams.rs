//! The paths of another team's private cache stay private on a machine on which `use` has set that cache up.

use testnet::node::TestNode;

use super::builder::{QueueingMachine, linked, package};
use crate::workstation::Workstation;

/// A machine that has fetched a library from the private cache of a customer's node.
struct Contractor {
    builder: QueueingMachine,
    customer: TestNode,
    library: String,
}

impl Contractor {
    fn new() -> Contractor {
        let customer = TestNode::start();
        customer.run_ok(&["cache", "create", "acme", "--private"]);
        let office = Workstation::new();
        let library = office.build("acme-library", "/bin/head -c 300000 /dev/urandom > $out");
        let data = customer.data_dir().display();
        office.run_ok(&format!("attic-node --data-dir {data} push acme {library}"));

        let builder = QueueingMachine::new();
        let token = customer.issue_token("bob", &["--pull", "acme"]);
        let address = customer.address();
        builder
            .run(&format!(
                "attic-node login customer http://{address} {token}"
            ))
            .succeeds();
        builder.run("attic-node use customer:acme").succeeds();
        builder
            .run(&format!(
                "nix-store --realise {library} --option substitute true"
            ))
            .succeeds();
        Contractor {
            builder,
            customer,
            library,
        }
    }

    fn library_expression(&self) -> String {
        format!("builtins.storePath {}", self.library)
    }
}

#[test]
fn builds_that_refer_to_or_copy_from_such_a_path_are_held_back_even_after_unuse() {
    let contractor = Contractor::new();
    let builder = &contractor.builder;
    let library = contractor.library_expression();
    builder.run("attic-node unuse customer:acme").succeeds();
    builder.build(&package(
        "dynamic",
        &format!("/bin/head -c 200000 /dev/urandom > $out; echo ${{{library}}} >> $out"),
    ));
    builder.build(&linked("static", &library));
    builder.build(&package("own", "echo > $out"));
    builder.flush().exits_with(1).prints("private cache");
    assert_eq!(builder.names_in_main(), ["own"]);
}

#[test]
fn a_push_to_a_node_that_was_never_told_holds_the_path_back_too() {
    let contractor = Contractor::new();
    let builder = &contractor.builder;
    builder.build(&linked("static", &contractor.library_expression()));
    let remote = TestNode::start();
    let queue = builder.node.data_dir().join("queue");
    let flush = format!(
        "attic-node --data-dir {} queue flush main --queue {}",
        remote.data_dir().display(),
        queue.display()
    );
    builder.run(&flush).exits_with(1).prints("private cache");
    assert_eq!(remote.run_ok(&["ls", "main"]).stdout, "");
}

#[test]
fn the_node_holds_the_path_back_for_a_user_without_the_file() {
    let contractor = Contractor::new();
    let builder = &contractor.builder;
    builder.run("rm etc/attic-node-private-keys").succeeds();
    builder.build(&linked("static", &contractor.library_expression()));
    builder.flush().exits_with(1).prints("private cache");
}

#[test]
fn a_path_that_was_published_by_hand_holds_nothing_back() {
    let contractor = Contractor::new();
    let builder = &contractor.builder;
    builder
        .run(&format!("attic-node push main {}", contractor.library))
        .succeeds()
        .prints("comes from a private cache");
    builder.build(&linked("static", &contractor.library_expression()));
    builder.flush().succeeds();
    assert_eq!(builder.names_in_main(), ["acme-library", "static"]);
}

#[test]
fn another_key_of_the_same_name_makes_no_path_private() {
    let contractor = Contractor::new();
    let builder = &contractor.builder;
    let key = contractor.customer.public_key("acme");
    let (name, _) = key.split_once(':').unwrap();
    let path = builder.build(&package("own", "echo > $out"));
    builder
        .run(&format!(
            "nix-store --generate-binary-cache-key {name} secret public; nix store sign --key-file secret {path}"
        ))
        .succeeds();
    builder.flush().succeeds();
    assert_eq!(builder.names_in_main(), ["own"]);
}
