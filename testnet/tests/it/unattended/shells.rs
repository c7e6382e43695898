//! Entering a shell does not publish the working tree.

use std::fs;

use super::builder::{Builder, with};
use crate::workstation::derivation;

/// A machine with a project in `project/`, whose shell has a linter and these attributes.
fn with_project(attributes: &str) -> Builder {
    let builder = Builder::new();
    let linter = derivation("linter", "echo > $out");
    let shell = with(
        &derivation("app", "echo > $out").replace("/bin/sh", "/bin/bash"),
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

fn names_in_main(builder: &Builder) -> Vec<String> {
    let listed = builder.node.run_ok(&["ls", "main"]);
    let name = |path: &str| path.split_once('-').unwrap().1.to_owned();
    let mut names: Vec<String> = listed.lines().map(name).collect();
    // Nix's own script, which only `watch-store` sees.
    names.retain(|name| name != "get-env.sh");
    names.sort();
    names
}

const ENTER: &str = "nix print-dev-env --file project > /dev/null";

#[test]
fn each_unattended_push_sends_the_tools_of_a_shell_and_not_its_tree() {
    let watch = format!(
        "mkfifo log; attic-node watch-store main 2> log & exec 3< log; read -r started <&3; \
         {ENTER}; kill $!; cat <&3; wait $!"
    );
    for script in [
        format!("{ENTER}; attic-node queue flush main"),
        format!("attic-node exec main -- {ENTER}"),
        format!("{ENTER}; rm /nix/store/*.drv; attic-node queue flush main --exclude '*-dev'"),
        watch,
    ] {
        let builder = with_project("src = ./.;");
        builder.run(&script).succeeds();
        assert_eq!(names_in_main(&builder), ["linter"], "{script}");
    }
}

#[test]
fn a_shell_without_a_tree_and_a_package_with_the_name_of_one_are_pushed() {
    let builder = with_project("settings = ./flake.nix;");
    builder.run(ENTER).succeeds();
    builder.build(&derivation("python3-env", "echo ${./project} > $out"));
    builder.flush().succeeds();
    let expected = [
        "app-env",
        "app-env-dev",
        "flake.nix",
        "linter",
        "project",
        "python3-env",
    ];
    assert_eq!(names_in_main(&builder), expected);
}

#[test]
fn doctor_is_content_with_the_tools_of_such_a_shell_and_push_sends_all() {
    let builder = with_project("src = ./.;");
    let system = std::env::consts::ARCH;
    let shell = format!("path:$PWD/project#devShells.{system}-linux.default");
    let doctor = format!("attic-node doctor {shell}");
    builder.run("attic-node use main").succeeds();
    builder.run(&doctor).fails().prints("-linter");
    builder
        .run(&format!(
            "nix print-dev-env {shell}; attic-node queue flush main"
        ))
        .succeeds();
    builder.run(&doctor).succeeds();
    builder.run("rm -r .cache; nix-store --gc").succeeds();
    builder.run(&doctor).succeeds();
    assert_eq!(names_in_main(&builder), ["linter"]);

    builder.push("main", &shell);
    assert!(names_in_main(&builder).contains(&"app-env".to_owned()));
}
