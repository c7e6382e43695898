//! Follows the section "A stolen member" of the recovery guide, in a cluster that is set up as in the README.

use testnet::machine::DebianContainer;
use testnet::program::until;

use super::{MachineLab, await_path, build, fetch, package, printed, replace_key, trusts};

/// Its contents are the machine's name, so each machine builds other ones.
fn library() -> String {
    package("library", "read name < /etc/built-on; echo $name > $out")
}

fn build_library(machine: &DebianContainer, name: &str) -> String {
    machine.root_ok(&format!("echo {name} > /etc/built-on"));
    let options = "--no-substitute --no-out-link --option extra-sandbox-paths /etc/built-on";
    printed(machine.root(&format!("nix-build {options} -E '{}'", library())))
}

fn build_on_library(machine: &DebianContainer, name: &str) -> String {
    let app = package(name, "echo ${library} > $out");
    let expression = format!("let library = {}; in {app}", library());
    printed(machine.user(&format!("nix-build -E '{expression}'")))
}

/// Copies the library, as a static link does.
fn link_library(machine: &DebianContainer, name: &str) -> String {
    let app = package(name, "read name < ${library}; echo $name > $out");
    let expression = format!("let library = {}; in {app}", library());
    printed(machine.user(&format!("nix-build --no-out-link -E '{expression}'")))
}

/// Has another store on the machine build the library, or send the copy that it has.
fn build_library_remotely(machine: &DebianContainer) -> String {
    let builder = "ssh://localhost?remote-program=/usr/local/bin/builder";
    let options = format!("--no-substitute --no-out-link --max-jobs 0 --builders '{builder}'");
    printed(machine.root(&format!("nix-build {options} -E '{}'", library())))
}

/// The contents that a machine's node serves, or nothing.
fn served(machine: &DebianContainer, path: &str) -> String {
    let nix = "nix --extra-experimental-features nix-command --narinfo-cache-negative-ttl 0 --narinfo-cache-positive-ttl 0";
    let read = machine.user(&format!(
        "{nix} store cat --store http://127.0.0.1:7745/main {path}"
    ));
    read.stdout.trim().to_owned()
}

#[test]
fn the_thiefs_build_stays_out_while_colleagues_go_on_building() {
    let mut lab = MachineLab::new();
    let [server, colleague, stolen] = [(); 3].map(|()| lab.machine());
    let options = "--share-store --push main --build-once";
    server.root_ok(&format!("attic-node install {options} --copies all"));
    server.root_ok("attic-node cache configure main --retention-period 30d");
    let ticket = printed(server.root("attic-node invite --write main --uses 10"));
    for laptop in [&colleague, &stolen] {
        laptop.root_ok(&format!(
            "attic-node install {ticket} {options} --size-cap 50GiB"
        ));
    }
    let path = build_library(&stolen, "thief");
    fetch(&colleague, &path);
    await_path(&server, &build_on_library(&colleague, "before"));
    server.root_ok(&format!(
        "cat > /usr/local/bin/builder <<'END'\n{BUILDER}END\nchmod +x /usr/local/bin/builder"
    ));
    await_path(&server, &path);
    server.root_ok(&format!(
        "nix --extra-experimental-features nix-command copy --no-check-sigs --from http://127.0.0.1:7745/main --to /srv/builder {path}"
    ));
    let info = stolen.root_ok("attic-node cluster info --json; systemctl stop attic-node");
    let info: serde_json::Value = serde_json::from_str(&info.stdout).unwrap();
    let id = info["node"].as_str().unwrap();

    server.root_ok(&format!("attic-node revoke {id} --no-confirm"));
    server
        .root_ok(&format!("attic-node quarantine main --by-member {id}"))
        .prints(path.trim_start_matches("/nix/store/"));
    let [_, key] = replace_key(&server);
    until("the new key", || trusts(&colleague, &key));
    until("the quarantine", || served(&colleague, &path).is_empty());
    build_on_library(&colleague, "meanwhile");
    let linked = link_library(&colleague, "linked");
    await_path(&server, &build(&colleague, "unrelated"));
    build_library_remotely(&server);
    assert_eq!(printed(server.root(&format!("cat {path}"))), "thief");
    await_path(&server, &build(&server, "after-the-builder"));
    assert_eq!(served(&server, &path), "");
    assert_eq!(served(&server, &linked), "");

    server.root_ok(&format!("nix-store --delete {path}"));
    build_library(&server, "server");
    until("the clean build", || served(&colleague, &path) == "server");
    build_on_library(&colleague, "afterwards");
    await_path(&server, &build(&colleague, "last"));
    until("`status` to name the reason", || {
        colleague
            .root("attic-node status")
            .stdout
            .contains("quarantined")
    });
    for machine in [&server, &colleague] {
        assert_eq!(served(machine, &path), "server");
        assert_eq!(served(machine, &linked), "");
    }
    let relinked = link_library(&server, "relinked");
    until("a link with the clean build", || {
        served(&colleague, &relinked) == "server"
    });
}

/// For the host `localhost`, Nix runs this without ssh.
const BUILDER: &str = "#!/bin/sh\nexec env -i NIX_CONF_DIR=/nonexistent /usr/bin/nix-store --store /srv/builder \"$@\"\n";
