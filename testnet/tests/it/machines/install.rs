//! From a fresh machine to a working cache, and back.

use testnet::program::{self, soon, time_max};

use super::{Lab, PROVEN, await_path, build, derivation, printed, shows};
use crate::docs::example;

#[test]
fn four_commands_make_a_cluster_that_outlasts_a_reboot() {
    let mut lab = Lab::new();
    let [mut first, mut second] = [lab.machine(), lab.machine()];
    // A name server that never answers, as when the internet is down.
    second
        .root(&format!(
            "echo nameserver {} > /etc/resolv.conf",
            lab.network.address(100)
        ))
        .succeeds();
    shows(first.root("attic-node install").succeeds(), PROVEN)
        .says("+ narinfo-cache-negative-ttl = 0");
    let ticket = printed(first.root("attic-node invite"));
    shows(
        second
            .root(&format!("attic-node install {ticket}"))
            .succeeds(),
        PROVEN,
    );
    second
        .root("attic-node unuse main --system; attic-node use main --system")
        .succeeds();
    for name in ["before", "after"] {
        if name == "after" {
            first.reboot();
            second.reboot();
        }
        let path = build(&first, name);
        first
            .root(&format!("attic-node push main {path}"))
            .succeeds();
        await_path(&second, &path);
        let fetched = second
            .user(&format!("nix-store -r {path}"))
            .succeeds()
            .says("127.0.0.1:7745");
        assert!(!fetched.stderr.contains("cache.nixos.org"), "{fetched}");
    }
    assert!(
        second
            .root("journalctl -q -b -t attic-node")
            .lines()
            .count()
            <= 5
    );

    first.user("ls /var/lib/attic-node").fails();
    first
        .user("attic-node use main")
        .succeeds()
        .says("✅ Nix substitutes");
    let push = format!("attic-node push main {}", build(&first, "by-a-user"));
    first.user(&push).fails().says("token");
    let token =
        printed(first.root("attic-node token create --sub alice --validity 1h --push main"));
    first
        .user(&format!("ATTIC_NODE_TOKEN={token} {push}"))
        .succeeds();

    second
        .root("attic-node uninstall")
        .succeeds()
        .says("Left cluster");
}

#[test]
fn without_a_package_install_can_be_tried_repeated_and_undone() {
    let mut lab = Lab::new();
    let machine = lab.bare_machine();
    // As Determinate Nix has it.
    machine
        .root("echo '!include nix.custom.conf' >> /etc/nix/nix.conf")
        .succeeds();
    let files = || {
        printed(machine.root("find -L /etc/nix /etc/systemd /etc/passwd /etc/attic* /usr/local /var/lib/attic* -type f | sort | xargs cksum"))
    };
    let before = files();
    machine.user("/mnt/attic-node install").fails().says("sudo");
    machine
        .root("/mnt/attic-node install attic1broken")
        .fails()
        .says("ticket");
    machine
        .root("/mnt/attic-node install --dry-run")
        .succeeds()
        .says("would edit /etc/nix/nix.custom.conf");
    shows(
        machine
            .root("touch /etc/NIXOS; /mnt/attic-node install; rm /etc/NIXOS")
            .succeeds(),
        "services.attic-node",
    );
    assert_eq!(files(), before);

    shows(
        machine
            .root("umask 077; /mnt/attic-node install")
            .succeeds(),
        PROVEN,
    );
    assert_eq!(machine.root("attic-node install").succeeds().stderr, "");
    machine
        .root("attic-node uninstall --purge --dry-run")
        .succeeds()
        .says("would remove /var/lib/attic-node");
    shows(machine.user("attic-node doctor").succeeds(), PROVEN);
    machine
        .root("attic-node uninstall --purge --no-confirm")
        .succeeds();
    assert_eq!(files(), before);
}

#[test]
fn a_running_build_is_never_killed() {
    let mut lab = Lab::new();
    let machine = lab.machine();
    for (mode, verb) in [("process", "install"), ("control-group", "uninstall")] {
        machine.root(&format!("sed -i 's/^KillMode=.*/KillMode={mode}/' /lib/systemd/system/nix-daemon.service; systemctl daemon-reload; mkfifo -m 666 /{mode}")).succeeds();
        let slow = derivation(
            mode,
            &format!("echo begun; read line < /{mode}; echo > $out"),
        );
        let build = program::start(
            &mut machine.command("alice", &format!("nix-build --no-substitute -E '{slow}'")),
        );
        build.wait_until_it_says("begun", time_max());
        let change = program::start(&mut machine.command("root", &format!("attic-node {verb}")));
        let finish = || machine.root(&format!("echo > /{mode}")).succeeds();
        if mode == "process" {
            change.wait().succeeds().says("restart nix-daemon");
            finish();
        } else {
            change.wait_until_it_says("wait for the running Nix builds", time_max());
            finish();
            change.wait().succeeds().says("restart nix-daemon");
        }
        build.wait().succeeds();
    }
}

#[test]
fn a_stopped_crashed_or_removed_node_fails_no_build() {
    let mut lab = Lab::new();
    for newest in [false, true] {
        let machine = lab.machine();
        if newest && !machine.root("test -d /opt/sid").status.success() {
            return eprintln!("SKIPPED: no newer Nix (testnet/scripts/newer-nix.sh gets it)");
        }
        if newest {
            let upgrade = "cp -s /opt/sid/bin/* /usr/local/bin; \
                sed -i 's|^ExecStart=.*|ExecStart=/opt/sid/bin/nix-daemon|' /lib/systemd/system/nix-daemon.service; \
                systemctl daemon-reload; systemctl restart nix-daemon";
            machine.root(upgrade).succeeds();
        }
        for (name, fault) in [
            ("stopped", "systemctl stop"),
            ("crashed", "systemctl kill -s KILL"),
            ("removed", "dpkg -r"),
        ] {
            shows(machine.root("attic-node install").succeeds(), PROVEN);
            // Nix then remembers the narinfo, and fails only at the NAR.
            let path = build(&machine, name);
            let delete = format!("nix-store --delete {path}");
            let fetched = machine.root(&format!("attic-node push main {path}; rm /home/alice/result; {delete}; nix-store -r {path}; {delete}")).succeeds();
            assert!(!fetched.stderr.contains("cache.nixos.org"), "{fetched}");
            machine.root(&format!("{fault} attic-node")).succeeds();
            for script in ["echo > $out", "echo new > $out"] {
                machine
                    .user(&format!("nix-build -E '{}'", derivation(name, script)))
                    .succeeds();
            }
        }
    }
}

#[test]
fn the_recipes_for_ci_services_run_as_written() {
    let mut lab = Lab::new();
    let [office, runner] = [lab.machine(), lab.machine()];
    office.root("printf '[http]\\nlisten = \"0.0.0.0:7745\"' >> /etc/attic-node/config.toml; attic-node install").succeeds();
    let ticket = printed(office.root("attic-node invite --write main --expires 90d --open"));
    let token = printed(
        office.root("attic-node token create --sub ci --validity 90d --pull main --push main"),
    );
    let endpoint = format!("http://{}:7745", lab.network.address(0));
    for (heading, name, secrets) in [
        ("GitHub Actions", "of-github", format!("TICKET={ticket}")),
        (
            "GitLab CI",
            "of-gitlab",
            format!("ATTIC_NODE_TOKEN={token} ATTIC_NODE_ENDPOINT={endpoint}"),
        ),
    ] {
        let recipe = example("build-machines.md", heading);
        let (_, steps) = recipe.split_once(": |\n").unwrap();
        let project = derivation(name, "echo > $out");
        runner
            .root(&format!(
                "sudo() {{ \"$@\"; }}; export {secrets}; echo '{project}' > default.nix\n{steps}"
            ))
            .succeeds();
        soon("the result to arrive", || {
            office
                .root("attic-node ls main")
                .stdout
                .contains(name)
                .then_some(())
        });
    }
}
