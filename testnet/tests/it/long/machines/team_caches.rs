//! Tests that installed machines follow team caches, and runs the manual's recipe for a cache of CI's own.

use attic_store::NarHash;
use testnet::machine::DebianContainer;
use testnet::nar::NarNode;
use testnet::program::until;

use super::ci::run_action;
use super::{MachineLab, derivation, enter_ticket, package, printed, trusts};
use crate::docs::{example, recipe};

/// Sets a server and a laptop up by the tutorial.
fn office(lab: &mut MachineLab) -> [DebianContainer; 2] {
    let [server, laptop] = [lab.machine(), lab.machine()];
    let recipe = recipe().replace("sudo ", "");
    let (on_server, on_laptop) = recipe.split_at(recipe.find("# on each laptop").unwrap());
    let ticket = server.root_ok(on_server).into_lines().pop().unwrap();
    enter_ticket(&laptop, on_laptop, &ticket);
    [server, laptop]
}

/// Creates a cache, and returns its key.
fn create(server: &DebianContainer, cache: &str, option: &str) -> String {
    server.root_ok(&format!("attic-node cache create {cache} {option}"));
    printed(server.root(&format!("attic-node key show {cache}")))
}

#[test]
fn machines_use_a_team_cache_until_its_mark_is_lifted_and_their_own_choices_stay() {
    let mut lab = MachineLab::new();
    let [server, laptop] = office(&mut lab);
    let plain = create(&server, "plain", "--public");
    let [ended, named, declined] =
        ["ended", "named", "declined"].map(|cache| create(&server, cache, "--team"));
    for machine in [&server, &laptop] {
        for key in [&ended, &named, &declined] {
            until("Nix to trust the team cache", || trusts(machine, key));
        }
        assert!(!trusts(machine, &plain));
    }
    laptop.root_ok("attic-node use named --system; attic-node unuse declined --system");
    laptop.root_ok("systemctl restart attic-node attic-node-follow; attic-node install");
    for cache in ["declined", "named", "ended"] {
        server.root_ok(&format!("attic-node cache configure {cache} --team=false"));
    }
    until("Nix to distrust the former team cache", || {
        !trusts(&laptop, &ended)
    });
    assert!(trusts(&laptop, &named));
    for cache in ["declined", "ended"] {
        server.root_ok(&format!("attic-node cache configure {cache} --team"));
    }
    until("Nix to trust it again", || trusts(&laptop, &ended));
    assert!(!trusts(&laptop, &declined));
}

#[test]
fn status_does_not_recommend_a_cache_after_unuse() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install; attic-node cluster init");
    create(&machine, "extra", "--public");
    let is_recommended = || printed(machine.user("attic-node status")).contains("\"extra\"");
    until("the recommendation", is_recommended);
    machine.root_ok("attic-node unuse extra --system");
    assert!(!is_recommended());
}

#[test]
fn a_module_that_follows_main_gets_the_team_caches_and_one_that_names_another_cache_does_not() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install; systemctl stop attic-node-follow");
    let plain = create(&machine, "plain", "--public");
    let ci = create(&machine, "ci", "--team");
    let main = printed(machine.root("attic-node key show main"));
    for (followed, expected) in [("main", [true, true, false]), ("ci", [false, true, false])] {
        let file = format!("/etc/nix/{followed}.conf");
        machine.root_ok(&format!(
            "systemd-run attic-node follow --file {file} --cache {followed}"
        ));
        let lines = || machine.root(&format!("cat {file}")).stdout;
        until("the file to be written", || lines().contains(&ci));
        assert_eq!(
            [&main, &ci, &plain].map(|key| lines().contains(key)),
            expected
        );
    }
}

#[test]
fn ci_runs_the_check_that_a_laptop_has_passed_and_the_laptop_fetches_its_builds() {
    const HEADING: &str = "CI trusts only itself";
    let mut lab = MachineLab::new();
    let [server, laptop] = office(&mut lab);
    let runner = lab.machine();
    runner.root_ok("echo 'substituters =' >> /etc/nix/nix.conf; systemctl restart nix-daemon");
    let set_up = example("guides/ci.md", HEADING).replace("sudo ", "");
    let ticket = server.root_ok(&set_up).into_lines().pop().unwrap();
    let page = std::fs::read_to_string(crate::docs::repository("docs/guides/ci.md")).unwrap();
    let cache = page
        .lines()
        .find_map(|line| line.trim().strip_prefix("cache: "))
        .unwrap();
    let build = |machine: &DebianContainer, options: &str, expression: &str| {
        machine.user(&format!("nix-build {options} -E '{expression}'"))
    };

    laptop.root_ok("touch /etc/only-here; attic-node install --share-builds");
    let check = package("check", "test -e /etc/only-here && echo passed > $out");
    let passed = printed(build(&laptop, "", &check));
    until("the laptop's result to be in main", || {
        server
            .root_ok("attic-node ls main --cluster")
            .stdout
            .contains(&passed)
    });

    let inputs = [("INPUT_TICKET", &*ticket), ("INPUT_CACHE", cache)];
    run_action(&lab, &runner, "root", &inputs).succeeds();
    build(&runner, "", &check).fails().prints("failed");
    let hash = NarHash::of(&NarNode::file("vendored\n").to_nar());
    let fixed = format!(r#"{{ outputHashMode = "recursive"; outputHash = "{hash}";"#);
    let vendored = derivation("vendored", "echo vendored > $out").replacen('{', &fixed, 1);
    let release = package(
        "release",
        &format!("read text < ${{{vendored}}}; echo $text > $out"),
    );
    build(&runner, "", &release).succeeds();
    run_action(&lab, &runner, "root", &inputs).succeeds();

    let key = printed(server.root(&format!("attic-node key show {cache}")));
    until("the laptop to trust CI", || trusts(&laptop, &key));
    for expression in [&release, &vendored] {
        build(&laptop, "--max-jobs 0", expression)
            .succeeds()
            .prints(&format!("7745/{cache}"));
    }
    laptop
        .root(&format!("attic-node push {cache} {passed}"))
        .fails()
        .prints("member set");
}
