//! A checkout with its user's own files stays on the machine, with all that is built from it.

use super::builder::{QueueingMachine, linked, with};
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
    builder.push("main", &wrapper);
    assert_eq!(builder.names_in_main(), ["app", "manual", "wrapper"]);
}
