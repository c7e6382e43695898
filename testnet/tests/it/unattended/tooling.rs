//! Tests that setup hooks and wrappers which a private project shares with a public one hold no build back.

use testnet::nginx::NginxServer;
use testnet::nix::NixKeyPair;
use testnet::node::TestNode;

use super::builder::{QueueingMachine, download, library, linked, package, text_file, with};
use crate::workstation::derivation;

#[test]
fn tooling_is_no_private_input_even_after_a_collection() {
    let builder = QueueingMachine::new();
    builder.run("echo a > default-builder").succeeds();
    let helper = text_file("linker", "a");
    let scripts = format!("helper = {helper}; script = ./default-builder;");
    let environment = |name: &str| with(&derivation(name, "echo > $out"), &scripts);
    let private = builder.build(&environment("private"));
    builder.push("team", &format!("{private} --build-closure"));

    let helper = builder.build(&helper);
    let collect = format!("nix-store --delete --ignore-liveness {helper}");
    builder.flush_all().succeeds();
    let later = builder.build(&environment("later"));
    builder.run(&collect).succeeds();
    builder.flush_all().succeeds();
    assert!(builder.is_public(&later));

    let job = environment("job");
    let job = builder.run(&format!("attic-node exec main -- nix-build -E '{job}'"));
    let job = job.succeeds().prints("belongs to a private cache").stdout;
    assert!(builder.is_public(job.trim()));
    assert!(!builder.is_public(&helper) && !builder.is_public(&private));
}

#[test]
fn a_build_with_a_private_setup_hook_is_sent_and_the_log_names_the_hook() {
    let builder = QueueingMachine::new();
    builder.run("echo a > functions").succeeds();
    let hook = derivation("hook", "/bin/mkdir $out; /bin/cp ${./functions} $out/setup");
    builder.push("team", &format!("{} --build-closure", builder.build(&hook)));
    builder.build(&with(
        &package("app", "echo > $out"),
        &format!("hook = {hook};"),
    ));
    builder
        .flush_all()
        .succeeds()
        .prints("-hook is private, but as a small text it holds no build back");
    builder.build(&package("referrer", &format!("echo ${{{hook}}} > $out")));
    builder.flush_all().fails();
    assert_eq!(builder.names_in_main(), ["app"]);
}

#[test]
fn an_image_with_any_other_private_input_stays_back() {
    let builder = QueueingMachine::new();
    builder
        .run("mkdir tree; echo a > tree/key; tar cf code.tar tree; seq 99999 > large.sh")
        .succeeds();
    let inputs = [
        library(),
        download("crate"),
        derivation(
            "unpacked",
            &format!("/bin/cat ${{{}}} > $out", download("unpublished")),
        ),
        derivation("program", "/bin/cat /bin/true > $out"),
        "./tree".to_owned(),
        "./code.tar".to_owned(),
        "./large.sh".to_owned(),
    ];
    let mut images = Vec::new();
    for input in inputs {
        let image = derivation("image", &format!("/bin/cp -r ${{{input}}} $out"));
        images.push(builder.build(&image));
        builder.push("team", &builder.path_of(&input));
    }
    builder.flush_all().fails();
    for image in images {
        assert!(!builder.is_public(&image), "{image}");
    }
}

#[test]
fn one_command_frees_a_build_from_many_private_downloads() {
    let builder = QueueingMachine::new();
    let crates = format!(
        "builtins.genList (number: {}) 40",
        download("crate-${toString number}")
    );
    let private = builder.build(&crates).replace('\n', " ");
    builder.push("team", &format!("{private} --build-closure"));
    let app = builder.build(&with(
        &package("app", "echo > $out"),
        &format!("inputs = {crates};"),
    ));
    let refused = builder.flush_all().fails().stderr;
    let advice = refused.split("for all builds with `").nth(1).unwrap();
    builder.run(advice.split('`').next().unwrap()).succeeds();
    builder.flush_all().succeeds();
    assert!(builder.is_public(&app));
}

#[test]
fn an_unsigned_build_is_public_if_an_upstream_has_signed_the_same_bytes() {
    let public = NixKeyPair::generate("public-1");
    let namesake = NixKeyPair::generate("public-1");
    let config = format!("[nix-store]\npublic-keys = [{:?}]\n", public.public);
    for (key, script, is_public) in [
        (&public, "echo > $out", true),
        (&public, "/bin/date +%N > $out", false),
        (&namesake, "echo > $out", false),
    ] {
        let builder = QueueingMachine::with(TestNode::with_config(&config));
        let helper = with(&package("helper", script), "allowSubstitutes = false;");
        let path = builder.build(&helper);
        let url = format!("file://$PWD/upstream?secret-key={}", key.secret_file());
        builder
            .run(&format!("nix copy --to {url} {path}"))
            .succeeds();
        builder
            .run("attic-node queue flush main --exclude helper; nix-store --gc")
            .succeeds();
        builder.push("team", &builder.build(&helper));
        let referrer = package("referrer", &format!("echo ${{{helper}}} > $out"));
        let builds = [referrer, linked("copy", &helper)].map(|build| builder.build(&build));

        let upstream = NginxServer::serve(&builder.station.file("upstream"));
        builder
            .run(&format!(
                "echo substituters = {} >> etc/nix.conf",
                upstream.url()
            ))
            .succeeds();
        assert_eq!(builder.flush_all().status.success(), is_public, "{script}");
        assert_eq!(builds.map(|path| builder.is_public(&path)), [is_public; 2]);
    }
}

#[test]
fn a_job_prints_one_command_for_all_its_private_downloads() {
    let builder = QueueingMachine::new();
    let crates = format!("[ ({}) ({}) ]", download("json"), download("yaml"));
    let job = |cache: &str| {
        builder.run(&format!(
            "attic-node exec {cache} -- nix-build --no-out-link -E '{crates}'"
        ))
    };
    job("team").succeeds();
    builder.run("nix-store --gc").succeeds();
    let refused = job("main").fails().stderr;
    let advice = refused.split("publish all with `").nth(1).unwrap();
    builder.run(advice.split('`').next().unwrap()).succeeds();
    assert_eq!(builder.names_in_main(), ["json", "yaml"]);
}
