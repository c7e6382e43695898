//! The derivation decides whether a build leaves the machine.

use std::fs;

use super::builder::{QueueingMachine, download, package, text_file, with};
use crate::docs::example;
use crate::workstation::derivation;

const FLUSH: &str = "attic-node queue flush main";
const LOCAL: &str = "preferLocalBuild = true;";

/// Has the tree `code`, with a file and a subfolder.
fn with_tree() -> QueueingMachine {
    let builder = QueueingMachine::new();
    builder
        .run("mkdir -p code/sub; echo a > code/main.c")
        .succeeds();
    builder
}

/// A build whose output is no text.
fn compiled(name: &str, attributes: &str) -> String {
    let script = "/bin/head -c 64 /bin/true > $out";
    with(&derivation(name, script), attributes)
}

/// A build whose output is a directory with one file.
fn folder(name: &str, text: &str, attributes: &str) -> String {
    let script = format!("/bin/mkdir $out; echo {text} > $out/file");
    with(&derivation(name, &script), attributes)
}

/// Builds one output for each row, and returns the names of those that are then in `main`.
fn pushed_of(builder: &QueueingMachine, rows: &[(&str, String)]) -> Vec<String> {
    let builds: Vec<String> = rows
        .iter()
        .map(|(name, attributes)| format!("({})", compiled(name, attributes)))
        .collect();
    builder.build(&format!("[ {} ]", builds.join(" ")));
    builder.run(FLUSH).succeeds();
    let mut names = builder.names_in_main();
    names.retain(|name| rows.iter().any(|(row, _)| row == name));
    names
}

#[test]
fn a_build_from_source_code_is_sent() {
    let archive = download("code.tar");
    let patched = folder("patched", "a", &format!("src = ./code; {LOCAL}"));
    let rows = [
        ("download", format!("src = {archive};")),
        ("patched-code", format!("src = {patched};")),
        ("several", format!("srcs = [ ./code ({archive}) ];")),
        (
            "stub-of-tree",
            format!("src = {};", folder("stub", "a", "tree = ./code;")),
        ),
        ("subfolder", r#"src = "${./code}/sub";"#.to_owned()),
        ("tree", "src = ./code;".to_owned()),
        (
            "unpacked-archive",
            format!(
                "src = {};",
                folder("unpacked", "a", &format!("archive = {archive};"))
            ),
        ),
    ];
    let names: Vec<&str> = rows.iter().map(|(name, _)| *name).collect();
    assert_eq!(pushed_of(&with_tree(), &rows), names);
}

#[test]
fn any_other_build_stays_whatever_its_output_is() {
    let dotfile = text_file("dotfile", "secret");
    let src = |build: String| format!("src = {build};");
    let rows = [
        ("no-src", String::new()),
        ("reads-tree", "folder = ./code;".to_owned()),
        ("local", format!("src = ./code; {LOCAL}")),
        (
            "no-substitutes",
            "src = ./code; allowSubstitutes = false;".to_owned(),
        ),
        ("local-file", "src = ./code/main.c;".to_owned()),
        ("file-in-tree", r#"src = "${./code}/main.c";"#.to_owned()),
        ("settings", src(dotfile.clone())),
        ("mixed", format!("srcs = [ ./code ({dotfile}) ];")),
        ("settings-folder", src(folder("rc", "secret", LOCAL))),
        ("themed", src(folder("rc", "secret ${./code}", LOCAL))),
        ("template", src(compiled("filled", "folder = ./code;"))),
        ("wrapper", src(folder("program", "a", "src = ./code;"))),
        (
            "json",
            "text = builtins.toJSON { src = ./code; };".to_owned(),
        ),
    ];
    assert_eq!(pushed_of(&with_tree(), &rows), [""; 0]);
}

#[test]
fn all_outputs_of_a_package_with_structured_attributes_are_sent() {
    let builder = with_tree();
    let script = r". ./.attrs.sh; echo a > \${outputs[out]}; echo b > \${outputs[dev]}";
    let library = derivation("library", script).replace("/bin/sh", "/bin/bash");
    let attributes = r#"__structuredAttrs = true; outputs = [ "out" "dev" ]; src = ./code;"#;
    builder.build(&with(&library, attributes));
    builder.run(FLUSH).succeeds();
    assert_eq!(builder.names_in_main(), ["library", "library-dev"]);
}

#[test]
fn a_build_stays_once_its_built_src_is_collected() {
    let builder = with_tree();
    let patched = folder("patched", "a", &format!("src = ./code; {LOCAL}"));
    builder.build(&compiled("app", &format!("src = {patched};")));
    let src = builder.path_of(&patched);
    builder
        .run(&format!(
            "rm -f $ATTIC_NODE_DATA_DIR/queue/roots/*-patched; nix-store --delete --ignore-liveness {src}; {FLUSH}"
        ))
        .succeeds()
        .prints("its `src` is not in this Nix store");
    assert_eq!(builder.names_in_main(), [""; 0]);
}

#[test]
fn the_empty_result_of_a_check_stays() {
    let builder = QueueingMachine::new();
    let builds = [
        derivation("directory", "/bin/mkdir $out"),
        derivation("file", ": > $out"),
        package("package", ": > $out"),
    ];
    for build in builds {
        builder.build(&build);
    }
    builder.run(FLUSH).succeeds();
    assert_eq!(builder.names_in_main(), ["package"]);
    builder.flush().succeeds().prints("Nothing is queued");
}

fn has_log(builder: &QueueingMachine, path: &str) -> bool {
    let url = builder.node.url("main");
    let script = format!("curl -fs {url}/log/$(basename $(nix-store --query --deriver {path}))");
    builder.run(&script).status.success()
}

#[test]
fn a_build_log_is_sent_only_on_request() {
    let builder = QueueingMachine::new();
    for (number, command) in [
        "nix-build -E \"$drv\"; attic-node queue flush main OPTION",
        "nix-build -E \"$drv\"; attic-node push main ./result OPTION",
        "attic-node exec main OPTION -- nix-build -E \"$drv\"",
    ]
    .iter()
    .enumerate()
    {
        for (option, is_sent) in [("", false), ("--logs", true), ("--logs --no-logs", false)] {
            let name = format!("tool-{number}-{}", option.len());
            let drv = package(&name, "echo token; echo > $out");
            let command = command.replace("OPTION", option);
            let ran = builder.run(&format!("drv='{drv}'; {command}")).succeeds();
            let path = ran.stdout.trim();
            assert!(builder.is_public(path), "{command}");
            assert_eq!(has_log(&builder, path), is_sent, "{command}");
        }
    }
}

#[test]
fn a_download_leaves_only_as_a_reference_or_in_a_job() {
    let builder = QueueingMachine::new();
    builder.build(&text_file("dotfile", &format!("${{{}}}", download("vpn"))));
    builder.build(&compiled("paid", &format!("src = {};", download("code"))));
    builder.build(&package(
        "game",
        &format!("echo ${{{}}} > $out", download("levels")),
    ));
    builder.run(FLUSH).succeeds();
    assert_eq!(builder.names_in_main(), ["game", "levels", "paid"]);
    assert_eq!(builder.node.status().stayed_builds, 1);

    let job = format!(
        "attic-node exec main -- nix-build -E '{}'",
        download("crate")
    );
    let path = builder.run(&job).succeeds().stdout;
    assert!(builder.is_public(path.trim()));
}

#[test]
fn names_that_the_shared_store_excludes_are_not_pushed() {
    let builder = QueueingMachine::new();
    for name in ["secret-app", "disk-image", "editor"] {
        builder.build(&package(name, "echo > $out"));
    }
    builder
        .run(&format!(
            "ATTIC_NODE_NIX_STORE_EXCLUDE='secret-*' {FLUSH} --exclude '*-image'"
        ))
        .succeeds();
    assert_eq!(builder.names_in_main(), ["editor"]);
}

#[test]
fn the_upgrade_steps_find_and_remove_logs_with_tokens() {
    let builder = QueueingMachine::new();
    let leaking = builder.build(&package("tool", "echo make TOKEN=abc; echo > $out"));
    let clean = builder.build(&package("other", "echo make; echo > $out"));
    builder.run(&format!("{FLUSH} --logs")).succeeds();
    let script = example("../CHANGELOG.md", "From 0.8.0 or older")
        .replace("http://127.0.0.1:7745/main", &builder.node.url("main"));
    assert_eq!(
        builder.run(&script).succeeds().into_lines(),
        [leaking.as_str()]
    );
    builder
        .run(&format!("attic-node rm main {leaking}"))
        .succeeds();
    assert!(!has_log(&builder, &leaking));
    builder.push("main", &format!("--no-logs {leaking}"));
    assert!(!has_log(&builder, &leaking) && has_log(&builder, &clean));
}

#[test]
fn a_file_that_was_added_by_hand_leaves_only_as_a_reference() {
    let builder = QueueingMachine::new();
    let required = |name: &str| {
        builder
            .run(&format!(
                "echo {name} > {name}; nix-store --add-fixed sha256 {name}"
            ))
            .succeeds();
        let hash = format!(
            r#"outputHashAlgo = "sha256"; outputHash = builtins.hashFile "sha256" ./{name};"#
        );
        with(&derivation(name, "exit 1"), &hash)
    };
    builder.build(&text_file(
        "dotfile",
        &format!("${{{}}}", required("licence")),
    ));
    builder.build(&compiled(
        "paid",
        &format!("src = {};", required("installer")),
    ));
    builder.build(&package(
        "game",
        &format!("echo ${{{}}} > $out", required("levels")),
    ));
    builder.run(FLUSH).succeeds();
    assert_eq!(builder.names_in_main(), ["game", "levels", "paid"]);
}

#[test]
fn doctor_says_that_an_unbuilt_derivation_would_stay_on_the_machine_that_builds_it() {
    let builder = with_tree();
    builder.run("attic-node use main").succeeds();
    let explain = |src: &str| {
        let project = compiled("project", &format!("src = {src};"));
        builder
            .run(&format!(
                "attic-node doctor $(nix-instantiate -E '{project}')"
            ))
            .exits_with(1)
    };
    explain(&folder("sdist", "a", "src = ./code;")).prints("--packages-only never pushes");
    let of_package = explain("./code");
    assert!(
        !of_package.to_string().contains("--packages-only"),
        "{of_package}"
    );
}

#[test]
fn status_counts_and_doctor_explains_a_build_until_it_is_pushed() {
    let builder = QueueingMachine::new();
    builder.run("attic-node use main").succeeds();
    let defaults = text_file("defaults", "a");
    builder.build(&defaults);
    let dotfile = builder.build(&text_file("dotfile", "secret"));
    builder.run(FLUSH).succeeds();
    assert_eq!(builder.node.status().stayed_builds, 2);

    builder.build(&package("editor", &format!("echo ${{{defaults}}} > $out")));
    builder.run(FLUSH).succeeds();
    builder
        .run("attic-node status")
        .succeeds()
        .prints("This node is healthy")
        .prints("1 build in the last week");
    let listed = builder
        .run("attic-node queue list")
        .succeeds()
        .prints("1 small text");
    assert_eq!(listed.stdout, "");
    let stayed = || {
        builder
            .run("attic-node queue list --stayed")
            .succeeds()
            .into_lines()
    };
    assert_eq!(stayed(), [dotfile.as_str()]);

    let explained = builder.run(&format!("attic-node doctor {dotfile}"));
    let explained = explained.succeeds().prints("`preferLocalBuild`").stdout;
    let (_, advice) = explained.split_once("run `").unwrap();
    builder.run(advice.split('`').next().unwrap()).succeeds();
    assert!(builder.is_public(&dotfile));
    assert_eq!(builder.node.status().stayed_builds, 0);
    assert_eq!(stayed(), [""; 0]);
}

#[test]
fn the_upgrade_steps_find_published_builds_that_are_no_packages() {
    let builder = with_tree();
    builder.node.run_ok(&["cluster", "init"]);
    let settings = format!("src = {};", text_file("dotfile", "secret"));
    let initrd = builder.build(&compiled("initrd", ""));
    builder.build(&compiled("settings", &settings));
    builder.build(&compiled("app", "src = ./code;"));
    builder.build(&download("code.tar"));
    builder.flush_all().succeeds();
    builder
        .run(&format!("rm $(nix-store --query --deriver {initrd})"))
        .succeeds();
    let script = example("../CHANGELOG.md", "From 0.7.0 or older");
    let found = builder.run(&script).succeeds().into_lines().join(" ");
    builder
        .run(&format!("attic-node rm main {found}"))
        .succeeds();
    assert_eq!(builder.names_in_main(), ["app", "code.tar"]);
}

#[test]
fn a_remote_build_is_pushed_by_the_machine_that_requested_it() {
    let laptop = with_tree();
    let remote = QueueingMachine::new();
    let home = remote.station.file("").display().to_string();
    let data = remote.node.data_dir().display();
    // For the host `localhost`, Nix runs this program without ssh.
    let serve = format!(
        "#!/bin/sh\nexec env -i PATH=\"$PATH\" HOME={home} NIX_CONF_DIR={home}/etc ATTIC_NODE_DATA_DIR={data} \
         unshare --mount sh -c 'mount --bind {home}/nix /nix; exec nix-store \"$@\"' - \"$@\"\n"
    );
    fs::write(laptop.station.file("serve"), serve).unwrap();
    let patched = folder("patched", "a", "tree = ./code;");
    let app = compiled("app", &format!("src = {patched};"));
    laptop
        .run(&format!(
            "chmod +x serve; nix-build --max-jobs 0 --builders ssh://localhost?remote-program=$PWD/serve -E '{app}'"
        ))
        .succeeds();
    remote
        .run(FLUSH)
        .succeeds()
        .prints("its derivation is not in this Nix store");
    assert_eq!(remote.names_in_main(), [""; 0]);
    laptop.run(FLUSH).succeeds();
    assert_eq!(laptop.names_in_main(), ["app"]);
}
