//! What a team does every day: share builds, push what colleagues need, and use a private upstream.

use std::fs;

use testnet::machine::DebianContainer;
use testnet::nginx::NginxServer;
use testnet::nix::random_path;
use testnet::program::{self, until};
use testnet::static_cache::StaticCache;
use testnet::sys::{temp_dir, write_private};
use testnet::tinyproxy::TinyproxyServer;

use super::{MachineLab, await_path, build, derivation, fetch, package, printed, trusts};

fn is_listed(machine: &DebianContainer, name: &str) -> bool {
    printed(machine.root("attic-node ls main")).contains(name)
}

fn builds_are_shared(first: &DebianContainer, second: &DebianContainer) {
    let built = build(first, "shared");
    await_path(second, &built);
    second
        .user(&format!("nix-store --realise {built}"))
        .succeeds();
    let with_source = package("incomplete", "echo ${./notes} > $out");
    first
        .user(&format!("echo text > notes; nix-build -E '{with_source}'"))
        .succeeds();
    let status = first.root_ok("attic-node share status");
    status
        .prints("-notes, which is not offered")
        .prints("attic-node push CACHE /nix/store/");
}

fn exec_pushes_only_its_own_builds(first: &DebianContainer) {
    let token = printed(
        first.root("attic-node token create --sub alice --validity 1d --push main --pull main"),
    );
    let half = derivation("half", "echo > $out");
    let wait = "until [ -e /tmp/go-on ]; do sleep 0.1; done";
    let broken = derivation("broken", "exit 1 ${half}");
    let script = format!("nix-build -E 'let half = {half}; in {broken}' || {wait}; exit 3");
    first
        .user(&format!("cat > job <<'END'\n{script}\nEND"))
        .succeeds();
    let job = program::start(&mut first.command(
        "alice",
        &format!("ATTIC_NODE_TOKEN={token} attic-node exec main -- sh job"),
    ));
    until("a push while the command runs", || {
        is_listed(first, "-half")
    });
    first.root_ok(&format!(
        "nix-build -E '{}'; touch /tmp/go-on",
        derivation("of-root", "echo > $out")
    ));
    job.wait().exits_with(3);
    assert!(!is_listed(first, "of-root"));
}

fn a_flake_outlives_its_input(first: &DebianContainer, second: &DebianContainer) {
    let system = |text: String| {
        text.replace(
            "builtins.currentSystem",
            &format!("\"{}-linux\"", std::env::consts::ARCH),
        )
    };
    let (tool, app) = (
        system(derivation("tool", "echo > $out")),
        system(derivation(
            "app",
            "read word < ${library}/word; echo $word > $out; : ${tool}",
        )),
    );
    let flake = format!(
        r#"{{ inputs.library = {{ url = "file:///tmp/library.tar"; flake = false; }}; outputs = {{ self, library }}: let tool = {tool}; in {{ app = {app}; }}; }}"#
    );
    let write = format!("mkdir project; cd project; echo '{flake}' > flake.nix");
    first.root_ok(&format!("mkdir library; echo hello > library/word; tar -cf /tmp/library.tar library; {write}; attic-node push main .#app --flake-inputs --build-closure"));
    assert!(
        ["-app", "-app.drv", "-tool", "-source"]
            .iter()
            .all(|name| is_listed(first, name))
    );
    let lock = printed(first.root("rm /tmp/library.tar; cat project/flake.lock"));
    for path in printed(first.root("ls -d /nix/store/*-tool")).lines() {
        await_path(second, path);
    }
    let nix = "nix --extra-experimental-features 'nix-command flakes'";
    let built = second.user(&format!("{write}; echo '{lock}' > flake.lock; sed -i 's/echo $word/echo $word again/' flake.nix; {nix} build .#app; cat result"));
    assert_eq!(printed(built), "hello again");
}

fn builds_are_pushed_until_uninstall(first: &DebianContainer) {
    first.root_ok("attic-node install --push main; systemctl stop attic-node");
    build(first, "pushed");
    first.root_ok("systemctl start attic-node");
    until("the build to be pushed", || is_listed(first, "-pushed"));
    first.root_ok("attic-node uninstall");
    let left = printed(first.root("cat /etc/nix/nix.conf; ls -R /etc/nix /etc/systemd/system"));
    assert!(!left.contains("attic-node"), "{left}");
    build(first, "afterwards");
}

fn a_team_works(machine: fn(&mut MachineLab) -> DebianContainer) {
    let mut lab = MachineLab::new();
    let [first, second] = [(); 2].map(|()| machine(&mut lab));
    let deadline = format!(
        "echo '{}' >> /etc/attic-node/config.toml",
        crate::sharing::LONG_DEADLINE
    );
    first.root_ok("attic-node install --share-builds");
    let ticket = printed(first.root("attic-node invite"));
    second.root_ok(&format!("{deadline}; echo 'ticket-file = \"/etc/ticket\"' >> /etc/attic-node/config.toml; echo {ticket} > /etc/ticket; systemctl start attic-node"));
    until("the second machine to join", || {
        printed(first.root("attic-node status")).contains("2 members")
    });
    until("the cluster's cache", || {
        second.root("attic-node key show main").stdout
            == first.root("attic-node key show main").stdout
    });
    second.root_ok("attic-node install");

    builds_are_shared(&first, &second);
    exec_pushes_only_its_own_builds(&first);
    a_flake_outlives_its_input(&first, &second);
    builds_are_pushed_until_uninstall(&first);
}

#[test]
fn colleagues_get_builds_that_are_shared_or_pushed() {
    a_team_works(MachineLab::machine);
}

#[test]
fn colleagues_get_builds_that_are_shared_or_pushed_with_debians_nix() {
    a_team_works(MachineLab::machine_with_debians_nix);
}

#[test]
fn the_service_reaches_a_private_upstream_through_a_proxy_while_its_token_changes() {
    let mut lab = MachineLab::new();
    let upstream = StaticCache::serve("private-1");
    let dir = temp_dir();
    let host = lab.network.add_host();
    let users = write_private(&dir.path().join("users"), "");
    // Only the proxy reaches this address.
    let directives = format!("auth_basic cache; auth_basic_user_file {users};");
    let (nginx, proxy) = lab.network.netns(host).enter(|| {
        (
            NginxServer::start(
                [127, 0, 0, 1].into(),
                upstream.directory(),
                None,
                &directives,
            ),
            TinyproxyServer::start(lab.network.address(host)),
        )
    });
    let machine = lab.machine();
    let config = format!(
        "[pull-through]\nproxy = {:?}\n[[cache]]\nname = \"team\"\npublic = false\n\
         [[upstream]]\nurl = {:?}\npublic-keys = [{:?}]\ncaches = [\"team\"]\nnetrc-file = \"/etc/upstream-netrc\"",
        proxy.url(),
        nginx.url(),
        upstream.key.public
    );
    machine.root_ok(&format!(
        "echo '{config}' >> /etc/attic-node/config.toml; echo 'trusted-public-keys = {}' >> /etc/nix/nix.conf; attic-node install; attic-node use team --system",
        upstream.key.public
    ));

    for token in ["first", "second"] {
        let path = random_path(&format!("private-{token}"), 1000);
        upstream.add(&[&path], "xz");
        fs::write(&users, format!("me:{{PLAIN}}{token}\n")).unwrap();
        machine.root_ok(&format!(
            "echo machine 127.0.0.1 login me password {token} > /etc/upstream-netrc"
        ));
        let curl = format!(
            "nix --extra-experimental-features nix-command path-info --store http://127.0.0.1:7745/team --option narinfo-cache-negative-ttl 0 {path}"
        );
        until("the token to count", || {
            machine.root(&curl).status.success()
        });
        machine
            .user(&format!("nix-store --realise {path}"))
            .succeeds();
    }
}

#[test]
fn the_last_build_of_a_keyless_laptop_reaches_the_team_before_it_is_off() {
    let mut lab = MachineLab::new();
    let server = lab.machine();
    let laptop = lab.machine();
    server.root_ok("attic-node install --copies all");
    let ticket = printed(server.root("attic-node invite --write main --no-key"));
    laptop
        .root(&format!("attic-node install {ticket} --share-builds"))
        .exits_with(1)
        .prints("--no-key");
    laptop.root_ok(&format!(
        "attic-node install {ticket} --share-store --push main --build-once"
    ));
    let last = package("last", "/bin/head -c 5000000 /dev/urandom > $out");
    let built = laptop.root(&format!(
        "nix-build --store daemon --no-substitute -E '{last}'; systemctl poweroff"
    ));
    fetch(&server, built.stdout.trim());
}

#[test]
fn the_administrator_sees_a_laptop_that_has_lost_a_cache_which_was_made_again() {
    let mut lab = MachineLab::new();
    let server = lab.machine();
    let laptop = lab.machine();
    let ticket = printed(server.root("attic-node install >&2; attic-node invite"));
    laptop.root_ok(&format!("attic-node install {ticket}"));
    let key = printed(server.root("attic-node key show main"));
    server.root_ok("systemctl stop attic-node-follow; attic-node cache destroy main --no-confirm");
    until("Nix to drop the cache", || !trusts(&laptop, &key));
    server.root_ok("attic-node cache create main --public");
    let is_reported = || printed(server.root("attic-node peers --json")).contains("made again");
    until("the warning", is_reported);
    laptop.root_ok("attic-node use main --system");
    until("its end", || !is_reported());
}

#[test]
fn the_service_leaves_the_builds_of_a_private_exec_alone_even_if_that_is_killed() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install --push main; attic-node cache create team --private");
    let token = printed(
        machine.root("attic-node token create --sub alice --validity 1d --push team --pull team"),
    );
    let exec = |name: &str, then: &str| {
        let build = package(name, "echo > $out");
        machine.user(&format!(
            "cat > job <<'END'\nnix-build -E '{build}'; {then}\nEND\n\
             ATTIC_NODE_TOKEN={token} attic-node exec team -- sh job"
        ))
    };
    exec("finished", "true").succeeds();
    exec("killed", "kill -KILL $PPID").fails();
    build(&machine, "ordinary");
    machine.root_ok("attic-node queue flush main --wait");
    assert!(is_listed(&machine, "-ordinary"));
    assert!(!is_listed(&machine, "-finished") && !is_listed(&machine, "-killed"));

    let job = format!(
        "export CI_JOB_ID=1 ATTIC_NODE_ENDPOINT=http://127.0.0.1:7745 ATTIC_NODE_TOKEN={token}"
    );
    machine.root_ok(&format!("{job}; attic-node ci start team"));
    build(&machine, "of-a-job");
    // Before the job has ended, as if it had been killed.
    machine.root_ok("attic-node queue flush main --wait");
    assert!(!is_listed(&machine, "-of-a-job"));
    machine.root_ok(&format!("{job}; attic-node ci finish"));

    let app = derivation("of-a-push", "echo ${part} > $out");
    let part = derivation("part", "echo > $out");
    let [app, part] = [app, part].map(|build| build.replacen("{ ", "{ src = ./.; ", 1));
    machine
        .user(&format!(
            "mkdir flake; echo '{{ outputs = _: rec {{ part = {part}; app = {app}; }}; }}' > flake/flake.nix; \
             ATTIC_NODE_TOKEN={token} attic-node push team path:$PWD/flake#app --no-closure"
        ))
        .succeeds();
    machine.root_ok("attic-node queue flush main --wait");
    assert!(!is_listed(&machine, "-part") && !is_listed(&machine, "-of-a-push"));
}

#[test]
fn a_shared_store_withholds_the_builds_for_a_private_cache_before_that_has_them() {
    let mut lab = MachineLab::new();
    let [builder, colleague] = [(); 2].map(|()| lab.machine());
    builder.root_ok("attic-node install --share-builds; attic-node cache create team");
    let ticket = printed(builder.root("attic-node invite"));
    colleague.root_ok(&format!("attic-node install {ticket}"));
    let token = printed(
        builder.root("attic-node token create --sub alice --validity 1d --push team --pull team"),
    );
    let exec = |name: &str| {
        let build = package(name, "echo > $out");
        format!(
            "ATTIC_NODE_TOKEN={token} attic-node exec team --exclude {name} -- nix-build -E '{build}'"
        )
    };
    // Root's Nix builds without the daemon.
    let private = [
        builder.user(&exec("of-alice")),
        builder.root(&exec("of-root")),
    ]
    .map(printed);
    await_path(&colleague, &build(&builder, "ordinary"));
    for path in private {
        let hash = &path["/nix/store/".len()..][..32];
        colleague
            .user(&format!(
                "curl -fs http://127.0.0.1:7745/main/{hash}.narinfo"
            ))
            .fails();
    }
}
