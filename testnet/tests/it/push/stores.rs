//! Arguments that a push takes for a path, and the stores that it reads.

use std::env;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use attic_store::NarHash;
use data_encoding::HEXLOWER;
use testnet::cluster::ProcessCluster;
use testnet::nix::{NixClient, debian_program, dump, random_path};
use testnet::node::TestNode;
use testnet::program;
use testnet::sys::{base_name, temp_dir};

/// A Nix that never saw the output finds it by its realisation: another build of it would give another path.
#[test]
fn outputs_of_content_addressed_derivations_are_not_built_again() {
    let cluster = ProcessCluster::joined_with_config(2, "[mesh]\ndeadline = \"5s\"\n");
    let node = &cluster[0];
    let expression = "derivation { name = \"ca\"; system = builtins.currentSystem; builder = \"/bin/sh\"; \
                      args = [ \"-c\" \"read -r x < /proc/sys/kernel/random/uuid; echo $x > $out\" ]; \
                      __contentAddressed = true; outputHashMode = \"recursive\"; outputHashAlgo = \"sha256\"; \
                      salt = \"SALT\"; }";
    let expression = expression.replace("SALT", &node.data_dir().display().to_string());
    let build = |nix: NixClient| {
        let nix = nix.set("experimental-features", "nix-command flakes ca-derivations");
        let built = nix.run(
            "nix-build",
            &["--no-out-link", "--quiet", "-E", &expression],
        );
        built.succeeds().stdout.trim().to_owned()
    };
    let path = build(NixClient::host());
    node.push(&[&path]).succeeds();
    assert_eq!(build(cluster.nix(0, "main")), path);
    assert_eq!(build(cluster.nix(1, "main")), path, "on another member");
}

/// Nix names paths by its store directory, and a cache is made for one such directory.
#[test]
fn a_store_outside_nix_store_is_pushed_to_a_cache_of_its_own() {
    let node = TestNode::start();
    let dir = temp_dir();
    let dir = dir.path().canonicalize().expect("a directory");
    let [store, state] = ["store", "var/nix"].map(|name| dir.join(name));
    let at_store = |command: &mut Command| {
        command
            .env("NIX_STORE_DIR", &store)
            .env("NIX_STATE_DIR", &state);
        program::run(command)
    };
    let file = dir.join("file");
    fs::write(&file, "elsewhere").expect("write a file");
    let file = file.display().to_string();
    let nix = NixClient::host().trusting("");
    let added = at_store(&mut nix.command("nix-store", &["--add", &file])).succeeds();
    let path = added.stdout.trim();
    assert!(Path::new(path).starts_with(&store), "{path}");

    let cli = node.cli();
    let refused = at_store(&mut cli.push_command(&[path])).exits_with(1);
    let create = format!("cache create NAME --store-dir {}", store.display());
    refused.prints(&create);
    let create = create.replace("NAME", "elsewhere --public");
    let create: Vec<&str> = create.split(' ').collect();
    cli.run_ok(&create);
    at_store(&mut cli.command(&["push", "elsewhere", path])).succeeds();

    let nix = NixClient::host()
        .substituter(&node.url("elsewhere"))
        .trusting(&node.public_key("elsewhere"));
    at_store(&mut nix.command("nix-store", &["--delete", path])).succeeds();
    at_store(&mut nix.command("nix-store", &["--realise", path])).succeeds();
    assert_eq!(fs::read(path).expect("it was fetched"), b"elsewhere");
}

/// The environment says nothing of this store, so `push` has to ask Nix for it.
#[test]
fn a_store_directory_in_the_settings_of_nix_is_found() {
    let node = TestNode::start();
    let dir = temp_dir();
    let dir = dir.path().canonicalize().expect("a directory");
    let [store, state] = ["store", "var/nix"].map(|name| dir.join(name).display().to_string());
    let setting = format!("store = local?store={store}&state={state}");
    let run = |command: &mut Command| {
        program::run(command.env("NIX_CONFIG", &setting).env_remove("NIX_REMOTE")).succeeds()
    };
    let added = run(&mut NixClient::host().command("nix-store", &["--add", "/etc/shells"]));
    let path = added.stdout.trim();
    assert!(path.starts_with(&store), "{path}");

    node.run_ok(&[
        "cache",
        "create",
        "elsewhere",
        "--public",
        "--store-dir",
        &store,
    ]);
    run(&mut node.cli().command(&["push", "elsewhere", path]));
    node.run_ok(&["ls", "elsewhere"]).prints(base_name(path));
}

#[test]
fn the_store_in_the_settings_of_nix_is_pushed_from_and_watched() {
    let node = TestNode::start();
    let dir = temp_dir();
    let command = |mut command: Command| {
        command
            .current_dir(dir.path())
            .env("NIX_CONFIG", "store = ./my store")
            .env_remove("NIX_REMOTE");
        command
    };
    let add = |name: &str| {
        fs::write(dir.path().join(name), name).expect("write a file");
        let add = NixClient::host();
        let added = program::run(&mut command(add.command("nix-store", &["--add", name])));
        added.succeeds().stdout.trim().to_owned()
    };
    let pushed = add("pushed");
    assert!(dir.path().join(format!("my store{pushed}")).exists());
    program::run(&mut command(node.cli().push_command(&[&pushed]))).succeeds();
    node.read_complete(&pushed);

    let watch = program::start(&mut command(node.cli().command(&[
        "watch-store",
        "main",
        "--packages-only=false",
    ])));
    watch.wait_for_stderr("Pushing new store paths");
    let watched = random_path("watched", 1000);
    let to = dir.path().join("my store").display().to_string();
    NixClient::host().run_ok("nix", &["copy", "--no-check-sigs", "--to", &to, &watched]);
    watch.terminate().succeeds();
    node.read_complete(&watched);
}

/// Two builds of one derivation have the same path.
#[test]
fn a_path_that_is_also_in_the_usual_store_is_read_from_the_store_in_the_settings() {
    let node = TestNode::start();
    let own = NixClient::empty();
    let path = random_path("twice", 1000);
    let root = own.physical_path("/");
    let root = root.display().to_string();
    let copy = ["copy", "--no-check-sigs", "--to", &root, &path];
    NixClient::host().run_ok("nix", &copy);
    let file = own.physical_path(&path);
    fs::write(&file, [7; 1000]).expect("change the path");
    let nar = dump(&file.display().to_string());
    let database =
        rusqlite::Connection::open(own.physical_path("/nix/var/nix/db/db.sqlite")).unwrap();
    let hash = format!("sha256:{}", HEXLOWER.encode(NarHash::of(&nar).as_bytes()));
    database
        .execute("UPDATE ValidPaths SET hash = ?", [hash])
        .unwrap();

    let mut push = node.cli().push_command(&[&path]);
    program::run(push.env("NIX_CONFIG", format!("store = {root}"))).succeeds();
    assert!(node.read_complete(&path) == nar);
}

#[test]
fn a_store_without_a_directory_is_not_watched() {
    let node = TestNode::start();
    let dir = temp_dir();
    let mut watch = node.cli().command(&["watch-store", "main"]);
    watch.env(
        "NIX_CONFIG",
        format!("store = file://{}", dir.path().display()),
    );
    program::run(&mut watch).exits_with(2).prints("--store");
}

/// A second start of Nix adds noticeably to the cost of a small push, and `nix path-info` to that of a large one.
#[test]
fn a_push_starts_nix_once_and_only_for_its_settings() {
    let dir = temp_dir();
    let log = dir.path().join("log");
    let search_path = env::var("PATH").expect("a PATH");
    for name in ["nix", "nix-instantiate", "nix-store"] {
        let script =
            format!("#!/bin/sh\necho {name} \"$*\" >>\"$LOG\"\nPATH=$REAL exec {name} \"$@\"\n");
        let file = dir.path().join(name);
        fs::write(&file, script).expect("write a script");
        fs::set_permissions(&file, Permissions::from_mode(0o755)).expect("make it executable");
    }
    let node = TestNode::start();
    let path = random_path("once", 1000);
    let mut push = node.cli().push_command(&[&path]);
    push.env("PATH", dir.path()).env("REAL", search_path);
    program::run(push.env("LOG", &log)).succeeds();
    let calls = fs::read_to_string(log).expect("Nix was started");
    assert_eq!(calls.lines().count(), 1, "{calls}");
    assert!(calls.contains("show-config"), "{calls}");
}

/// `push` takes the same arguments as `nix path-info`.
#[test]
fn an_output_of_a_flake_is_pushed_by_its_name() {
    let node = TestNode::start();
    let flake = temp_dir();
    let text = "{ outputs = _: { packages.x86_64-linux.default = derivation { name = \"named\"; \
                system = \"x86_64-linux\"; builder = \"/bin/sh\"; args = [ \"-c\" \"echo named > $out\" ]; }; }; }";
    fs::write(flake.path().join("flake.nix"), text).expect("write a flake");
    let name = format!("path:{}#default", flake.path().display());
    let built = NixClient::host().run("nix", &["build", "--no-link", &name]);
    built.succeeds();
    node.push(&[&name]).succeeds();
    let printed = NixClient::host().run_ok("nix", &["path-info", &name]);
    let path = printed.stdout.trim();
    node.read_complete(path);
}

#[test]
fn a_push_warns_of_a_path_that_newer_versions_of_nix_cannot_fetch() {
    let node = TestNode::start();
    let dir = temp_dir();
    let [deep, flat] = [70, 5].map(|levels| {
        let root = dir.path().join(format!("{levels}-levels"));
        fs::create_dir_all(root.join(vec!["d"; levels].join("/"))).expect("make a tree");
        let args = ["--add", root.to_str().expect("UTF-8")];
        NixClient::host()
            .run_ok(&debian_program("nix-store"), &args)
            .into_lines()
            .remove(0)
    });
    let warning = format!("cannot fetch {}", base_name(&deep));
    let pushed = node.push(&[&deep, &flat]).succeeds().prints(&warning);
    assert_eq!(pushed.stderr.matches("cannot fetch").count(), 1, "{pushed}");
}
