//! Tests that an automatic push of a generated home environment sends its packages, but not its dotfiles.

use super::builder::{QueueingMachine, library, package, text_file};
use crate::workstation::derivation;

/// Has an editor with a file of its own, a program without a `src`, three dotfiles, and `more`.
fn build_home(builder: &QueueingMachine, more: &str) {
    builder.run("echo secret > netrc").succeeds();
    let editor = package(
        "editor",
        &format!("echo ${{{}}} > $out", text_file("defaults", "a")),
    );
    let program = derivation("program", "/bin/cat /bin/true > $out");
    let mail = text_file("mail", "secret");
    let prompt = derivation("prompt", "/bin/mkdir $out; echo secret > $out/rc");
    let profile = text_file("profile", &format!("${{{editor}}} ${{{program}}} {more}"));
    builder.build(&text_file(
        "home",
        &format!("${{{profile}}} ${{{mail}}} ${{{prompt}}} ${{./netrc}}"),
    ));
}

#[test]
fn only_packages_and_the_files_that_they_refer_to_are_sent() {
    for (before, option, expected) in [
        (":", "", "defaults editor"),
        ("rm /nix/store/*.drv", "", ""),
        (
            ":",
            "--packages-only=false",
            "defaults editor home mail netrc profile program prompt",
        ),
    ] {
        let builder = QueueingMachine::new();
        build_home(&builder, "");
        builder
            .run(&format!("{before}; attic-node queue flush main {option}"))
            .succeeds();
        assert_eq!(builder.names_in_main().join(" "), expected);
        builder.flush().succeeds().prints("Nothing is queued");
    }
}

#[test]
fn a_private_tool_in_a_home_generation_is_no_failure() {
    for (option, expected) in [
        ("", "defaults editor"),
        (
            "--packages-only=false",
            "defaults editor mail program prompt",
        ),
    ] {
        let builder = QueueingMachine::new();
        builder.push("team", &builder.build(&library()));
        build_home(&builder, &format!("${{{}}}", library()));
        let flushed = builder
            .run(&format!("attic-node queue flush main {option}"))
            .succeeds();
        assert!(!flushed.stderr.contains("warning"), "{}", flushed.stderr);
        assert_eq!(builder.names_in_main().join(" "), expected);
        builder.flush().succeeds().prints("Nothing is queued");
    }
}

#[test]
fn a_dotfile_that_names_a_tree_is_no_package() {
    let builder = QueueingMachine::new();
    builder.run("mkdir themes").succeeds();
    builder.build(&derivation("config.fish", "echo secret ${./themes} > $out"));
    builder.build(&package("wrapper", "echo $src > $out"));
    builder.run("attic-node queue flush main").succeeds();
    assert_eq!(builder.names_in_main(), ["wrapper", "wrapper-tree"]);
}
