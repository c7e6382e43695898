//! A checkout with its user's own files stays on the machine, with all that is built from it.

use super::builder::{QueueingMachine, advised_push, linked, package, with};
use crate::workstation::derivation;

/// Has a checkout with an ignored `.env`, and has built three packages from it and one from its clean subfolder.
fn machine_with_builds() -> (QueueingMachine, String) {
    let builder = QueueingMachine::new();
    builder
        .run("mkdir -p app/docs; echo .env > app/.gitignore; echo secret > app/.env")
        .succeeds();
    let copy =
        |name: &str, attributes: &str| with(&derivation(name, "/bin/cp -r $src $out"), attributes);
    let patched = copy("patched", "src = ./app; preferLocalBuild = true;");
    let wrapper = with(&derivation("wrapper", "echo $src > $out"), "src = ./app;");
    let path = builder.build(&wrapper);
    builder.build(&copy("site", &format!("src = {patched};")));
    builder.build(&linked("bundle", &wrapper));
    builder.build(&copy("manual", "src = ./app/docs;"));
    (builder, path)
}

#[test]
fn no_automatic_push_sends_what_comes_from_a_working_tree() {
    for flush in [QueueingMachine::flush, QueueingMachine::flush_all] {
        let (builder, _) = machine_with_builds();
        flush(&builder).succeeds();
        assert_eq!(builder.names_in_main(), ["manual"]);
    }
}

#[test]
fn the_queue_and_doctor_name_the_file_and_a_push_sends_the_build() {
    let (builder, wrapper) = machine_with_builds();
    builder.run("attic-node use main").succeeds();
    builder.flush().succeeds();
    for command in ["queue list".to_owned(), format!("doctor {wrapper}")] {
        let explained = builder.run(&format!("attic-node {command}"));
        explained.succeeds().prints("-app, which has the file .env");
    }
    let refused = builder
        .run(&format!("attic-node push main {wrapper}"))
        .exits_with(1);
    assert_eq!(builder.names_in_main(), ["manual"]);
    builder.run(&advised_push(&refused)).succeeds();
    assert_eq!(builder.names_in_main(), ["app", "manual", "wrapper"]);
}

#[test]
fn a_job_leaves_out_what_is_built_from_its_checkout_and_fails_for_what_refers_to_it() {
    let builder = QueueingMachine::new();
    builder
        .run("mkdir -p app/.git flake; echo key > flake/.gitignore; touch flake/key")
        .succeeds();
    let exec = |name: &str, script: &str, source: &str| {
        let build = with(&derivation(name, script), &format!("src = ./{source};"));
        builder.run(&format!("attic-node exec main -- nix-build -E '{build}'"))
    };
    exec("compiled", "echo > $out", "app")
        .succeeds()
        .prints("which has the file .git");
    exec("tracked", "echo > $out", "flake").succeeds();
    let refused = exec("wrapper", "echo $src > $out", "app").exits_with(1);
    // The next run takes the queued tree over, which does not make it an argument.
    builder.run("attic-node exec main -- true").succeeds();
    assert_eq!(builder.names_in_main(), ["tracked"]);
    let wrapper = refused
        .stderr
        .lines()
        .find(|line| line.contains("-wrapper: it needs"));
    builder
        .run(wrapper.unwrap().split('`').nth(1).unwrap())
        .succeeds();
    assert_eq!(builder.names_in_main(), ["app", "tracked", "wrapper"]);
}

#[test]
fn a_derivation_says_whether_it_is_shared() {
    for form in ["", "__structuredAttrs = true;"] {
        let builder = QueueingMachine::new();
        builder.run("mkdir -p app/.git").succeeds();
        let script = "echo > ${placeholder \"out\"}";
        let marked =
            |name: &str, more: &str| with(&derivation(name, script), &format!("{form} {more}"));
        let secret = marked("secret", "atticNodePublish = false;");
        builder.build(&marked(
            "image",
            "atticNodePublish = true; preferLocalBuild = true;",
        ));
        builder.build(&with(
            &derivation("local", "echo > $out"),
            "atticNodePublish = true; files = ./app;",
        ));
        builder.build(&with(
            &linked("static", &secret),
            "atticNodePublish = true;",
        ));
        builder.build(&package("plain", "echo > $out"));
        builder.flush().succeeds();
        assert_eq!(builder.names_in_main(), ["image", "plain"], "{form}");
        builder
            .run("attic-node queue list")
            .prints("which has `atticNodePublish = false`");
    }
}
