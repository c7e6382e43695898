//! Nobody waits for a build that its machine will hold back or leave out.

use testnet::program::{self, until};

use super::{office, start, start_waiting, status};
use crate::long::machines::{Lab, derivation, printed};

const HOLD: &str = "echo begun >&2; while [ -e /etc/hold ]; do /bin/sleep 0.1; done";

#[test]
fn private_builds_and_a_shell_with_a_tree_are_built_by_each() {
    let mut lab = Lab::new();
    let [anna, ben] = office(&mut lab, Lab::machine, ["anna", "ben"], "--push main");
    let library = derivation("library", "echo > $out");
    anna.root_ok("attic-node cache create team --private");
    anna.root_ok(&format!(
        "attic-node exec team -- nix-build --no-out-link -E '{library}'"
    ));
    let app = derivation(
        "app",
        &format!("{HOLD}; /bin/cat ${{{library}}} /etc/who > $out"),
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
    for machine in [&anna, &ben] {
        machine.root_ok(&format!(
            "mkdir -p /srv/tree; echo '{HOLD}' > /srv/tree/setup"
        ));
    }

    anna.root_ok("touch /etc/hold");
    let building = start(&anna, &app);
    building.wait_for_stderr("begun");
    assert_eq!(printed(start(&ben, &app).wait()), "ben");
    let entering = program::start(&mut anna.command("alice", &enter));
    entering.wait_for_stderr("begun");
    ben.user(&enter).succeeds();
    let private = derivation("private", &format!("{HOLD}; /bin/cat /etc/who > $out"));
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
