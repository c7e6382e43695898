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
        "--push main",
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
fn with_packages_only_a_build_without_src_is_neither_awaited_nor_shared() {
    let mut lab = MachineLab::new();
    let options = "--push main --packages-only --share-store --share-builds --exclude editor";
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
    let again = anna.root_ok("attic-node install --no-push; attic-node install --push main");
    assert!(!again.stderr.contains("become readable"));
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

    anna.root_ok("attic-node install --push main --packages-only=false")
        .prints("become readable");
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
    anna.root_ok("attic-node share on --builds")
        .prints("become readable");
    assert!(is_offered());

    anna.root_ok("attic-node install --packages-only");
    anna.root_ok("attic-node uninstall; attic-node install");
    assert!(!is_offered());

    let netrc = "machine 127.0.0.2 login me password made-up";
    anna.root_ok(&format!(
        "echo {netrc} > /etc/nix/netrc; echo extra-substituters = http://127.0.0.2:1/ >> /etc/nix/nix.conf"
    ));
    let pushing = anna.root_ok("attic-node install --push main");
    assert!(!pushing.stderr.contains("become readable"), "{pushing}");
    pushing.prints("Nix has a login for the cache at 127.0.0.2");
    anna.root_ok("grep -e --packages-only /etc/systemd/system/attic-node-push.service");

    anna.root_ok("attic-node install --packages-only=false")
        .prints("become readable");
    assert!(is_offered());
    anna.root_ok(
        "attic-node uninstall --purge --no-confirm; test ! -e /etc/attic-node/packages-only",
    );
}
