//! Tests `install` and `uninstall`: from a fresh machine to a working cache, and back.

use std::process::Command;

use testnet::machine::DebianContainer;
use testnet::program::{self, until};

use super::{MachineLab, PROVEN, await_path, build, derivation, printed, wait_for_output};

#[test]
fn four_commands_make_a_cluster_that_outlasts_a_reboot() {
    let mut lab = MachineLab::new();
    let [mut first, mut second] = [lab.machine(), lab.machine()];
    // A name server that never answers, as when the internet is down.
    second.root_ok(&format!(
        "echo nameserver {} > /etc/resolv.conf",
        lab.network.address(100)
    ));
    wait_for_output(first.root_ok("attic-node install"), PROVEN)
        .prints("+ narinfo-cache-negative-ttl = 60");
    let ticket = printed(first.root("attic-node invite"));
    wait_for_output(
        second.root_ok(&format!("attic-node install {ticket}")),
        PROVEN,
    );
    second.root_ok("attic-node unuse main --system; attic-node use main --system");
    for name in ["before", "after"] {
        if name == "after" {
            first.reboot();
            second.reboot();
        }
        let path = build(&first, name);
        first.root_ok(&format!("attic-node push main {path}"));
        await_path(&second, &path);
        let fetched = second
            .user(&format!("nix-store -r {path}"))
            .succeeds()
            .prints("127.0.0.1:7745");
        assert!(!fetched.stderr.contains("cache.nixos.org"), "{fetched}");
    }
    let journal = second.root("journalctl -q -b -t attic-node");
    assert!(journal.lines().count() <= 5, "{journal}");

    first.user("ls /var/lib/attic-node").fails();
    first
        .user("attic-node use main")
        .succeeds()
        .prints("✅ Nix substitutes");
    let push = format!("attic-node push main {}", build(&first, "by-a-user"));
    first.user(&push).fails().prints("token");
    let token =
        printed(first.root("attic-node token create --sub alice --validity 1h --push main"));
    first
        .user(&format!("ATTIC_NODE_TOKEN={token} {push}"))
        .succeeds();

    let stranger = lab.machine();
    let other_ticket = printed(stranger.root("attic-node install > /dev/null; attic-node invite"));
    let refused = second.root(&format!("attic-node install {other_ticket}"));
    let refused = refused.fails().prints("attic-node leave");
    assert!(!refused.stderr.contains("attic-node up"), "{refused}");

    second
        .root_ok("attic-node uninstall")
        .prints("Left cluster");
}

#[test]
fn without_a_package_install_can_be_tried_repeated_and_undone() {
    let mut lab = MachineLab::new();
    let machine = lab.bare_machine();
    // As Determinate Nix has it.
    machine.root_ok("echo '!include nix.custom.conf' >> /etc/nix/nix.conf");
    let files = || {
        printed(machine.root("find -L /etc/nix /etc/systemd /etc/passwd /etc/attic* /usr/local /var/lib/attic* -type f | sort | xargs cksum"))
    };
    let before = files();
    machine
        .user("/mnt/attic-node install")
        .fails()
        .prints("sudo");
    machine
        .root("/mnt/attic-node install attic1broken")
        .fails()
        .prints("ticket");
    machine
        .root_ok("/mnt/attic-node install --dry-run")
        .prints("would edit /etc/nix/nix.custom.conf");
    wait_for_output(
        machine
            .root("touch /etc/NIXOS; /mnt/attic-node install")
            .exits_with(1),
        "services.attic-node",
    );
    machine.root_ok("rm /etc/NIXOS");
    assert_eq!(files(), before);

    wait_for_output(
        machine.root_ok("umask 077; /mnt/attic-node install"),
        PROVEN,
    );
    assert_eq!(machine.root_ok("attic-node install").stderr, "");
    machine
        .root_ok("attic-node uninstall --purge --dry-run")
        .prints("would remove /var/lib/attic-node");
    wait_for_output(machine.user("attic-node doctor").succeeds(), PROVEN);
    machine.root_ok("attic-node uninstall --purge --no-confirm | xargs -r attic-node install");
    machine.root_ok("/mnt/attic-node uninstall --purge --no-confirm");
    assert_eq!(files(), before);
}

#[test]
fn the_daemon_is_restarted_past_the_start_limit_of_systemd() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok(
        "sed -i 's/^.Unit.$/&\\nStartLimitIntervalSec=1h\\nStartLimitBurst=1/' /lib/systemd/system/nix-daemon.service; \
         systemctl daemon-reload; systemctl reset-failed nix-daemon; systemctl restart nix-daemon",
    );
    for subcommand in ["install", "uninstall"] {
        machine
            .root_ok(&format!("attic-node {subcommand}"))
            .prints("restart nix-daemon");
    }
    machine.root_ok("systemctl is-active nix-daemon");
}

#[test]
fn builds_are_pushed_where_the_daemon_admits_only_some_users() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    for (name, command) in [("before", "install --push main"), ("after", "install")] {
        machine.root_ok(&format!(
            "echo 'allowed-users = alice' >> /etc/nix/nix.conf; attic-node {command}"
        ));
        await_path(&machine, &build(&machine, name));
    }
    machine.root_ok("attic-node uninstall; ! grep attic-node /etc/nix/nix.conf");

    machine.root_ok("sed -i '1i!include nix.custom.conf' /etc/nix/nix.conf");
    machine
        .root("attic-node install --push main")
        .fails()
        .prints("`allowed-users` in /etc/nix/nix.conf");
}

#[test]
fn each_install_adds_to_the_excluded_names() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install --exclude '*.iso'");
    machine.root_ok("attic-node install --push main --size-max 1MB");
    machine.root_ok("attic-node install --push main --exclude '*-image'");
    machine
        .root_ok("attic-node install --push main")
        .prints("--exclude=*.iso --exclude=*-image --size-max=1MB");
    machine
        .root("attic-node install --push missing")
        .exits_with(1)
        .prints("still pushed to \"main\"");
    let image = build(&machine, "disk-image");
    build(&machine, "disk.iso");
    await_path(&machine, &build(&machine, "editor"));
    let list = "attic-node queue list --queue /var/lib/attic-node/queue";
    until("an empty queue", || printed(machine.root(list)).is_empty());
    assert!(!printed(machine.root("attic-node ls main")).contains("-disk"));
    machine
        .root(&format!("attic-node doctor {image}"))
        .exits_with(1)
        .prints("does not push it: it matches --exclude '*-image'");
}

#[test]
fn a_filter_applies_to_paths_that_were_queued_while_the_pusher_was_stopped() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install --push main; systemctl stop attic-node attic-node-push");
    build(&machine, "first-image");
    machine.root_ok("attic-node install --push main --exclude '*-image'");

    machine.root_ok("systemctl stop attic-node-push");
    build(&machine, "second-image");
    machine
        .root_ok("runuser -u attic-node attic-node queue flush main")
        .prints("second-image: it matches");
    assert!(!printed(machine.root("attic-node ls main")).contains("-image"));

    build(&machine, "third-image");
    machine.root_ok("attic-node install --no-push; attic-node install --push main");
    await_path(&machine, &build(&machine, "editor"));
    assert!(!printed(machine.root("attic-node ls main")).contains("-image"));
}

#[test]
fn on_a_terminal_the_questions_come_first_and_once_and_a_summary_last() {
    let mut lab = MachineLab::new();
    let [first, reader] = [lab.machine(), lab.machine()];
    let check =
        |machine: &DebianContainer, arguments: &str, keys: &str, questions: usize, does: &str| {
            let screen = printed(machine.root(&format!(
            "printf '{keys}' | TERM=xterm script -qec 'attic-node install {arguments}' /dev/null"
        )));
            eprintln!("{screen}");
            let (asked, rest) = screen.split_once('⚙').unwrap();
            assert_eq!(asked.matches("? [y/N]").count(), questions);
            assert!(!rest.contains("[y/N]") && !rest.contains("systemctl enable"));
            let (_, summary) = rest.split_once("This machine now").unwrap();
            for text in [does, "uses no new caches", "never expire", "no size cap"] {
                assert!(summary.contains(text), "no {text:?}");
            }
        };
    check(&first, "", r"\n", 1, "does not share its Nix store");
    first.root_ok("systemctl stop attic-node");
    check(
        &first,
        "--push main",
        "",
        0,
        "pushes its builds to \"main\"",
    );

    // It cannot sign builds, so it is not asked about them.
    let ticket = printed(first.root("attic-node invite"));
    check(&reader, &ticket, r"y\n", 1, "shares the packages");
}

#[test]
fn on_a_terminal_the_first_install_and_a_laptops_status_fit_in_twelve_lines() {
    let mut lab = MachineLab::new();
    let [server, laptop] = [lab.machine(), lab.machine()];
    let check = |machine: &DebianContainer, arguments: &str| {
        let shown = machine.root_ok(&format!(
            "TERM=xterm script -qec 'stty cols 80 rows 24; attic-node {arguments}' /dev/null"
        ));
        // A spinner may have run on a line, and was erased before the text.
        let visible = shown
            .lines()
            .filter_map(|line| line.trim_end().rsplit("\x1b[2K").next());
        let rows = visible.map(|line| line.chars().count().div_ceil(80).max(1));
        assert!(rows.sum::<usize>() <= 12, "{shown}");
        shown
    };
    let install = "install --share-store --push main --build-once";
    check(&server, &format!("{install} --copies all")).prints("attic-node invite");
    server.root_ok("attic-node cache configure main --retention-period 30d");
    let ticket = printed(server.root("attic-node invite --write main"));
    check(&laptop, &format!("{install} --size-cap 50GiB {ticket}"))
        .prints("Joined cluster")
        .prints("goes to the team")
        .prints("attic-node status");
    check(&laptop, "status").prints("This node is healthy");
}

#[test]
fn no_push_undoes_push_and_sends_nothing_more() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let files =
        || printed(machine.root("find /etc/nix /etc/systemd | sort; cat /etc/nix/nix.conf"));
    machine.root_ok("echo 'allowed-users = alice' >> /etc/nix/nix.conf; attic-node install");
    let before = files();
    machine.root_ok("attic-node install --push main; systemctl stop attic-node attic-node-push");
    build(&machine, "queued");

    machine
        .root_ok("attic-node install --no-push")
        .prints("1 path built here, but not pushed");
    assert_eq!(files(), before);
    assert!(!printed(machine.root("attic-node ls main")).contains("queued"));

    // However long the queue has stood still, it is no fault.
    let status = printed(machine.root(
        r#"cd /var/lib/attic-node/queue; sed -i 's/"since":[0-9]*/"since":1/' incoming; touch -c -d @1 pending
        systemctl restart attic-node; attic-node status"#,
    ));
    assert!(status.contains("This node is healthy"), "{status}");
}

#[test]
fn copies_is_set_by_its_option_and_stays_without_it() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    for copies in ["all", "own"] {
        let install = format!("attic-node install --copies {copies}");
        machine.root_ok(&install).prints("restart attic-node");
        assert_eq!(
            machine
                .root_ok(&format!("{install}; attic-node install"))
                .stderr,
            ""
        );
        wait_for_output(
            machine.root("attic-node config show"),
            &format!("copies = \"{copies}\""),
        );
    }
    wait_for_output(
        machine.root("touch /etc/NIXOS; attic-node install --copies all"),
        "copies = \"all\";",
    );
}

#[test]
fn the_size_cap_is_set_by_its_option_and_a_tiny_one_is_refused() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install --size-cap 50GiB");
    machine.root_ok("attic-node install --size-cap '2 GiB'");
    machine
        .root("attic-node install --size-cap 5")
        .exits_with(2)
        .prints("1 MiB or more");
    wait_for_output(
        machine.root("cat /etc/attic-node/config.toml"),
        "size-cap = \"2 GiB\"",
    );
}

#[test]
fn a_running_build_is_never_killed() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    for (mode, subcommand) in [("process", "install"), ("control-group", "uninstall")] {
        machine.root_ok(&format!("sed -i 's/^KillMode=.*/KillMode={mode}/' /lib/systemd/system/nix-daemon.service; systemctl daemon-reload; mkfifo -m 666 /{mode}"));
        let slow = derivation(
            mode,
            &format!("echo begun; read line < /{mode}; echo > $out"),
        );
        let build = program::start(
            &mut machine.command("alice", &format!("nix-build --no-substitute -E '{slow}'")),
        );
        build.wait_for_stderr("begun");
        let change =
            program::start(&mut machine.command("root", &format!("attic-node {subcommand}")));
        let finish = || machine.root_ok(&format!("echo > /{mode}"));
        if mode == "process" {
            change.wait().succeeds().prints("restart nix-daemon");
            finish();
        } else {
            change.wait_for_stderr("wait for the running Nix builds");
            finish();
            change.wait().succeeds().prints("restart nix-daemon");
        }
        build.wait().succeeds();
    }
}

#[test]
fn a_stopped_crashed_or_removed_node_fails_no_build() {
    assert_no_fault_fails_a_build(&MachineLab::new().machine());
}

#[test]
fn a_stopped_crashed_or_removed_node_fails_no_build_with_debians_nix() {
    assert_no_fault_fails_a_build(&MachineLab::new().machine_with_debians_nix());
}

fn assert_no_fault_fails_a_build(machine: &DebianContainer) {
    for (name, fault) in [
        ("stopped", "systemctl stop"),
        ("crashed", "systemctl kill -s KILL"),
        (
            "broken",
            "sed -i 1imistake /etc/attic-node/config.toml; ! systemctl restart",
        ),
        ("removed", "dpkg -r"),
    ] {
        machine.root_ok("sed -i /^mistake/d /etc/attic-node/config.toml");
        wait_for_output(machine.root_ok("attic-node install"), PROVEN);
        // Nix then remembers the narinfo, and fails only at the NAR.
        let path = build(machine, name);
        let delete = format!("nix-store --delete {path}");
        let fetched = machine.root_ok(&format!("attic-node push main {path}; rm /home/alice/result; {delete}; nix-store -r {path}; {delete}"));
        assert!(!fetched.stderr.contains("cache.nixos.org"), "{fetched}");
        machine.root_ok(&format!("{fault} attic-node"));
        for script in ["echo > $out", "echo new > $out"] {
            machine
                .user(&format!("nix-build -E '{}'", derivation(name, script)))
                .succeeds();
        }
    }
}

#[test]
fn a_node_that_hangs_is_restarted_and_lets_nix_go_on() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install");
    let property = |name| printed(machine.root(&format!("systemctl show -P {name} attic-node")));
    let heartbeat = property("WatchdogTimestampMonotonic");
    until("a heartbeat", || {
        property("WatchdogTimestampMonotonic") != heartbeat
    });
    assert_eq!(property("NRestarts"), "0");

    machine.root_ok("systemctl kill -s STOP attic-node");
    let new = format!("nix-build -E '{}'", derivation("new", "echo > $out"));
    let blocked = program::start(&mut machine.command("alice", &new));
    until("the restart", || {
        property("NRestarts") == "1" && property("ActiveState") == "active"
    });
    blocked.wait();
    machine.user(&new).succeeds();
    wait_for_output(machine.user("attic-node doctor"), PROVEN);
}

#[test]
fn with_a_generated_nix_conf_no_key_is_copied_or_advised() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install; touch /etc/NIXOS");
    machine
        .user("attic-node use main; test ! -e .config/nix/nix.conf")
        .succeeds()
        .prints("Nix substitutes from");

    machine.root_ok("attic-node cache create extra --public");
    for command in ["use extra --system", "doctor extra"] {
        let refused = machine.root(&format!("attic-node {command} 2>&1")).fails();
        let shown = wait_for_output(refused, "`services.attic-node.followCaches`");
        assert!(
            !shown.stdout.contains("extra-trusted-public-keys"),
            "{shown}"
        );
    }
    machine.root_ok("systemctl stop attic-node");
    wait_for_output(
        machine.root("attic-node doctor"),
        "systemctl start attic-node",
    );
}

#[test]
fn doctor_names_an_unused_private_cache_only_to_its_readers() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok(
        "attic-node install; attic-node cluster init; attic-node cache create team --private",
    );
    wait_for_output(machine.root_ok("attic-node doctor"), "use team --system");
    assert!(!printed(machine.user("attic-node doctor")).contains("team"));
}

#[test]
fn install_works_in_a_container_that_forbids_mounts_of_proc() {
    let mut lab = MachineLab::new();
    let compile = format!("echo '{REFUSING_MOUNT}' | cc -shared -fPIC -x c -o refuse.so -");
    program::run(
        Command::new("sh")
            .args(["-ec", &compile])
            .current_dir(&lab.files),
    )
    .succeeds();
    let machine = lab.machine();
    machine.root_ok("cp /mnt/refuse.so /usr/lib; echo /usr/lib/refuse.so > /etc/ld.so.preload; systemctl daemon-reexec");
    machine.root("systemctl start attic-node").fails();
    wait_for_output(machine.root_ok("attic-node install --push main"), PROVEN);
    await_path(&machine, &build(&machine, "contained"));
    assert_eq!(machine.root_ok("attic-node install").stderr, "");
}

/// A library that acts like the AppArmor profile of LXC without nesting.
const REFUSING_MOUNT: &str = r#"
#include <errno.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
int mount(const char *source, const char *target, const char *type, unsigned long flags, const void *data) {
  if (!type || strcmp(type, "proc")) return syscall(SYS_mount, source, target, type, flags, data);
  errno = EACCES;
  return -1;
}"#;

#[test]
fn a_service_that_systemd_cannot_set_up_is_explained_and_not_restarted() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    let dir = "/etc/systemd/system/attic-node.service.d";
    machine.root_ok(&format!(
        "mkdir {dir}; printf '[Service]\nReadWritePaths=/missing\n' > {dir}/own.conf; systemctl daemon-reload"
    ));
    machine
        .root("attic-node install")
        .fails()
        .prints("NAMESPACE");
    let state = machine.root("systemctl show -P ActiveState attic-node");
    assert_eq!(printed(state), "failed");
}
