//! Follows each procedure of recovery.md with the page's own commands, in an office that has the tutorial's recipe and
//! a bucket.

use testnet::garage::GarageServer;
use testnet::machine::DebianContainer;
use testnet::program::{ProgramOutcome, soon, until};

use super::build_once::await_members;
use super::{MachineLab, await_path, derivation, enter_ticket, printed, trusts};
use crate::docs::{command, example, recipe};

const PAGE: &str = "operations/recovery.md";
const LOST_ADMIN: &str = "The only administrator is lost";
const STOLEN_MEMBER: &str = "A stolen member";
const STOLEN_ADMIN: &str = "A stolen administrator";

/// The network, the bucket, and the paths that must outlast each disaster.
struct Office {
    lab: MachineLab,
    garage: GarageServer,
    paths: Vec<String>,
}

impl Office {
    /// Returns the office, its server with the bucket, and the laptops of anna and ben. The backup is in `/mnt`.
    fn set_up() -> (Self, [DebianContainer; 3]) {
        let mut lab = MachineLab::new();
        let host = lab.network.add_host();
        let garage = GarageServer::start_on(lab.network.netns(host), lab.network.address(host));
        let paths = Vec::new();
        let mut office = Self { lab, garage, paths };
        let [server, anna, ben] = ["server", "anna", "ben"].map(|name| office.machine(name));
        let recipe = recipe();
        let (on_server, _) = recipe.split_once("# on each laptop").unwrap();
        let ticket = server.root_ok(on_server).into_lines().pop().unwrap();
        office.add_bucket(&server);
        for laptop in [&anna, &ben] {
            laptop.root_ok(&format!("echo {ticket} | {}", install_with("install - ")));
        }
        await_members(&server, 2);
        step(&server, "Prepare", "cluster backup", &[]);
        office.share_file(&server, "office.backup");
        office.paths.push(push_durable(&anna, "annas"));
        await_path(&ben, &office.paths[0]);
        (office, [server, anna, ben])
    }

    /// Boots a machine whose only copy of the program is the one that the README installs.
    fn machine(&mut self, name: &str) -> DebianContainer {
        let machine = self.lab.bare_machine();
        machine.root_ok(&format!(
            "cp /mnt/attic-node /usr/local/bin/; mkdir /etc/attic-node
            printf 'data-dir = \"/var/lib/attic-node\"\\n[mesh]\\nname = \"{name}\"\\ndeadline = \"20s\"\\n' > /etc/attic-node/config.toml
            printf '#!/bin/sh\\nexec \"$@\"\\n' > /usr/local/bin/sudo; chmod +x /usr/local/bin/sudo
            for file in office.backup node.tar; do [ ! -e /mnt/$file ] || cp /mnt/$file .; done"
        ));
        machine
    }

    /// Copies a file from a machine to `/mnt`, from where new machines take it.
    fn share_file(&self, machine: &DebianContainer, name: &str) {
        let encoded = printed(machine.root(&format!("base64 -w0 {name}")));
        let bytes = data_encoding::BASE64.decode(encoded.as_bytes()).unwrap();
        std::fs::write(self.lab.files.path().join(name), bytes).unwrap();
    }

    fn add_bucket(&self, machine: &DebianContainer) {
        let access = self.garage.access();
        let section = example("guides/s3.md", "Set it up")
            .replace("http://127.0.0.1:3900", &access.endpoint)
            .replace("nix-cache", &access.bucket);
        machine.root_ok(&format!("echo '{section}' >> /etc/attic-node/config.toml"));
        self.write_access_key(machine);
        step(machine, LOST_ADMIN, "systemctl restart", &[]);
    }

    fn write_access_key(&self, machine: &DebianContainer) {
        let access = self.garage.access();
        machine.root_ok(&format!(
            "cd /etc/attic-node; umask 077; echo {} > s3-key-id; echo {} > s3-secret; chown attic-node s3-*",
            access.key_id, access.secret
        ));
    }

    /// Has the server write a path to the bucket of which no other member learns, and then loses the server.
    fn lose_server_at_night(&mut self, server: DebianContainer, laptops: [&DebianContainer; 2]) {
        for laptop in laptops {
            laptop.root_ok("systemctl stop attic-node");
        }
        self.paths.push(push_durable(&server, "nightly"));
        drop(server);
        for laptop in laptops {
            laptop.root_ok("systemctl start attic-node");
        }
    }

    /// Checks that an ordinary user fetches every path, that a new push becomes durable, and that all are healthy.
    #[track_caller]
    fn assert_recovered(&self, keeper: &DebianContainer, laptop: &DebianContainer) {
        let new = push_durable(keeper, "afterwards");
        for path in self.paths.iter().chain([&new]) {
            await_path(laptop, path);
            let fetch =
                format!("[ ! -e {path} ] || nix-store --delete {path}; nix-store --realise {path}");
            until("Nix to fetch the path", || {
                laptop.user(&fetch).status.success()
            });
        }
        for machine in [keeper, laptop] {
            let mut shown = String::new();
            soon("the node to be healthy", || {
                let status = machine.root("attic-node status").stdout;
                if status != shown {
                    eprintln!("{status}");
                    shown = status;
                }
                shown.contains("This node is healthy").then_some(())
            });
        }
    }
}

/// Returns the recipe's `install` that contains `word`.
fn install_with(word: &str) -> String {
    command("tutorial.md", "2. Set the machines up", word)
}

/// Runs a command of the page with its placeholders replaced. A terminal would ask for confirmation, which is given here.
#[track_caller]
fn step(
    machine: &DebianContainer,
    heading: &str,
    words: &str,
    values: &[(&str, &str)],
) -> ProgramOutcome {
    let mut line = command(PAGE, heading, words);
    for (placeholder, value) in values {
        line = line.replace(placeholder, value);
    }
    for asking in [
        "node revoke",
        "refound",
        "--purge",
        "key rotate",
        "key retire",
        "node leave",
    ] {
        line = line.replace(asking, &format!("{asking} --no-confirm"));
    }
    machine.root_ok(&line)
}

fn push_durable(machine: &DebianContainer, name: &str) -> String {
    push_with(machine, name, "--wait=durable")
}

fn push_with(machine: &DebianContainer, name: &str, options: &str) -> String {
    let path = printed(machine.root(&format!("echo {name} > {name}; nix-store --add {name}")));
    machine.root_ok(&format!("attic-node push main {path} {options}"));
    path
}

/// Gives a machine whose fellow members are off the only copy of a path, and checks that `command` then changes nothing.
#[track_caller]
fn assert_needs_force(machine: &DebianContainer, name: &str, command: &str) {
    push_with(machine, name, "");
    let setup = "cat /etc/nix/nix.conf; ls /var/lib/attic-node/cluster/certificate
        systemctl is-active attic-node";
    let before = printed(machine.root(setup));
    machine
        .root(&format!("attic-node {command} --no-confirm"))
        .fails()
        .prints("the cluster could lose paths");
    assert_eq!(printed(machine.root(setup)), before);
}

fn ticket_from(outcome: ProgramOutcome) -> String {
    outcome.into_lines().pop().unwrap()
}

fn is_listed(machine: &DebianContainer, path: &str) -> bool {
    printed(machine.root("attic-node ls main --cluster")).contains(path)
}

#[test]
fn a_new_machine_replaces_the_server_even_if_it_gets_the_bucket_last_with_garage() {
    let (mut office, [server, anna, ben]) = Office::set_up();
    office.lose_server_at_night(server, [&anna, &ben]);
    let new = office.machine("new");
    new.root_ok(&install_with("--copies all"));
    step(&new, LOST_ADMIN, "cluster restore", &[]).prints("[s3]");
    step(&new, LOST_ADMIN, "revoke", &[("NODE", "server")]).prints("[s3]");
    assert!(printed(new.root("attic-node status || :")).contains("no keeper with a bucket"));
    new.root("attic-node cluster refound --no-confirm")
        .fails()
        .prints("[s3]");
    office.add_bucket(&new);
    office.assert_recovered(&new, &ben);
}

#[test]
fn a_laptop_replaces_the_server_with_garage() {
    let (mut office, [server, anna, ben]) = Office::set_up();
    office.lose_server_at_night(server, [&anna, &ben]);
    anna.root_ok("cp /mnt/office.backup .");
    office.add_bucket(&anna);
    step(&anna, LOST_ADMIN, "cluster restore", &[]);
    let revoked = step(&anna, LOST_ADMIN, "revoke", &[("NODE", "server")]);
    assert!(!revoked.stderr.contains("no copy is left"), "{revoked}");
    office.assert_recovered(&anna, &ben);
}

#[test]
fn the_members_form_a_new_cluster_without_any_copy_of_the_key_with_garage() {
    let (office, [server, anna, ben]) = Office::set_up();
    drop(server);
    ben.root_ok("systemctl stop attic-node");
    assert_needs_force(&anna, "only-annas", "leave");
    office.add_bucket(&anna);
    step(&anna, LOST_ADMIN, "leave", &[]);
    step(&anna, LOST_ADMIN, "key rotate", &[]);
    let ticket = ticket_from(step(&anna, LOST_ADMIN, "invite", &[]));
    ben.root_ok("systemctl start attic-node");
    assert_needs_force(&ben, "only-bens", "leave");
    step(&ben, LOST_ADMIN, "leave", &[]);
    enter_ticket(&ben, &command(PAGE, LOST_ADMIN, "install -"), &ticket);
    office.assert_recovered(&anna, &ben);
}

#[test]
fn the_bucket_and_the_backup_outlast_all_nodes_with_garage() {
    let (mut office, machines) = Office::set_up();
    drop(machines);
    let [new, laptop] = ["new", "laptop"].map(|name| office.machine(name));
    new.root_ok(&install_with("--copies all"));
    office.add_bucket(&new);
    step(&new, "Every node is lost", "--from-s3", &[]);
    step(&new, "Every node is lost", "doctor", &[]);
    step(&new, "Every node is lost", "revoke", &[("NODE", "server")]);
    let ticket = ticket_from(new.root_ok(&install_with("invite")));
    laptop.root_ok(&format!("echo {ticket} | {}", install_with("install - ")));
    office.assert_recovered(&new, &laptop);
}

#[test]
fn the_office_moves_to_a_new_cluster_after_the_theft_of_its_server_with_garage() {
    let (mut office, [server, anna, ben]) = Office::set_up();
    let stolen_key = printed(server.root("attic-node key show main | head -1"));
    office.lose_server_at_night(server, [&anna, &ben]);
    let thiefs = office.paths.pop().unwrap();
    anna.root_ok("cp /mnt/office.backup .");
    office.add_bucket(&anna);
    step(&anna, LOST_ADMIN, "cluster restore", &[]);
    let revoke = command(PAGE, STOLEN_MEMBER, "revoke").replace("NODE", "server --no-confirm");
    anna.root(&revoke)
        .exits_with(1)
        .prints("nightly")
        .prints("cluster refound");
    let start_over = command(PAGE, STOLEN_ADMIN, "uninstall");
    // Ben misses Anna's departure, so his node still counts her as a member.
    ben.root_ok("systemctl stop attic-node");
    step(&anna, STOLEN_ADMIN, "refound", &[]).prints(&start_over);
    ben.root_ok("systemctl start attic-node");
    office.garage.replace_key();
    office.write_access_key(&anna);
    let ticket = ticket_from(step(&anna, STOLEN_ADMIN, "invite", &[]));

    let options = "cat /etc/attic-node/* /etc/systemd/system/attic-node-push.service /etc/nix/attic-node-*-hook | sort
        attic-node share status | grep -o 'not shared' || :";
    let before = printed(ben.root(options));
    assert_needs_force(&ben, "only-bens", "uninstall --purge");
    ben.root("systemctl stop attic-node; attic-node uninstall --purge --no-confirm")
        .fails()
        .prints("cannot hand its paths over");
    ben.root_ok("systemctl start attic-node");
    enter_ticket(
        &ben,
        &start_over.replace("--purge", "--purge --no-confirm"),
        &ticket,
    );
    assert_eq!(printed(ben.root(options)), before);
    assert!(!trusts(&ben, &stolen_key) && !is_listed(&ben, &thiefs));
    office.assert_recovered(&anna, &ben);
}

#[test]
fn damage_a_secret_a_leaked_token_and_a_stolen_laptop_are_undone_with_garage() {
    let (mut office, [server, anna, ben]) = Office::set_up();
    server.root_ok("systemctl stop attic-node");
    let rebuild = command(PAGE, "Damaged data", "--rebuild-index");
    server.root_ok(&rebuild.replace("sudo -u attic-node", "runuser -u attic-node --"));
    server.root_ok(
        "for pack in $(find /var/lib/attic-node/store -type f -path '*pack*' -size +0); do
            printf damage | dd of=$pack bs=1 seek=100 conv=notrunc; done",
    );
    server.root_ok("systemctl start attic-node");
    await_members(&server, 2);
    server
        .root(&command(PAGE, "Damaged data", "verify"))
        .fails();
    step(&server, "Damaged data", "--repair", &[]);
    step(&server, "Damaged data", "verify", &[]);

    let secret = push_durable(&anna, "secret");
    step(
        &server,
        "A secret was pushed",
        "quarantine",
        &[("PATH", &secret)],
    );
    step(&ben, "A secret was pushed", "gc", &[]);
    step(
        &server,
        "A secret was pushed",
        "gc",
        &[("--full", "--full --force")],
    );

    let token = printed(server.root("attic-node token create --sub ci --validity 1d --push main"));
    // The service would push a package too, and `--by` spares what others have pushed as well.
    let leaked = derivation("leaked", "echo > $out");
    let leaked = printed(server.user(&format!("nix-build --no-substitute -E '{leaked}'")));
    let push = format!("ATTIC_NODE_TOKEN={token} attic-node push main {leaked}");
    server.user(&push).succeeds();
    server.root_ok(&(command("guides/access.md", "Revoke a token", "--sub") + " --no-confirm"));
    step(&server, "A leaked token or ticket", "quarantine", &[]);
    server.user(&push).fails();

    let thiefs = push_durable(&anna, "thiefs");
    // Anna's earlier push goes too, unless a colleague has pushed it as well.
    office.paths = vec![push_durable(&ben, "bens")];
    drop(anna);
    let old_key = printed(step(&server, "Signing keys", "key show", &[]));
    step(&server, STOLEN_MEMBER, "revoke", &[("NODE", "anna")]).prints("What is left for you");
    office.garage.replace_key();
    office.write_access_key(&server);
    until("Nix to distrust the old key", || !trusts(&ben, &old_key));
    office.assert_recovered(&server, &ben);
    for path in [secret, leaked, thiefs] {
        assert!(!is_listed(&ben, &path), "{path}");
    }
}

#[test]
fn the_server_moves_to_another_machine_and_a_clone_gets_its_own_identity_with_garage() {
    const MOVE: &str = "Move a node to another machine";
    const CLONE: &str = "A cloned machine or an old disk image";
    let (mut office, [server, anna, ben]) = Office::set_up();
    let copy_node = |office: &mut Office, from: &DebianContainer, install: &str| {
        step(from, MOVE, "systemctl", &[]);
        step(from, MOVE, "-cf", &[]);
        office.share_file(from, "node.tar");
        let to = office.machine("overwritten");
        step(&to, MOVE, "useradd", &[]);
        step(&to, MOVE, "-xf", &[]);
        to.root_ok(install);
        to
    };
    let new = copy_node(&mut office, &server, &install_with("--copies all"));
    drop(server);
    await_members(&new, 2);

    let clone = copy_node(&mut office, &anna, "attic-node install");
    anna.root_ok("systemctl enable --now attic-node");
    until("`status` to report the clone", || {
        clone
            .root("attic-node status")
            .stdout
            .contains("a copy of its data")
    });
    for other in [&new, &anna, &ben] {
        other.root_ok("systemctl stop attic-node");
    }
    step(&clone, CLONE, "leave", &[]);
    for other in [&new, &anna, &ben] {
        other.root_ok("systemctl start attic-node");
    }
    let ticket = ticket_from(new.root_ok(&install_with("invite")));
    clone.root_ok(&format!("attic-node install {ticket}"));
    office.assert_recovered(&new, &ben);
    push_durable(&clone, "of-the-clone");
}
