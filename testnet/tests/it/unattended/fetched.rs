//! A path that Nix has fetched is private unless its cache serves it to anybody.

use testnet::node::TestNode;

use super::builder::{QueueingMachine, advised_push, linked, package};
use crate::workstation::{Workstation, derivation};

/// A machine that has fetched a library and a small licence file from the cache `acme` of a customer's node.
struct Contractor {
    builder: QueueingMachine,
    customer: TestNode,
    library: String,
    licence: String,
}

impl Contractor {
    /// `access` is `--private` or `--public`.
    fn new(access: &str) -> Contractor {
        let contractor = Contractor::before_fetching(access);
        contractor.builder.run(&contractor.fetch()).succeeds();
        contractor
    }

    fn before_fetching(access: &str) -> Contractor {
        let customer = TestNode::start();
        customer.run_ok(&["cache", "create", "acme", access]);
        let office = Workstation::new();
        let library = office.build("acme-library", LIBRARY_SCRIPT);
        let added = office.run_ok("echo key > licence; nix-store --add licence");
        let licence = added.stdout.trim().to_owned();
        let data = customer.data_dir().display();
        office.run_ok(&format!(
            "attic-node --data-dir {data} push acme {library} {licence}"
        ));

        let builder = QueueingMachine::new();
        let token = customer.issue_token("bob", &["--pull", "acme"]);
        let address = customer.address();
        builder
            .run(&format!(
                "attic-node login customer http://{address} {token}"
            ))
            .succeeds();
        builder.run("attic-node use customer:acme").succeeds();
        Contractor {
            builder,
            customer,
            library,
            licence,
        }
    }

    fn fetch(&self) -> String {
        let Self {
            library, licence, ..
        } = self;
        format!("nix-store --realise {library} {licence} --option substitute true")
    }

    /// Builds a package that copies from the library, and one that does not use it.
    fn build_two(&self) {
        let library = derivation("acme-library", LIBRARY_SCRIPT);
        self.builder.build(&linked("static", &library));
        self.builder.build(&package("own", "echo > $out"));
    }
}

const LIBRARY_SCRIPT: &str = "/bin/head -c 300000 /dev/urandom > $out";

fn stored(path: &str) -> String {
    format!("builtins.storePath {path}")
}

#[test]
fn an_input_that_nix_collects_before_the_first_push_is_judged_as_it_was() {
    for (access, expected) in [
        ("--private", &["own"][..]),
        ("--public", &["own", "static"]),
    ] {
        let contractor = Contractor::new(access);
        contractor.build_two();
        let builder = &contractor.builder;
        builder
            .run(&format!("nix-store --delete {}", contractor.library))
            .succeeds();
        builder.flush();
        assert_eq!(builder.names_in_main(), expected, "{access}");
    }
}

#[test]
fn a_cache_that_only_a_command_names_is_asked() {
    let contractor = Contractor::new("--public");
    let builder = &contractor.builder;
    builder.run("attic-node unuse customer:acme").succeeds();
    let build = linked("static", &derivation("acme-library", LIBRARY_SCRIPT));
    let url = contractor.customer.url("acme");
    builder
        .run(&format!(
            "nix-build --option extra-substituters {url} -E '{build}'"
        ))
        .succeeds();
    builder.flush().succeeds();
    assert_eq!(builder.names_in_main(), ["static"]);
}

#[test]
fn a_machine_remembers_its_private_push_without_a_right_to_that_cache() {
    let builder = QueueingMachine::new();
    let other = TestNode::start();
    other.run_ok(&["cache", "create", "secret"]);
    let library = derivation("acme-library", LIBRARY_SCRIPT);
    let data = other.data_dir().display();
    builder
        .run(&format!(
            "attic-node --data-dir {data} exec secret -- nix-build -E '{library}'"
        ))
        .succeeds();
    let build = linked("static", &library);
    let refused = builder.run(&format!("attic-node exec main -- nix-build -E '{build}'"));
    refused.exits_with(1).prints("comes from a private cache");
    assert_eq!(builder.names_in_main(), [""; 0]);
}

#[test]
fn a_retired_key_of_the_cache_is_not_foreign() {
    let builder = QueueingMachine::new();
    let old_key = builder.node.public_key("main");
    let expression = derivation("acme-library", LIBRARY_SCRIPT);
    let office = Workstation::new();
    let library = office.build("acme-library", LIBRARY_SCRIPT);
    let data = builder.node.data_dir().display();
    office.run_ok(&format!("attic-node --data-dir {data} push main {library}"));
    builder
        .run(&format!(
            "attic-node use main; nix-store --realise {library} --option substitute true"
        ))
        .succeeds();
    builder
        .node
        .run_ok(&["key", "rotate", "main", "--no-confirm"]);
    builder
        .node
        .run_ok(&["key", "retire", "main", &old_key, "--no-confirm"]);
    builder.node.run_ok(&["rm", "main", &library]);
    builder.build(&linked("static", &expression));
    builder.flush().succeeds();
    assert_eq!(builder.names_in_main(), ["static"]);
}

#[test]
fn builds_that_refer_to_or_copy_from_a_private_path_are_held_back_even_after_unuse() {
    let contractor = Contractor::new("--private");
    let builder = &contractor.builder;
    contractor.build_two();
    let library = stored(&contractor.library);
    builder.build(&package("dynamic", &format!("echo ${{{library}}} > $out")));
    builder.build(&linked("licensed", &stored(&contractor.licence)));
    for step in [":", "attic-node unuse customer:acme"] {
        builder.run(step).succeeds();
        builder.flush().exits_with(1).prints("private cache");
        assert_eq!(builder.names_in_main(), ["own"]);
    }
}

#[test]
fn a_build_stays_held_back_when_nix_has_deleted_its_private_input() {
    let contractor = Contractor::new("--private");
    let builder = &contractor.builder;
    contractor.build_two();
    builder.flush().exits_with(1);
    let library = &contractor.library;
    builder
        .run(&format!("nix-store --delete {library}"))
        .succeeds();
    builder.flush().exits_with(1).prints("private cache");
    assert_eq!(builder.names_in_main(), ["own"]);
}

#[test]
fn a_path_that_its_cache_serves_to_anybody_holds_nothing_back() {
    let contractor = Contractor::new("--public");
    contractor.build_two();
    contractor.builder.flush().succeeds();
    assert_eq!(contractor.builder.names_in_main(), ["own", "static"]);
}

#[test]
fn while_a_cache_is_silent_only_builds_from_its_paths_wait_and_a_push_releases_them() {
    let mut contractor = Contractor::new("--public");
    contractor.build_two();
    let address = contractor.customer.address().to_string();
    contractor.customer.kill();
    let builder = &contractor.builder;
    let waiting = builder
        .flush()
        .exits_with(1)
        .prints(&format!("{address}/acme/ does not answer"));
    assert_eq!(builder.names_in_main(), ["own"]);

    builder.run(&advised_push(&waiting)).succeeds();
    builder.flush().succeeds();
    assert_eq!(builder.names_in_main(), ["own", "static"]);
}

#[test]
fn a_key_that_an_earlier_version_has_recorded_as_private_still_counts() {
    let contractor = Contractor::new("--public");
    let builder = &contractor.builder;
    let key = contractor.customer.public_key("acme");
    builder
        .run(&format!("echo {key} > etc/attic-node-private-keys"))
        .succeeds();
    contractor.build_two();
    builder.flush().exits_with(1).prints("private cache");
    assert_eq!(builder.names_in_main(), ["own"]);
}

#[test]
fn a_private_path_that_was_published_by_hand_holds_nothing_back() {
    let contractor = Contractor::new("--private");
    let builder = &contractor.builder;
    let library = stored(&contractor.library);
    let dynamic = builder.build(&package("dynamic", &format!("echo ${{{library}}} > $out")));
    let refused = builder
        .run(&format!("attic-node push main {dynamic}"))
        .exits_with(1);
    assert_eq!(builder.names_in_main(), [""; 0]);
    builder.run(&advised_push(&refused)).succeeds();
    contractor.build_two();
    builder.flush().succeeds();
    assert_eq!(
        builder.names_in_main(),
        ["acme-library", "dynamic", "own", "static"]
    );
}

#[test]
fn a_watcher_sends_fetched_paths_only_if_they_are_public_and_counts_the_builds_that_stay() {
    for (access, expected) in [
        ("--public", &["acme-library", "licence"][..]),
        ("--private", &[]),
    ] {
        let contractor = Contractor::before_fetching(access);
        let builder = &contractor.builder;
        let dotfile = super::builder::text_file("dotfile", "secret");
        let script = format!(
            "nix-store --init; mkfifo log; attic-node watch-store main 2> log & exec 3< log; read -r started <&3; \
             {}; nix-build -E '{dotfile}'; kill $!; cat <&3; wait $!",
            contractor.fetch()
        );
        builder.run(&script).succeeds().prints("Left out 1 build ");
        assert_eq!(builder.names_in_main(), expected, "{access}");
    }
}
