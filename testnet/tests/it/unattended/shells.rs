//! Entering a shell publishes neither the working tree nor its secrets.

use std::fs;

use super::builder::{QueueingMachine, package, text_file, with};
use crate::docs::example;
use crate::workstation::derivation;

/// A machine with a project in `project/`, whose shell has a linter and these attributes.
fn with_project(attributes: &str) -> QueueingMachine {
    let builder = QueueingMachine::new();
    let linter = package("linter", "/bin/cat /bin/true > $out");
    let shell = with(
        &derivation("app", "export > $out; echo > $dev").replace("/bin/sh", "/bin/bash"),
        &format!(
            r#"outputs = [ "out" "dev" ]; PATH = "/usr/bin"; linter = {linter}; {attributes}"#
        ),
    );
    let system = std::env::consts::ARCH;
    let flake = format!("{{ outputs = _: {{ devShells.{system}-linux.default = import ./.; }}; }}");
    fs::create_dir(builder.station.file("project")).unwrap();
    for (name, text) in [("default.nix", shell), ("flake.nix", flake)] {
        fs::write(builder.station.file("project").join(name), text).unwrap();
    }
    builder
}

const ENTER: &str = "nix print-dev-env --file project > /dev/null";

fn watching(script: &str) -> String {
    format!(
        "mkfifo log; attic-node watch-store main --packages-only=false 2> log & exec 3< log; read -r started <&3; \
         {script}; kill $!; cat <&3; wait $!"
    )
}

#[test]
fn each_unattended_push_sends_the_tools_of_a_shell_and_not_its_tree() {
    for script in [
        format!("{ENTER}; attic-node queue flush main --packages-only=false"),
        format!("attic-node exec main -- {ENTER}"),
        format!(
            "{ENTER}; rm /nix/store/*.drv; attic-node queue flush main --packages-only=false --exclude '*-dev'"
        ),
        watching(ENTER),
    ] {
        let builder = with_project("src = ./.;");
        builder.run(&script).succeeds();
        assert_eq!(builder.names_in_main(), ["linter"], "{script}");
    }
}

#[test]
fn a_jobs_shell_without_a_tree_and_a_package_with_the_name_of_a_shell_are_pushed() {
    let builder = with_project("settings = ./flake.nix;");
    builder
        .run(&format!("attic-node exec main -- {ENTER}"))
        .succeeds();
    builder.build(&derivation("python3-env", "echo ${./project} > $out"));
    builder.flush_all().succeeds();
    let expected = [
        "app-env",
        "app-env-dev",
        "flake.nix",
        "linter",
        "project",
        "python3-env",
    ];
    assert_eq!(builder.names_in_main(), expected);
}

#[test]
fn doctor_is_content_with_the_tools_of_a_shell_and_push_sends_all() {
    let builder = with_project(&format!("rc = {};", text_file("rc", "a")));
    let system = std::env::consts::ARCH;
    let shell = format!("path:$PWD/project#devShells.{system}-linux.default");
    let doctor = format!("attic-node doctor {shell}");
    builder.run("attic-node use main").succeeds();
    builder.run(&doctor).fails().prints("-linter");
    builder
        .run(&format!(
            "nix print-dev-env {shell}; attic-node queue flush main --packages-only=false"
        ))
        .succeeds();
    builder.run(&doctor).succeeds();
    builder.run("rm -r .cache; nix-store --gc").succeeds();
    builder.run(&doctor).succeeds();
    assert_eq!(builder.names_in_main(), ["linter"]);

    builder.push("main", &shell);
    assert!(builder.names_in_main().contains(&"app-env".to_owned()));
}

/// The shell gets the password in a variable, in a source, and through two generated files.
fn with_password() -> QueueingMachine {
    let rc = derivation("rc", "echo ${builtins.readFile ./dotenv} ${./.} > $out");
    let profile = text_file("profile", &format!("${{{rc}}} ${{./dotenv}}"));
    let builder = with_project(&format!(
        r#"phases = [ "buildPhase" ]; password = builtins.readFile ./dotenv; shellHook = "source ${{./dotenv}}"; profile = {profile};"#
    ));
    builder.run("printf secret > project/dotenv").succeeds();
    builder
}

#[test]
fn neither_kind_of_shell_publishes_a_password() {
    let flush = "attic-node queue flush main --packages-only=false --exclude 'app-dev'";
    for enter in [ENTER, "nix-build project"] {
        for script in [
            format!("{enter}; {flush}"),
            format!("{enter}; rm /nix/store/*-app*.drv; {flush}"),
            watching(enter),
        ] {
            let builder = with_password();
            builder.run(&script).succeeds();
            assert_eq!(builder.names_in_main(), ["linter"], "{script}");
        }
    }
}

#[test]
fn the_files_of_a_shell_stay_although_they_are_pushed_before_it_is_built() {
    let builder = with_password();
    builder
        .run(&format!(
            "{ENTER} --option system none --option extra-platforms ''"
        ))
        .fails();
    builder.build("(import ./project).profile");
    builder.flush().succeeds();
    assert_eq!(builder.names_in_main(), [""; 0]);
}

#[test]
fn status_does_not_miss_the_shell_that_a_private_exec_has_left_out() {
    let builder = with_project("src = ./.;");
    builder
        .run(&format!("attic-node exec team -- {ENTER}"))
        .succeeds();
    assert_eq!(builder.node.status().dropped_builds.reserved, 0);
}

#[test]
fn the_upgrade_steps_find_a_published_shell_with_its_files() {
    let builder = with_password();
    builder.run(&format!("{ENTER} --profile shell")).succeeds();
    builder.push("main", "./shell");
    builder.push("main", &builder.build(&package("editor", "echo > $out")));
    let script = example("../CHANGELOG.md", "From 0.6.0 or older");
    let script = script.replace("http://127.0.0.1:7745/main", &builder.node.url("main"));
    let found = builder.run(&script).succeeds().into_lines().join(" ");
    builder
        .run(&format!("attic-node rm main {found}"))
        .succeeds();
    assert_eq!(builder.names_in_main(), ["editor"]);
}
