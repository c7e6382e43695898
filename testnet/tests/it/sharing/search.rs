//! Shared builds in the search of the web page.

use serde_json::Value;
use testnet::http::Request;
use testnet::nix::NixKeyPair;
use testnet::program::until;
use testnet::sharing::SharingCluster;
use testnet::sys::hash_part;

#[test]
fn the_admin_alone_finds_the_builds_that_are_offered() {
    let sharing = SharingCluster::unjoined(&["exclude = ['*-secret']"]);
    let node = &sharing.nodes[0];
    let store = &sharing.stores[0];
    let key = NixKeyPair::generate("team-1");
    node.run_ok(&[
        "cache",
        "create",
        "team",
        "--public",
        "--key-file",
        &key.secret_file(),
    ]);
    sharing.nodes.invite(0, &[]);
    let [_, pushed, shared] = ["tool-secret", "tool-pushed", "tool-shared"].map(|name| {
        let path = store.add_file(name, b"x");
        store.sign(&path, &key);
        path
    });
    let root = store.physical_path("/");
    node.run_ok(&["push", "team", &pushed, "--store", root.to_str().unwrap()]);
    let search = |query: &str| -> Vec<(String, bool)> {
        let found: Value = node.api_get(&format!("caches/team/search?q={query}"));
        let row = |row: &Value| {
            let path = format!("/nix/store/{}", row["path"].as_str().unwrap());
            (path, row["from_nix_store"] == true)
        };
        found["paths"].as_array().unwrap().iter().map(row).collect()
    };
    until("each offered path to be found once", || {
        search("TOOL") == [(pushed.clone(), false), (shared.clone(), true)]
    });

    let reader = node.issue_token("reader", &["--pull", "team"]);
    let hash = hash_part(&shared);
    for route in [
        "search?q=tool",
        &format!("search?q={hash}"),
        &format!("paths/{hash}"),
    ] {
        let request = || Request::get(&format!("/_node/v1/caches/team/{route}"));
        until(route, || {
            node.send_as_admin(request()).text().contains("tool-shared")
        });
        let response = node.send(request().token(&reader));
        assert!(!response.text().contains("tool-shared"), "{route}");
    }

    node.run_ok(&["quarantine", "team", &pushed]);
    until("the quarantine to end the offer", || {
        search("tool") == [(shared.clone(), true)]
    });
    node.run_ok(&["share", "off"]);
    assert!(search("shared").is_empty());
}
