//! Tests that no machine waits for a build that its builder will hold back or exclude from pushing.

use testnet::program::{self, until};

use super::{office, start, start_waiting, status};
use crate::long::machines::{MachineLab, await_path, derivation, printed};

const WAIT_SCRIPT: &str = "echo begun >&2; while [ -e /etc/hold ]; do /bin/sleep 0.1; done";

#[test]
fn private_builds_and_a_shell_with_a_tree_are_built_by_each() {
    let mut lab = MachineLab::new();
    let [anna, ben] = office(
        &mut lab,
        MachineLab::machine,
        ["anna", "ben"],
        "--push main --packages-only=false",
    );
    for machine in [&anna, &ben] {
        machine.root_ok(&format!(
            "mkdir -p /srv/tree; echo '{WAIT_SCRIPT}' > /srv/tree/setup"
        ));
    }
    let library = derivation("library", "echo > $out # ${/srv/tree}");
    anna.root_ok("attic-node cache create team --private");
    anna.root_ok(&format!(
        "attic-node exec team -- nix-build --no-out-link -E '{library}'"
    ));
    let app = derivation(
        "app",
        &format!("{WAIT_SCRIPT}; /bin/cat ${{{library}}} /etc/who > $out"),
    );
    let shell = derivation("shell", "")
        .replace("/bin/sh", "/bin/bash")
        .replace(
            " }",
            r#" outputs = [ "out" ]; PATH = "/usr/bin"; src = /srv/tree; stdenv = /srv/tree; }"#,
        );
    let enter = format!(
        "nix --extra-experimental-features nix-command print-dev-env -L --impure --expr '{shell}'"
    );

    anna.root_ok("touch /etc/hold");
    let building = start(&anna, &app);
    building.wait_for_stderr("begun");
    // Ben builds the library too. Once he has published it, a late check rightly finds Anna's build public.
    until("the claim to end", || status(&anna).under_way.is_empty());
    assert_eq!(printed(start(&ben, &app).wait()), "ben");
    let entering = program::start(&mut anna.command("alice", &enter));
    entering.wait_for_stderr("begun");
    ben.user(&enter).succeeds();
    let private = derivation(
        "private",
        &format!("{WAIT_SCRIPT}; /bin/cat /etc/who > $out"),
    );
    let exec = format!("attic-node exec team -- nix-build --no-out-link -E '{private}'");
    let executing = program::start(&mut anna.command("root", &exec));
    executing.wait_for_stderr("begun");
    assert_eq!(printed(start(&ben, &private).wait()), "ben");
    until("the claims to end", || status(&anna).under_way.is_empty());
    anna.root_ok("rm /etc/hold");
    building.wait().succeeds();
    entering.wait().succeeds();
    executing.wait().succeeds();

    let (building, waiting) = start_waiting(&anna, &ben, "public");
    anna.root_ok("rm /etc/hold");
    building.wait().succeeds();
    assert_eq!(printed(waiting.wait()), "anna");
}

#[test]
fn a_build_without_src_is_neither_awaited_nor_shared() {
    let mut lab = MachineLab::new();
    let options = "--push main --share-store --share-builds --size-max 1";
    let [anna, ben] = office(&mut lab, MachineLab::machine, ["anna", "ben"], options);
    let slow = derivation("rc", &format!("{WAIT_SCRIPT}; /bin/cat /etc/who > $out"));
    anna.root_ok("touch /etc/hold");
    let building = start(&anna, &slow);
    building.wait_for_stderr("begun");
    assert_eq!(printed(start(&ben, &slow).wait()), "ben");
    anna.root_ok("rm /etc/hold");
    building.wait().succeeds();

    let build = |expression: &str| printed(anna.user(&format!("nix-build -E '{expression}'")));
    let dotfile = build(&derivation("dotfile", "echo secret > $out"));
    let shell = build(&derivation("shell", "export > $out"));
    let defaults = derivation("defaults", "echo > $out");
    anna.root_ok("mkdir /srv/tree");
    let editor = derivation("editor", &format!("echo ${{{defaults}}} > $out"));
    await_path(
        &ben,
        &build(&editor.replacen("{ ", "{ src = /srv/tree; ", 1)),
    );
    await_path(&ben, &build(&defaults));
    let is_served = |path: &str| {
        let hash = &path["/nix/store/".len()..][..32];
        let curl = format!("curl -fs http://127.0.0.1:7745/main/{hash}.narinfo");
        ben.user(&curl).status.success()
    };
    let status = printed(anna.root("attic-node share status 2>&1"));
    assert!(!status.contains("shell"), "{status}");
    anna.root_ok("attic-node install --no-push; attic-node install --push main");
    assert!(!is_served(&dotfile) && !is_served(&shell));
    anna.user(&format!("attic-node doctor {dotfile}"))
        .succeeds()
        .prints("its derivation has no `src`")
        .prints(&format!("attic-node push main {dotfile}"));
    let listed = printed(anna.root("attic-node share on --dry-run"));
    assert!(
        listed.contains("-defaults") && !listed.contains(&dotfile),
        "{listed}"
    );
    until("the count of shared paths to be that of the list", || {
        let status = anna.root_ok("attic-node share status --json").json();
        status["paths"] == listed.lines().count()
    });

    anna.root_ok("attic-node install --push main --packages-only=false");
    await_path(&ben, &dotfile);
    assert!(!is_served(&shell));
}

#[test]
fn packages_only_is_one_setting_for_sharing_and_for_later_pushes() {
    let mut lab = MachineLab::new();
    let anna = lab.machine();
    anna.root_ok("attic-node install; attic-node cluster init");
    let dotfile = derivation("dotfile", "echo secret > $out");
    let dotfile = printed(anna.user(&format!("nix-build -E '{dotfile}'")));
    let is_offered = || printed(anna.root("attic-node share on --dry-run")).contains(&dotfile);
    anna.root_ok("attic-node share on --builds");
    assert!(!is_offered());

    anna.root_ok("attic-node install --packages-only=false");
    anna.root_ok("attic-node uninstall; attic-node install --push main");
    assert!(is_offered());
    let image = derivation("image", "echo > $out");
    await_path(
        &anna,
        &printed(anna.user(&format!("nix-build -E '{image}'"))),
    );

    anna.root_ok("attic-node install --exclude dotfile");
    assert!(!is_offered());
    anna.root_ok(
        "attic-node uninstall --purge --no-confirm; test ! -e /etc/attic-node/packages-only",
    );
}

#[test]
fn status_says_that_builds_stay_until_somebody_has_chosen() {
    let mut lab = MachineLab::new();
    let anna = lab.machine();
    anna.root_ok("attic-node install --push main");
    let image = derivation("image", "echo > $out");
    anna.user(&format!("nix-build -E '{image}'")).succeeds();
    let status = || printed(anna.root("attic-node status"));
    until("the build to stay", || {
        status().contains("1 build in the last week")
    });
    assert!(!status().contains("--packages-only=false"));

    // Up to 0.9.0, `install` recorded no choice unless it was given one.
    anna.root_ok("rm /etc/attic-node/packages-only; attic-node install --push main");
    assert!(status().contains("--packages-only=false"));
    anna.root_ok("attic-node install --packages-only");
    assert!(!status().contains("--packages-only=false"));
}
