//! Tests that an automatic push also considers a build's inputs when it decides whether to send the build.

use testnet::nix::path_infos;
use testnet::sys::base_name;

use super::builder::{QueueingMachine, advised_push, library, linked, package};
use crate::workstation::derivation;

#[test]
fn a_build_from_a_private_input_stays_back_until_a_push_names_it() {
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
    let refused = ran.exits_with(1).prints("which comes from a private cache");
    let tool = refused.stdout.trim();
    assert!(!builder.is_public(tool));
    builder.run(&advised_push(&refused)).succeeds();
    assert!(builder.is_public(tool));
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
fn what_a_push_builds_for_a_private_cache_is_not_queued_for_the_public_one() {
    let builder = QueueingMachine::new();
    let flake = format!(
        "{{ outputs = _: {{ app = {}; }}; }}",
        linked("app", &library())
    );
    let script = format!("mkdir flake; echo '{flake}' > flake/flake.nix");
    builder.run(&script).succeeds();
    let pushed = builder
        .run("attic-node push team path:$PWD/flake#app")
        .succeeds();
    assert!(!pushed.stderr.contains("warning"), "{pushed}");
    assert_eq!(builder.node.run_ok(&["ls", "team"]).lines().count(), 1);
    builder.flush().succeeds();
    assert_eq!(builder.names_in_main(), [""; 0]);
}

#[test]
fn a_push_sends_a_private_or_quarantined_path_only_as_an_argument() {
    for removal in [
        "push team $lib",
        "push main $lib; attic-node quarantine main $lib",
    ] {
        let builder = QueueingMachine::new();
        let lib = builder.build(&library());
        builder
            .run(&format!("lib={lib}; attic-node {removal}"))
            .succeeds();
        let refer = |name: &str, to: &str| package(name, &format!("echo ${{{to}}} > $out"));
        let dynamic = builder.build(&refer("dynamic", &library()));
        let wrapper = builder.build(&refer("wrapper", &linked("static", &library())));
        let other = builder.build(&package("other", "echo > $out"));
        let push = format!("attic-node push main {dynamic} {wrapper} {other}");
        builder
            .run(&format!("{push} --dry-run"))
            .exits_with(1)
            .prints("4 paths cannot be pushed");
        let refused = builder.run(&push).exits_with(1);
        assert_eq!(builder.names_in_main(), ["other"]);

        builder.run(&advised_push(&refused)).succeeds();
        assert_eq!(
            builder.names_in_main(),
            ["dynamic", "library", "other", "static", "wrapper"]
        );
    }
}

#[test]
fn contents_that_were_quarantined_by_path_stay_out_when_they_are_built_again() {
    for (selection, returns) in [("$path", false), ("--by ci", true)] {
        let builder = QueueingMachine::new();
        let app = package("app", "echo secret > $out");
        let path = builder.build(&app);
        let token = builder.node.issue_token("ci", &["--push", "main"]);
        // Nix records times in seconds.
        builder
            .run(&format!(
                "path={path}; ATTIC_NODE_TOKEN={token} attic-node queue flush main; attic-node quarantine main {selection}; \
                 nix-store --delete $path; now=$(date +%s); while [ $(date +%s) = $now ]; do sleep 0.05; done"
            ))
            .succeeds();
        builder.build(&app);
        assert_eq!(builder.flush().status.success(), returns, "{selection}");
        assert_eq!(builder.is_public(&path), returns, "{selection}");
        if !returns {
            let listed = builder.run("attic-node queue list").succeeds();
            builder.run(&advised_push(&listed)).succeeds();
            assert!(builder.is_public(&path));
        }
    }
}

#[test]
fn the_queue_is_pushed_without_running_nix_for_each_batch() {
    let builder = QueueingMachine::new();
    let app = builder.build(&package("app", &format!("echo ${{{}}} > $out", library())));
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
