//! Unattended pushing of the host's builds.

mod builder;
mod fake_nix;
mod fetched;
mod generated;
mod health;
mod holds;
mod inputs;
mod packages;
mod shells;
mod tooling;
mod workers;
mod working_trees;

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::{Signal, kill_process};
use testnet::cluster::ProcessCluster;
use testnet::http::Request;
use testnet::nix::{EMPTY_TREE, NixClient, built_path};
use testnet::node::TestNode;
use testnet::program::{self, attic_node, eventually, until};
use testnet::sys::{NOBODY, base_name, dir_of_nobody, temp_dir, unix_time};

use crate::docs::example;
use crate::support::{fresh_path, narinfo_status};

/// The host's Nix with a hook that adds to `queue`. Uses a script, because hooks take no arguments.
fn nix_with_hook(dir: &Path, queue: &Path) -> NixClient {
    let script = dir.join("hook");
    let program = attic_node();
    let line = format!(
        "#!/bin/sh\nexec {} hook --queue {}\n",
        program.display(),
        queue.display()
    );
    fs::write(&script, line).expect("write the hook");
    fs::set_permissions(&script, Permissions::from_mode(0o755)).expect("make it a program");
    NixClient::host().set("post-build-hook", &script.display().to_string())
}

#[test]
fn a_fetch_saves_the_time_of_its_build_once() {
    let mut node = TestNode::start();
    let dir = temp_dir();
    let builder = nix_with_hook(dir.path(), &node.data_dir().join("queue"));
    let script = format!(
        "sleep 2; seq 9999 > $out; echo {} >> $out",
        dir.path().display()
    );
    let slow = builder
        .build(&format!(r#"package "slow" "{script}""#))
        .remove(0);
    node.run_ok(&["queue", "flush", "main", "--wait"]);
    let untimed = fresh_path(&NixClient::host(), "pushed-by-hand");
    node.push(&[&untimed]).succeeds();
    let savings = |node: &TestNode| node.status().savings;

    node.read_complete(&slow);
    let tail = Request::get(&node.nar_target(&slow))
        .header("user-agent", "curl/8 Nix/2.24")
        .header("range", "bytes=10-");
    assert_eq!(node.send(tail).status, 206);
    for _ in 0..2 {
        NixClient::fresh(&node, "main").realise(&[&slow]).succeeds();
    }
    until("the savings", || savings(&node).builds > 0);
    let first = savings(&node);
    assert_eq!((first.builds, first.untimed_builds), (1, 0));
    assert!(first.build_seconds >= 2, "{first:?}");

    NixClient::fresh(&node, "main")
        .realise(&[&untimed])
        .succeeds();
    until("the second build", || savings(&node).untimed_builds == 1);
    node.stop();
    node.start_again();
    let last = savings(&node);
    assert_eq!((last.builds, last.build_seconds), (2, first.build_seconds));
    let nar_size = |path: &str| -> u64 {
        node.narinfo("main", path).fields()["NarSize"]
            .parse()
            .unwrap()
    };
    assert_eq!(last.bytes, nar_size(&slow) + nar_size(&untimed));
    node.run_ok(&["status"]).prints("Saved: 2 builds (at least");
}

#[test]
fn builds_with_the_same_output_each_count_as_saved() {
    let node = TestNode::start();
    let checks = ["check-a", "check-b"].map(|name| built_path(name, "touch $out"));
    node.push(&checks).succeeds();
    let nix = NixClient::fresh(&node, "main");
    nix.realise(&[&checks[0], &checks[1]]).succeeds();
    until("both builds", || node.status().savings.builds == 2);
}

#[test]
fn a_manual_that_did_not_change_hides_no_build_time() {
    let node = TestNode::start();
    let dir = temp_dir();
    let builder = nix_with_hook(dir.path(), &node.data_dir().join("queue"));
    let versions = format!(
        r#"builtins.concatMap (version: (derivation {{
             name = "tool"; src = {EMPTY_TREE}; system = builtins.currentSystem; builder = "/bin/sh"; outputs = [ "out" "man" ];
             args = [ "-c" "/bin/sleep 1; echo ${{version}} {} > $out; echo manual > $man" ];
           }}).all) [ "1" "2" "3" ]"#,
        dir.path().display()
    );
    let (manuals, programs): (Vec<_>, Vec<_>) = builder
        .build(&versions)
        .into_iter()
        .partition(|path| path.ends_with("-man"));
    node.run_ok(&["queue", "flush", "main", "--wait"]);
    let savings = || node.status().savings;

    let nix = NixClient::fresh(&node, "main");
    for order in [[&manuals[0], &programs[0]], [&programs[1], &manuals[1]]] {
        let before = savings();
        for path in order {
            let bytes = savings().bytes;
            nix.realise(&[path]).succeeds();
            until("the fetch to count", || savings().bytes > bytes);
        }
        let after = savings();
        assert_eq!((after.builds, after.untimed_builds), (before.builds + 1, 0));
        assert!(after.build_seconds > before.build_seconds, "{after:?}");
    }
}

#[test]
fn built_paths_are_queued_and_flushed() {
    let node = TestNode::start();
    let dir = temp_dir();
    let queue: PathBuf = node.data_dir().join("queue");
    let path = fresh_path(&nix_with_hook(dir.path(), &queue), "hooked-flushed");
    assert_eq!(narinfo_status(&node, &path), 404);
    let cli = node.cli();
    let name = base_name(&path);
    cli.run_ok(&["queue", "list"]).prints(name);
    cli.run_ok(&["queue", "flush", "main", "--wait"])
        .prints("All done!");
    assert_eq!(narinfo_status(&node, &path), 200);
}

#[test]
fn a_queued_build_has_a_root_until_it_is_pushed() {
    let node = TestNode::start();
    let dir = temp_dir();
    let nix = nix_with_hook(dir.path(), &node.data_dir().join("queue"));
    let path = fresh_path(&nix, "rooted");
    let is_rooted = || {
        let roots = nix.run_ok("nix-store", &["--query", "--roots", &path]);
        roots.stdout.contains("/queue/roots/")
    };
    assert!(is_rooted());
    node.run_ok(&["queue", "flush", "main"]);
    assert_eq!(narinfo_status(&node, &path), 200);
    assert!(!is_rooted());
}

#[test]
fn a_build_that_is_collected_after_all_is_counted() {
    let node = TestNode::start();
    let gone = "/nix/store/00000000000000000000000000000000-gone";
    node.user_with(&[("OUT_PATHS", gone)]).run_ok(&["hook"]);
    node.run_ok(&["queue", "flush", "main"]);
    assert_eq!(node.status().dropped_builds.collected, 1);
    node.run_ok(&["status"])
        .prints("1 deleted by Nix's collector or built in another store");
}

#[test]
fn a_worker_that_is_stopped_first_pushes_what_it_has_gathered() {
    let node = TestNode::start();
    let dir = temp_dir();
    let nix = nix_with_hook(dir.path(), &node.data_dir().join("queue"));
    let worker = program::start(&mut node.cli().command(&["queue", "run", "main"]));
    worker.wait_for_stderr("Pushing the paths");
    node.freeze();
    let paths = ["stop-first", "stop-second"].map(|name| fresh_path(&nix, name));
    kill_process(worker.pid(), Signal::TERM).expect("signal the worker");
    node.thaw();
    worker.wait().succeeds();
    for path in paths {
        assert_eq!(narinfo_status(&node, &path), 200);
    }
}

/// Another store sends the text of the derivation, and the builder does not keep it as a file.
#[test]
fn a_remote_builder_queues_what_it_builds_for_others() {
    let node = TestNode::start();
    let dir = temp_dir();
    let builder = nix_with_hook(dir.path(), &node.data_dir().join("queue"));
    // Writes the builder's nix.conf.
    let serve = builder.command("nix-store", &[]);
    let (_, conf_dir) = serve
        .get_envs()
        .find(|(name, _)| *name == "NIX_CONF_DIR")
        .unwrap();
    let conf_dir = conf_dir.unwrap().display();
    for (scheme, program) in [("ssh", "nix-store"), ("ssh-ng", "nix-daemon")] {
        let remote = dir.path().join(program);
        let script = format!(
            "#!/bin/sh\nexec env -i PATH=\"$PATH\" NIX_CONF_DIR={conf_dir} {program} \"$@\"\n"
        );
        fs::write(&remote, script).unwrap();
        fs::set_permissions(&remote, Permissions::from_mode(0o755)).unwrap();
        // For the host `localhost`, Nix runs the program without ssh.
        let builders = format!("{scheme}://localhost?remote-program={}", remote.display());
        let laptop = NixClient::empty()
            .set("max-jobs", "0")
            .set("builders", &builders);
        let path = fresh_path(&laptop, "remote");
        assert!(!Path::new(&laptop.query("--deriver", &[&path])[0]).exists());
        node.run_ok(&["queue", "flush", "main", "--packages-only=false"]);
        assert_eq!(narinfo_status(&node, &path), 200, "{scheme}");
    }
}

/// Runs the recipe in `docs/guides/ci.md` verbatim on a fresh host.
#[test]
fn a_build_machine_joins_builds_pushes_and_leaves() {
    let page = include_str!("../../../docs/guides/ci.md");
    let recipe = example("guides/ci.md", "Without root");
    let script = format!("{recipe}kill $!; wait\n");
    let (_, invite) = page
        .split_once("`attic-node invite ")
        .expect("how to get a ticket");
    let (invite, _) = invite.split_once('`').expect("an end");
    let invite: Vec<&str> = invite.split_whitespace().collect();

    let mut cluster = ProcessCluster::new(1);
    let network = cluster.network();
    let host = network.add_host();
    let nix = NixClient::host().in_netns(network.netns(host));
    let nix = nix.unset("substituters").unset("trusted-public-keys");
    let flake = temp_dir();
    let now = unix_time().as_nanos();
    let derivation = format!(
        "{{ outputs = _: {{ packages.x86_64-linux.default = derivation {{
            name = \"p16\"; system = \"x86_64-linux\"; builder = \"/bin/sh\";
            args = [ \"-c\" \"echo {now} > $out\" ]; }}; }}; }}"
    );
    fs::write(flake.path().join("flake.nix"), derivation).expect("write a flake");
    let program = attic_node();
    let programs = program.parent().expect("a directory").display();
    let path = std::env::var("PATH").expect("a PATH");
    let mut shell = nix.command("bash", &["-ec", &script]);
    shell
        .current_dir(flake.path())
        .env("PATH", format!("{programs}:{path}"))
        .env("TICKET", cluster.invite(0, &invite));
    let job = program::run(&mut shell).succeeds();
    assert!(!job.stderr.contains("on no other member"), "{job}");

    let result = fs::read_link(flake.path().join("result")).expect("it was built");
    let result = result.display().to_string();
    let node = &cluster[0];
    node.read_complete(&result);
    until("the machine to be gone", || cluster.connected(0).is_empty());
}

/// A hook run by root leaves no root-owned files in the node user's directory.
#[test]
fn the_hook_acts_as_the_owner_of_the_queue() {
    let dir = temp_dir();
    let queue = dir_of_nobody(dir.path(), "data").join("queue");
    let path = fresh_path(&nix_with_hook(dir.path(), &queue), "hooked-owner");
    let incoming = queue.join("incoming");
    for made in [&queue, &incoming] {
        let metadata = fs::metadata(made).expect("the hook has made it");
        assert_eq!((metadata.uid(), metadata.gid()), (NOBODY, NOBODY));
    }
    let text = fs::read_to_string(&incoming).expect("read the queue");
    assert!(text.contains(base_name(&path)), "{text}");
    let node = TestNode::start();
    let queue = queue.display().to_string();
    node.run(&["queue", "run", "main", "--queue", &queue])
        .exits_with(1)
        .prints("hint: run as that user");
    // A flush goes on as the owner, who cannot read root's token.
    node.run(&["queue", "flush", "main", "--queue", &queue])
        .exits_with(1)
        .prints("admin-token: Permission denied");
}

/// A directory's owner controls its symlinks, so root's hook must not follow them to a place that
/// only root may write.
#[test]
fn the_hook_is_not_led_astray_by_links() {
    let dir = temp_dir();
    let at = |name: &str| dir.path().join(name);
    dir_of_nobody(dir.path(), "theirs");
    fs::create_dir(at("roots")).expect("make a directory");
    symlink("../roots", at("theirs/link")).expect("make a link");
    symlink("theirs/link", at("data")).expect("make a link");
    let hook = |queue: &Path| {
        let mut command = Command::new(attic_node());
        command.args(["hook", "--queue"]).arg(queue);
        command.env("OUT_PATHS", "/nix/store/00000000000000000000000000000000-x");
        program::run(&mut command).succeeds()
    };
    hook(&at("data/queue")).prints("not queued");
    assert!(
        !at("roots/queue").exists(),
        "made by root for somebody else"
    );
    hook(&at("roots/queue"));
    assert!(at("roots/queue/incoming").exists());
}

/// Copies a build of the host into this store. A watcher sends no source by itself.
fn add_build(nix: &NixClient, name: &str) -> String {
    let host = NixClient::host();
    let path = fresh_path(&host, name);
    let to = format!("local?root={}", nix.physical_path("/").display());
    host.run_ok("nix", &["copy", "--no-check-sigs", "--to", &to, &path]);
    path
}

#[test]
fn new_store_paths_are_pushed_automatically() {
    let node = TestNode::start();
    let nix = NixClient::empty();
    nix.add_file("watching-before", b"before");
    let root = nix.physical_path("/").display().to_string();
    let watch = node.cli().start(&[
        "watch-store",
        "main",
        "--packages-only=false",
        "--store",
        &root,
    ]);
    watch.wait_for_stderr("Pushing new store paths");
    let path = add_build(&nix, "watching-new");
    until("it to be pushed", || narinfo_status(&node, &path) == 200);
    watch.terminate().succeeds();
}

#[test]
fn a_stopped_watcher_pushes_the_last_paths_or_fails_and_names_them() {
    let mut node = TestNode::start();
    let nix = NixClient::empty();
    nix.add_file("before", b"before");
    let root = nix.physical_path("/").display().to_string();
    let watch = |node: &TestNode| {
        let watch = node.cli().start(&[
            "watch-store",
            "main",
            "--packages-only=false",
            "--store",
            &root,
        ]);
        watch.wait_for_stderr("Pushing new store paths");
        watch
    };
    let watcher = watch(&node);
    let last = add_build(&nix, "last");
    watcher.terminate().succeeds();
    assert_eq!(narinfo_status(&node, &last), 200);

    let watcher = watch(&node);
    node.kill();
    let lost = add_build(&nix, "lost");
    let named = format!("not pushed: {}", base_name(&lost));
    watcher.terminate().exits_with(1).prints(&named);
}

#[test]
fn a_second_signal_stops_a_watcher_at_once() {
    let node = TestNode::start();
    let nix = NixClient::empty();
    nix.add_file("before", b"before");
    let root = nix.physical_path("/").display().to_string();
    let watcher = node.cli().start(&[
        "watch-store",
        "main",
        "--packages-only=false",
        "--store",
        &root,
    ]);
    watcher.wait_for_stderr("Pushing new store paths");
    node.freeze();
    let path = add_build(&nix, "stuck");
    kill_process(watcher.pid(), Signal::INT).expect("signal the watcher");
    watcher.wait_for_stderr("another signal");
    watcher.terminate().exits_with(130).prints(base_name(&path));
}

/// While the node is down, the watcher's metrics show that it is alive and how many paths wait.
#[test]
fn a_watcher_reports_liveness_and_backlog() {
    let mut node = TestNode::start();
    let nix = NixClient::empty();
    // Create the store to watch.
    nix.add_file("watching-earlier", b"earlier");
    let dir = temp_dir();
    let file = dir.path().join("watcher.prom");
    let [root, metrics] = [&nix.physical_path("/"), &file].map(|path| path.display().to_string());
    let watch = node.cli().start(&[
        "watch-store",
        "main",
        "--packages-only=false",
        "--store",
        &root,
        "--metrics-file",
        &metrics,
    ]);
    let wait = |what: &str, is_expected: &dyn Fn([u64; 3]) -> bool| {
        eventually(what, Duration::from_mins(2), || {
            let text = fs::read_to_string(&file).ok()?;
            let gauge = |name: &str| {
                let series = format!("attic_node_watcher_{name}{{cache=\"main\"}} ");
                let value = text.lines().find_map(|line| line.strip_prefix(&series));
                let value = value.unwrap_or_else(|| panic!("no {name} in {text}"));
                value.parse::<u64>().expect("a number")
            };
            let seen = gauge("last_seen_timestamp_seconds");
            let pushed_until = gauge("pushed_until_timestamp_seconds");
            is_expected([seen, pushed_until, gauge("waiting_paths")]).then_some(seen)
        })
    };
    let start = wait("nothing to wait", &|[seen, pushed_until, waiting]| {
        waiting == 0 && pushed_until == seen
    });
    node.kill();
    let path = add_build(&nix, "watching-waits");
    let later = wait("a path to wait", &|[seen, pushed_until, waiting]| {
        waiting == 1 && pushed_until < seen
    });
    assert!(later > start);
    node.start_again();
    wait("it to be pushed", &|[seen, pushed_until, waiting]| {
        waiting == 0 && pushed_until == seen && seen > later
    });
    assert_eq!(narinfo_status(&node, &path), 200);
    watch.terminate().succeeds();
}
