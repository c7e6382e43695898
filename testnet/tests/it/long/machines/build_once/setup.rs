//! Tests turning `build-once` on and off, and that Nix's other settings keep working meanwhile.

use testnet::machine::DebianContainer;
use testnet::program::until;
use testnet::tools;

use super::{BootFn, slow_derivation, start, with_each_nix};
use crate::long::machines::{MachineLab, derivation, printed};

fn nix_setup(machine: &DebianContainer) -> String {
    printed(machine.root(
        "cat /etc/nix/nix.conf; ls /etc/nix; find /etc/systemd/system -name 'nix-daemon*'; \
         tr '\\0' '\\n' < /proc/$(systemctl show --value -p MainPID nix-daemon)/environ | grep -c NIX_CONFIG || true",
    ))
}

with_each_nix!(off_uninstall_and_removal_leave_nix_as_it_was);

fn off_uninstall_and_removal_leave_nix_as_it_was(boot: BootFn) {
    let mut lab = MachineLab::new();
    let machine = boot(&mut lab);
    machine.root_ok("echo anna > /etc/who; systemctl start nix-daemon");
    let bare = nix_setup(&machine);
    machine.root_ok("attic-node install");
    machine
        .root_ok("attic-node status")
        .prints("Build once: off");
    let installed = nix_setup(&machine);
    machine.root_ok("attic-node build-once on --dry-run");
    assert_eq!(nix_setup(&machine), installed);

    for (number, (on, off, expected)) in [
        (
            "attic-node build-once on",
            "attic-node build-once off",
            &installed,
        ),
        (
            "attic-node install --build-once",
            "attic-node install --build-once=false",
            &installed,
        ),
        (
            "attic-node build-once on; attic-node install",
            "attic-node uninstall",
            &bare,
        ),
        (
            "attic-node install --build-once",
            "dpkg --remove attic-node",
            &bare,
        ),
    ]
    .into_iter()
    .enumerate()
    {
        machine
            .root_ok(on)
            .prints("Members do not wait for this machine");
        machine
            .user("attic-node doctor")
            .succeeds()
            .prints("✅ Nix calls the build hook");
        machine.root_ok(off);
        assert_eq!(nix_setup(&machine), *expected, "{off}");
        let build = format!(
            "nix-build --no-substitute -E '{}'",
            slow_derivation(&format!("after-{number}"))
        );
        machine.user(&build).succeeds();
    }
}

with_each_nix!(builders_and_sandboxes_keep_working);

fn builders_and_sandboxes_keep_working(boot: BootFn) {
    let mut lab = MachineLab::new();
    let machine = boot(&mut lab);
    let settings = "sandbox = true\nsandbox-paths = /bin /lib /lib64? /usr\nbuilders = local?root=/var/remote&system-features=far - - 1 1 far\naccess-tokens = example.org=SECRET-TOKEN";
    machine.root_ok(&format!("echo '{settings}' >> /etc/nix/nix.conf; attic-node install --build-once --share-builds; attic-node invite"));
    let remote = |name, script| {
        let derivation =
            derivation(name, script).replace(" }", r#" requiredSystemFeatures = [ "far" ]; }"#);
        start(&machine, &derivation).wait()
    };
    for name in ["with-the-program", "without-it"] {
        let outcome = remote(name, "echo a line of the log; echo far > $out");
        assert_eq!(
            printed(outcome.prints("a line of the log").prints(" on 'local")),
            "far"
        );
        remote(name, "exit 3").fails().prints("exit code 3");
        let local = derivation(name, "[ ! -e /etc/nix ] && echo near > $out");
        assert_eq!(printed(start(&machine, &local).wait()), "near");
        machine.root_ok("rm -f /usr/bin/attic-node");
    }
    let traces = machine.root(
        "journalctl | grep SECRET-TOKEN || grep -r SECRET-TOKEN /var/lib/attic-node /nix/var/log",
    );
    traces.exits_with(1);
}

#[test]
fn status_tells_of_a_hook_that_is_missing_or_ignored_with_newer_nix() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install --build-once; rm /etc/nix/attic-node-build-hook");
    machine
        .root_ok("attic-node status")
        .prints("its build hook is missing");
    machine.root_ok("attic-node build-once on");
    machine.use_nix(&tools::newer_nix()[0].version);
    machine
        .root_ok("attic-node status")
        .prints("it ignores that line");
    machine
        .root("attic-node doctor")
        .fails()
        .prints("build-once on` again");
    machine.root_ok("attic-node build-once on; attic-node doctor");
}

#[test]
fn lix_and_a_foreign_hook_are_refused_with_the_reason() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let on = |reason| {
        machine
            .root("attic-node build-once on")
            .fails()
            .prints(reason)
    };
    on("needs the service");
    machine.root_ok(
        "attic-node install; echo 'build-hook = /usr/local/bin/mine' >> /etc/nix/nix.conf",
    );
    let before = nix_setup(&machine);
    on("has another: remove it from /etc/nix/nix.conf:");
    machine.root_ok("printf '#!/bin/sh\\necho \"nix-store (Lix, like Nix) 2.93.3\"' > /usr/local/bin/nix-store; chmod +x /usr/local/bin/nix-store");
    on("this is Lix");
    assert_eq!(nix_setup(&machine), before);
}

#[test]
fn install_does_the_rest_and_warns_where_nix_cannot_build_once() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install --build-once");
    machine.root_ok(
        r#"printf '#!/bin/sh\n[ "$1" != --version ] || exec echo "nix-store (Lix, like Nix) 2.93.3"\nexec /usr/bin/nix-store "$@"\n' > /usr/local/bin/nix-store; chmod +x /usr/local/bin/nix-store"#,
    );
    machine
        .root_ok("attic-node install --share-store --push main --build-once")
        .prints("--build-once is left out")
        .prints("this is Lix");
    machine
        .root_ok("attic-node status")
        .prints("Build once: off");
    machine.root_ok("grep -q post-build-hook /etc/nix/nix.conf; attic-node doctor");
}

#[test]
fn a_command_that_began_before_it_was_turned_off_still_builds() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine
        .root_ok("echo anna > /etc/who; mkfifo -m 666 /etc/gate; attic-node install --build-once");
    // The first line opens the store, and the second then waits.
    let late = format!(
        r#"builtins.trace (builtins.toFile "opened" "") (builtins.seq (builtins.readFile /etc/gate) ({}))"#,
        slow_derivation("late")
    );
    let running = start(&machine, &late);
    running.wait_for_stderr("-opened");
    machine
        .root_ok("attic-node build-once off")
        .prints("stays for the Nix commands that are running");
    // Nix may close the pipe as soon as it is open, so writing to it could fail.
    machine.root_ok(": > /etc/gate");
    assert_eq!(printed(running.wait()), "anna");
    until("the command's worker to end", || {
        machine
            .root("flock --nonblock /nix/var/nix/db/big-lock true")
            .status
            .success()
    });
    machine.root_ok("cp /etc/nix/attic-node-build-hook .; attic-node build-once off; [ ! -e /etc/nix/attic-node-build-hook ]");
    machine.root_ok("dpkg --remove attic-node; cp attic-node-build-hook /etc/nix; dpkg --purge attic-node; [ ! -e /etc/nix/attic-node-build-hook ]");
}
