//! Runs the tutorial's recipe for an office as it is written, and checks the results that the tutorial claims.

use std::fs;

use testnet::machine::DebianContainer;
use testnet::nix::{NixClient, NixKeyPair, random_path};
use testnet::program::{ProgramOutcome, until};

use super::build_once::{await_members, start_waiting};
use super::{MachineLab, await_path, enter_ticket, fetch, printed, wait_for_output};
use crate::docs::{MarkdownPage, example, recipe, repository};

#[test]
fn an_office_downloads_and_builds_once_and_keeps_builds_for_a_time() {
    let mut lab = MachineLab::new();
    let key = NixKeyPair::generate("public-1");
    let [server, anna, ben] = ["server", "anna", "ben"].map(|name| machine(&mut lab, name, &key));
    // These machines have no sudo.
    let recipe = recipe().replace("sudo ", "");
    let (on_server, on_laptop) = recipe.split_at(recipe.find("# on each laptop").unwrap());
    let ticket = server.root_ok(on_server).into_lines().pop().unwrap();
    for laptop in [&anna, &ben] {
        enter_ticket(laptop, on_laptop, &ticket);
    }
    for machine in [&server, &anna, &ben] {
        await_members(machine, 2);
        wait_for_output(
            machine.root_ok("attic-node cache info main 2>&1"),
            "30 days",
        );
    }

    fetch(&ben, &download(&lab, &anna, &key));

    let (building, waiting) = start_waiting(&anna, &ben, "shop-2.4");
    anna.root_ok("rm /etc/hold");
    building.wait().succeeds();
    let waited = waiting.wait();
    assert_logs(&waited, &readme_line("waiting").replace("2 min 15 s", "…"));
    assert_eq!(printed(waited), "anna");

    let build = example("tutorial.md", "3. Build");
    let path = printed(anna.user(&build));
    until("the build to be safely copied", || {
        printed(anna.user("attic-node status")).contains("nothing waits to be copied")
    });
    assert!(printed(server.user("attic-node ls main")).contains("greeting"));
    anna.root_ok("systemctl stop attic-node");
    await_path(&ben, &path);
    let (write_files, _) = build.split_once("nix-build").unwrap();
    ben.user(write_files).succeeds();
    let fetched = ben.user(&example("tutorial.md", "4. Fetch"));
    let copying = readme_line("copying").replace("libcart-1.2", "greeting");
    assert_logs(&fetched, &copying);
    wait_for_output(fetched.succeeds(), "Hello from the cache");

    // On NixOS, `install` prints the module's options for its own.
    let module = server.root(&format!("touch /etc/NIXOS\n{on_server}"));
    let module = wait_for_output(module, "buildOnce");
    let guide = fs::read_to_string(repository("docs/guides/nixos.md")).unwrap();
    for option in module.lines().filter_map(|line| line.strip_prefix("  ")) {
        assert!(guide.contains(option), "{option}");
    }
}

/// The line of the README's first terminal that begins with `word`.
fn readme_line(word: &str) -> String {
    let readme = MarkdownPage::read(&repository("README.md"));
    let terminal = readme.blocks("console").next().unwrap();
    let line = terminal.lines().find(|line| line.starts_with(word));
    line.expect(word).to_owned()
}

/// Checks that Nix has logged a line like `pattern`, in which one `…` stands for any text.
#[track_caller]
fn assert_logs(outcome: &ProgramOutcome, pattern: &str) {
    let (start, end) = pattern.split_once('…').expect(pattern);
    let mut lines = outcome.stderr.lines();
    assert!(
        lines.any(|line| line.contains(start) && line.ends_with(end)),
        "no {pattern:?} in {outcome}"
    );
}

/// `key` stands for that of cache.nixos.org. The deadline allows for a busy processor.
fn machine(lab: &mut MachineLab, name: &str, key: &NixKeyPair) -> DebianContainer {
    let machine = lab.bare_machine();
    let key = &key.public;
    let config = format!(
        "data-dir = \"/var/lib/attic-node\"\n[nix-store]\npublic-keys = [{key:?}]\n[mesh]\nname = {name:?}\ndeadline = \"20s\""
    );
    machine.root_ok(&format!(
        "cp /mnt/attic-node /usr/local/bin/; echo {name} > /etc/who; \
         mkdir /etc/attic-node; echo '{config}' > /etc/attic-node/config.toml; \
         echo 'trusted-public-keys = {key}' >> /etc/nix/nix.conf"
    ));
    machine
}

/// Has `machine` download a path from a cache that the others do not ask.
fn download(lab: &MachineLab, machine: &DebianContainer, key: &NixKeyPair) -> String {
    let path = random_path("office-package", 1000);
    let upstream = format!(
        "file://{}/upstream?compression=none&secret-key={}",
        lab.files.path().display(),
        key.secret_file()
    );
    NixClient::host().copy_to(&upstream, &[&path]).succeeds();
    machine.root_ok(&format!(
        "nix-store -r {path} --option substituters file:///mnt/upstream"
    ));
    path
}
