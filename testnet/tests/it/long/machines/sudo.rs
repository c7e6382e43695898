//! Root with the environment of a user, as sudo leaves it on macOS and with `-E`.

use testnet::program::until;

use super::{MachineLab, await_path, build, printed, wait_for_output};

/// Regression test: `sudo attic-node cluster restore` went to the user's node, whose key was deleted next.
#[test]
fn beside_a_service_root_takes_no_defaults_from_a_users_home() {
    let mut lab = MachineLab::new();
    let machine = lab.bare_machine();
    let with = |variables: &str, line: &str| {
        machine.root(&format!(
            "env SUDO_USER=alice {variables} /mnt/attic-node {line}"
        ))
    };
    let sudo = |line: &str| with("HOME=/home/alice", line);
    machine
        .user(
            r#"mkdir -p .config/attic-node; printf '[http]\nlisten = "127.0.0.1:7755"\n' > .config/attic-node/config.toml
            setsid /mnt/attic-node up > log 2>&1 < /dev/null &"#,
        )
        .succeeds();
    let show_key = "key show main";
    let her_key = || machine.user(&format!("/mnt/attic-node {show_key}"));
    until("her node", || her_key().status.success());
    let hers = printed(her_key());
    assert_eq!(printed(sudo(show_key)), hers, "there is no service yet");

    sudo("install --push main").succeeds();
    let of_service = printed(machine.root(&format!("attic-node {show_key}")));
    assert_ne!(of_service, hers);
    let path = build(&machine, "queued");
    let xdg = "XDG_CONFIG_HOME=/home/alice/.config XDG_DATA_HOME=/home/alice/.local/share";
    // The service's user flushes the queue, and could read her configuration.
    machine.root_ok("chmod -R a+rX /home/alice/.config; chmod 755 /home/alice");
    for variables in ["HOME=/home/alice", xdg] {
        assert_eq!(printed(with(variables, show_key)), of_service);
    }
    await_path(&machine, &path);
    machine.root_ok("systemctl stop attic-node-push");
    let path = build(&machine, "flushed");
    with(xdg, "queue flush main").succeeds();
    await_path(&machine, &path);
    assert_eq!(printed(her_key()), hers);

    let named =
        "--config='~/.config/attic-node/config.toml' --data-dir='~/.local/share/attic-node'";
    assert_eq!(printed(sudo(&format!("{named} {show_key}"))), hers);
    machine.root_ok("touch /tmp/empty.toml");
    sudo("--config /tmp/empty.toml key show main")
        .fails()
        .prints("/root/.local/share/attic-node");

    machine
        .user("/mnt/attic-node cache create own --public; /mnt/attic-node login home http://127.0.0.1:7755 $(cat .local/share/attic-node/admin-token) --set-default")
        .succeeds();
    wait_for_output(sudo("login").succeeds(), "127.0.0.1:7755");
    sudo("cache info home:own").succeeds();
    sudo("cache info own").fails();

    sudo("cache create other --public").succeeds();
    // Its check fails with a Nix before 2.10, which goes on reading her nix.conf.
    sudo("use other");
    machine.root_ok("grep /other /root/.config/nix/nix.conf");
    machine.root_ok("rm /home/alice/.config/attic-node/logins.toml");
    sudo("login service http://127.0.0.1:7745").succeeds();
    machine
        .user("/mnt/attic-node login home http://127.0.0.1:7755")
        .succeeds();
    sudo("cache info service:other").succeeds();
    assert_eq!(printed(machine.root("find /home/alice -user root")), "");

    machine.root_ok("rm -r /home/alice/.config/attic-node");
    sudo("login second http://127.0.0.1:7745").succeeds();
    sudo("cache info second:other").succeeds();
    assert_eq!(printed(machine.root("find /home/alice -user root")), "");
}
