//! A machine with a public and a private cache, for the tests of what its queue sends.

use testnet::node::TestNode;
use testnet::program::ProgramOutcome;

use crate::support::narinfo_status;
use crate::workstation::{Workstation, derivation};

/// A machine whose hook queues its builds.
pub(super) struct QueueingMachine {
    pub(super) node: TestNode,
    pub(super) station: Workstation,
}

impl QueueingMachine {
    pub(super) fn new() -> QueueingMachine {
        QueueingMachine::with(TestNode::start())
    }

    pub(super) fn with(node: TestNode) -> QueueingMachine {
        let builder = QueueingMachine {
            node,
            station: Workstation::new(),
        };
        builder
            .run("attic-node queue hook hook; echo post-build-hook = $PWD/hook >> etc/nix.conf")
            .succeeds();
        builder
            .node
            .run_ok(&["cache", "create", "team", "--private"]);
        builder
    }

    pub(super) fn run(&self, script: &str) -> ProgramOutcome {
        let data = self.node.data_dir().display();
        self.station
            .run(&format!("export ATTIC_NODE_DATA_DIR={data}; {script}"))
    }

    pub(super) fn build(&self, expression: &str) -> String {
        let built = self.run(&format!("nix-build --no-out-link -E '{expression}'"));
        built.succeeds().stdout.trim().to_owned()
    }

    /// The store path of a source or a derivation.
    pub(super) fn path_of(&self, expression: &str) -> String {
        let evaluated = self.run(&format!(
            "nix eval --impure --raw --expr '\"${{{expression}}}\"'"
        ));
        evaluated.succeeds().stdout
    }

    pub(super) fn push(&self, cache: &str, arguments: &str) {
        self.run(&format!("attic-node push {cache} {arguments}"))
            .succeeds();
    }

    pub(super) fn flush(&self) -> ProgramOutcome {
        self.run("attic-node queue flush main")
    }

    /// Flushes as a dedicated builder does.
    pub(super) fn flush_all(&self) -> ProgramOutcome {
        self.run("attic-node queue flush main --packages-only=false")
    }

    /// Sorted, and without the hashes.
    pub(super) fn names_in_main(&self) -> Vec<String> {
        let listed = self.node.run_ok(&["ls", "main"]);
        let name = |path: &str| path.split_once('-').unwrap().1.to_owned();
        let mut names: Vec<String> = listed.lines().map(name).collect();
        names.sort();
        names
    }

    pub(super) fn is_public(&self, path: &str) -> bool {
        narinfo_status(&self.node, path) == 200
    }
}

/// A build with a source tree, which is empty.
pub(super) fn package(name: &str, script: &str) -> String {
    let tree =
        format!(r#"builtins.path {{ name = "{name}-tree"; path = ./.; filter = _: _: false; }}"#);
    with(&derivation(name, script), &format!("src = {tree};"))
}

/// A file as `writeText` makes it.
pub(super) fn text_file(name: &str, text: &str) -> String {
    let attributes = "preferLocalBuild = true; allowSubstitutes = false;";
    with(
        &derivation(name, &format!("echo {text} > $out")),
        attributes,
    )
}

/// An empty file with a fixed hash.
pub(super) fn download(name: &str) -> String {
    let attributes = r#"outputHashAlgo = "sha256"; outputHash = builtins.hashString "sha256" "";"#;
    with(&derivation(name, ": > $out"), attributes)
}

pub(super) fn library() -> String {
    package("library", "/bin/date +%N > $out")
}

/// A build that copies its input, and keeps no reference to it.
pub(super) fn linked(name: &str, input: &str) -> String {
    package(name, &format!("/bin/cat ${{{input}}} > $out"))
}

/// A derivation with more attributes.
pub(super) fn with(derivation: &str, attributes: &str) -> String {
    derivation.replacen("{ ", &format!("{{ {attributes} "), 1)
}

/// The first `push` that a command has suggested.
pub(super) fn advised_push(outcome: &ProgramOutcome) -> String {
    let printed = format!("{}{}", outcome.stdout, outcome.stderr);
    let mut quoted = printed.split('`');
    let push = quoted.find(|text| text.starts_with("attic-node push"));
    push.unwrap_or_else(|| panic!("no push in {outcome}"))
        .to_owned()
}
