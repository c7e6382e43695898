//! What counts as a use of a path.

use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;

use super::shorten_retention;
use crate::support::{assert_serves, narinfo_status};
use crate::workstation::{Workstation, derivation};

#[test]
fn a_narinfo_on_a_member_without_a_copy_keeps_a_closure_and_a_new_copy_does_not() {
    let cluster = ProcessCluster::on_loopback(2, ONE_COPY).join_all();
    let mut seed = TestRng::for_test("expiry-uses");
    let [leaf, mut root, unused] =
        ["leaf", "root", "unused"].map(|name| SyntheticUpload::random(&mut seed, name, 1000));
    root.references.push(leaf.base_name());
    for upload in [&leaf, &root, &unused] {
        cluster[1].publish("main", upload);
    }
    cluster.wait_listed(3);
    shorten_retention(&cluster, 0, 3);

    assert_eq!(narinfo_status(&cluster[0], &root.path()), 200);
    until("the holder to know of the use", || {
        cluster[1].cli().json(&["gc", "--dry-run"])["expired"][0]["paths"] == 1
    });
    assert_eq!(cluster[0].run_ok(&["ls", "main"]).stdout, "");

    cluster[1].run_ok(&["leave", "--no-confirm"]);
    cluster[0].run_ok(&["ls", "main"]).prints(&unused.path());
    cluster[0].run_ok(&["gc"]).prints("Expired: 1 path ");
    assert_serves(&cluster[0], &root);
    assert_serves(&cluster[0], &leaf);
}

#[test]
fn a_build_renews_its_compiler_on_all_members_and_brings_no_removed_tool_back() {
    let cluster = ProcessCluster::on_loopback(2, ONE_COPY).join_all();
    let laptop = Workstation::logged_in(&cluster[1], &cluster[1].token());
    let [compiler, removed, _unused] = ["compiler", "removed", "unused"].map(|name| {
        let path = laptop.build(name, "echo > $out");
        laptop.run_ok("attic-node push work:main result");
        path
    });
    cluster.wait_listed(3);
    cluster[1].run_ok(&["rm", "main", &removed]);
    cluster.wait_listed(2);
    shorten_retention(&cluster, 0, 2);

    let wrapper = format!("echo ${{{}}} > $out", derivation("compiler", "echo > $out"));
    laptop.build("wrapper", &wrapper);
    let tools = format!(
        "${{{}}} ${{{}}}",
        derivation("wrapper", &wrapper),
        derivation("removed", "echo > $out")
    );
    let app = derivation("app", &format!(": {tools}; echo > $out"));
    laptop.run_ok(&format!(
        "attic-node login work http://{} {}",
        cluster[0].address(),
        cluster[0].token()
    ));
    laptop.run_ok(&format!(
        "attic-node exec work:main -- nix-build -E '{app}'"
    ));
    until("the holder to know of the use", || {
        cluster[1].cli().json(&["gc", "--dry-run"])["expired"][0]["paths"] == 1
    });
    assert_eq!(cluster[0].run_ok(&["ls", "main"]).lines().count(), 1);
    cluster[1].run_ok(&["gc"]).prints("Expired: 1 path ");
    assert_eq!(narinfo_status(&cluster[0], &compiler), 200);
    assert_eq!(narinfo_status(&cluster[0], &removed), 404);
}
