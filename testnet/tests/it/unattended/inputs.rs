//! Tests that an automatic push also considers a build's inputs when it decides whether to send the build.

use testnet::nix::path_infos;
use testnet::sys::base_name;

use super::builder::{QueueingMachine, library, linked};
use crate::workstation::derivation;

#[test]
fn a_build_from_a_private_input_stays_back_unless_exec_was_told_the_cache() {
    let builder = QueueingMachine::new();
    let private = builder.build(&library());
    builder
        .run(&format!("attic-node push team {private}"))
        .succeeds();
    let app = linked("app", &library());
    let paths = [&app, &linked("image", &app)].map(|build| builder.build(build));
    builder
        .flush()
        .fails()
        .prints("-library, which comes from a private cache");
    assert!(!paths.iter().any(|path| builder.is_public(path)));

    let [app, image] = &paths;
    builder
        .run(&format!("nix-store --delete {private} {app}"))
        .succeeds();
    builder.flush().fails();
    assert!(!builder.is_public(image), "its inputs are collected");
    builder.run("attic-node queue flush team").succeeds();

    let tool = linked("tool", &library());
    builder.build(&library());
    let ran = builder.run(&format!("attic-node exec main -- nix-build -E '{tool}'"));
    let tool = ran.succeeds().prints("was built with").stdout;
    assert!(builder.is_public(tool.trim()));
    builder.run("attic-node queue flush team").succeeds();
    let from_published = builder.build(&linked("later", &linked("tool", &library())));
    builder.flush().succeeds();
    assert!(builder.is_public(&from_published));
}

#[test]
fn a_build_from_quarantined_contents_stays_back_and_one_from_a_clean_rebuild_goes() {
    let builder = QueueingMachine::new();
    let bad = builder.build(&library());
    builder.flush().succeeds();
    builder.node.run_ok(&["rm", "main", &bad]);
    let from_removed = builder.build(&linked("first", &library()));
    builder.flush().succeeds();
    assert!(builder.is_public(&from_removed));

    builder
        .node
        .run_ok(&["quarantine", "main", &bad])
        .prints("quarantined all the same");
    let tainted = linked("second", &library());
    let ran = builder.run(&format!(
        "attic-node exec main -- nix-build --no-out-link -E '{tainted}'"
    ));
    let tainted = ran.fails().prints("which is quarantined").stdout;
    let tainted = tainted.trim();

    // Nix records times in seconds.
    builder
        .run(&format!(
            "nix-store --delete {bad}; now=$(date +%s); while [ $(date +%s) = $now ]; do sleep 0.05; done"
        ))
        .succeeds();
    let clean = builder.build(&linked("third", &library()));
    builder.flush().fails();
    assert!(builder.is_public(&bad) && builder.is_public(&clean));
    assert!(!builder.is_public(tainted));
}

#[test]
fn the_builds_of_an_exec_for_a_private_cache_are_not_queued_for_the_public_one() {
    let builder = QueueingMachine::new();
    let exec = |cache: &str| {
        let build = derivation(cache, "echo > $out");
        builder
            .run(&format!(
                "attic-node exec {cache} -- nix-build -E '{build}'"
            ))
            .succeeds();
        builder.node.run_ok(&["queue", "list"])
    };
    exec("team").prints("Nothing is queued");
    assert_eq!(builder.node.status().dropped_builds.reserved, 0);
    exec("main").prints("-main");
}

#[test]
fn the_builds_of_a_private_exec_that_has_not_pushed_them_stay_private() {
    let builder = QueueingMachine::new();
    // The first build is excluded, and the second begins when `exec` has ended.
    let late = derivation("late", "echo > $out");
    let script = format!(
        "mkfifo begin ended; cat > job <<'END'\nnix-build -E '{}'\n\
         (cat begin; nix-build -E '{late}'; echo > ended) > /dev/null 2>&1 &\nEND\n\
         attic-node exec team --exclude library -- sh job; echo > begin; cat ended",
        library()
    );
    builder.run(&script).succeeds();
    assert_eq!(builder.node.status().dropped_builds.reserved, 2);
    let app = builder.build(&linked("app", &library()));
    builder.flush().fails().prints("-library, which comes from");
    assert!(!builder.is_public(&app) && !builder.is_public(&builder.path_of(&late)));
}

#[test]
fn a_push_that_builds_for_a_private_cache_warns_first() {
    let builder = QueueingMachine::new();
    let flake = format!("{{ outputs = _: {{ app = {}; }}; }}", library());
    let script = format!("mkdir flake; echo '{flake}' > flake/flake.nix");
    builder.run(&script).succeeds();
    let push = |cache: &str| builder.run(&format!("attic-node push {cache} path:$PWD/flake#app"));
    let warned = push("team").succeeds().stderr;
    assert!(
        warned.starts_with("warning: this machine may also push"),
        "{warned}"
    );
    assert!(!push("main").succeeds().stderr.contains("may also push"));
}

#[test]
fn the_queue_is_pushed_without_running_nix_for_each_batch() {
    let builder = QueueingMachine::new();
    let app = builder.build(&derivation(
        "app",
        &format!("echo ${{{}}} > $out", library()),
    ));
    let script = "mkdir bin; printf '#!/bin/sh\necho \"$*\" >> calls\nexec /usr/bin/nix \"$@\"' > bin/nix; \
        chmod +x bin/nix; PATH=$PWD/bin:$PATH attic-node queue flush main; cat calls";
    let calls = builder.run(script).succeeds().stdout;
    assert!(!calls.is_empty() && !calls.contains("path-info"), "{calls}");
    let info = |store: &str| {
        let printed = builder.run(&format!("nix path-info --json --store {store} {app}"));
        let info = path_infos(&printed.succeeds()).remove(0);
        ["narHash", "narSize", "references", "deriver"].map(|field| info[field].clone())
    };
    assert_eq!(info(&builder.node.url("main")), info("auto"));
}

#[test]
fn a_reserved_build_is_not_pushed_and_status_counts_it() {
    let builder = QueueingMachine::new();
    let path = builder.build(&library());
    let body = serde_json::json!({ "exec": 1, "derivations": [base_name(&path)], "is_over": true });
    let reply = builder
        .node
        .api("queue/reservations", Some(&body.to_string()));
    assert_eq!(reply.status, 204);
    builder.flush().succeeds();
    assert!(!builder.is_public(&path));
    assert_eq!(builder.node.status().dropped_builds.reserved, 1);
}

#[test]
fn a_copy_of_a_reserved_build_stays_back_although_no_private_cache_has_that_yet() {
    let builder = QueueingMachine::new();
    let private = builder.build(&library());
    let deriver = builder
        .run(&format!("nix-store --query --deriver {private}"))
        .succeeds()
        .stdout;
    let body = serde_json::json!({ "exec": 1, "derivations": [base_name(deriver.trim())], "is_over": true });
    let reply = builder
        .node
        .api("queue/reservations", Some(&body.to_string()));
    assert_eq!(reply.status, 204);
    let app = builder.build(&linked("app", &library()));
    builder
        .flush()
        .fails()
        .prints("-library, which comes from a private cache");

    builder
        .run(&format!("nix-store --delete {private}"))
        .succeeds();
    builder.flush().fails();
    assert!(!builder.is_public(&app));
}
