//! The web page in Chromium. Pictures of each view are left in `target/tmp/page`.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;
use testnet::browser::Browser;
use testnet::cluster::{Cluster, Network};
use testnet::http::Request;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::sharing::SharingCluster;
use testnet::sys::{hash_part, temp_dir};
use testnet::upload::Upload;

use crate::cluster::claims::await_claim;
use crate::sharing::LONG_DEADLINE;

pub(crate) fn picture(browser: &Browser, name: &str) {
    browser.pictures(&Path::new(env!("CARGO_TARGET_TMPDIR")).join("page"), name);
}

#[test]
fn the_page_of_a_service_does_not_advise_its_machine_to_pin_keys() {
    let dir = temp_dir();
    let socket = dir.path().join("guest.sock").display().to_string();
    let mut network = Network::new();
    let host = network.add_host();
    let variables = [("ATTIC_NODE_HTTP_GUEST_SOCKET", socket.as_str())];
    let node = TestNode::on_host(network.place(host), "", &variables);
    let browser = Browser::start(node.place());
    browser.open(&format!("http://localhost:{}", node.address().port()));
    browser.shows("sudo cat /var/lib/attic-node/admin-token");
    picture(&browser, "first-visit");
    browser.press("Use this cache");
    let text = browser.shows("sudo attic-node use main --system");
    assert!(!text.contains(&node.public_key("main")), "{text}");
    assert!(
        text.contains("attic-node status") && !text.contains("for a token"),
        "{text}"
    );
}

#[test]
fn a_visitor_sets_nix_up_and_an_admin_runs_the_cluster() {
    let nodes = Cluster::new(2);
    let node = &nodes[0];
    let browser = Browser::start(nodes[0].place());
    node.run_ok(&["cache", "create", "hidden", "--private"]);
    let press = |labels: [&str; 2]| labels.iter().for_each(|label| browser.press(label));
    let site = format!("http://localhost:{}", node.address().port());
    browser.open(&format!("{site}/hidden"));
    browser.shows("No public cache is called");
    for page in ["/main/", "/#use"] {
        browser.open(&format!("{site}{page}"));
        let text = browser.shows(&format!("extra-substituters = {site}/main\n"));
        assert!(
            text.contains(&node.public_key("main"))
                && text.contains("This node is healthy")
                && !text.contains("hidden")
        );
    }
    picture(&browser, "use");
    browser.press("NixOS");
    browser.shows("nix.settings");

    browser.press("Sign in");
    browser.submit("Token", "wrong");
    browser.shows("not the admin token");
    picture(&browser, "sign-in");
    browser.submit("Token", &format!(" \"{}\" ", node.token()));
    browser.shows("Nothing was pushed");
    assert_eq!(
        browser.value("localStorage.length + document.cookie.length"),
        0
    );
    let path = NixClient::host()
        .build(r#"run "editor-9.1" "echo ${run "libtext-2.4" "seq 99999 > $out"} > $out""#)
        .remove(0);
    node.push(&[&path]).succeeds();
    browser.shows("editor-9.1");
    browser.shows("would remove 0 paths");
    picture(&browser, "overview");

    browser.press("Paths");
    browser.submit("Name, hash", "EDIT 9");
    assert!(!browser.shows("1 path shown").contains("libtext"));
    picture(&browser, "paths");
    browser.press("editor");
    assert!(browser.shows("Stored by: this node").contains("libtext"));
    browser.shows("Reference count: 0");
    assert!(!browser.shows("Pushed by: ").contains("unknown"));
    browser.submit("Name of the pin", "release");
    browser.shows("Unpin");
    assert_eq!(
        node.cli().json(&["pin", "list", "main"])[0]["name"],
        "release"
    );
    picture(&browser, "path");
    press(["Delete", "Yes"]);
    browser.shows("unpin it first");
    browser.press("Unpin");
    browser.shows("A pin protects");
    press(["Delete", "Yes"]);
    browser.shows("No path matches");

    press(["Machines", "Make a ticket"]);
    browser.shows("sudo attic-node install attic1");
    browser.shows("1 more");
    let ticket = browser.value("document.querySelector('pre').textContent");
    nodes.join(1, ticket.as_str().unwrap()).succeeds();
    browser.shows("connected");
    assert!(browser.shows("this machine").contains("administrator"));
    browser.press("Rights");
    picture(&browser, "rights");
    browser.submit("Writes", "main");
    browser.shows("writes main");
    nodes.wait_writable(1, "main");
    picture(&browser, "machines");
    press(["Revoke", "Yes"]);
    assert!(
        browser
            .shows("This is the only machine")
            .contains("key rotate main")
    );

    let markup = "<img src=x onerror=alert(1)>";
    browser.press("Tokens");
    browser.submit("Person or job", markup);
    browser.shows(markup);
    picture(&browser, "tokens");
    assert_eq!(
        browser.value(
            "performance.getEntriesByType('resource').every((file) => file.name.startsWith(origin))"
        ),
        true
    );
    press(["Revoke", "Yes"]);
    browser.shows("revoked");

    press(["Sign out", "Sign in"]);
    // A health check from before the sign-in is answered after it.
    browser.value(HOLD_ANSWERS_WITHOUT_TOKEN);
    until("a health check", || {
        browser.value("'release' in window") == true
    });
    browser.submit("Token", &node.issue_token("reader", &["--pull", "main"]));
    browser.shows("libtext");
    browser.value("release()");
    browser.press("libtext");
    let text = browser.shows("Stored by");
    assert!(
        ["Delete", "Pins", "Machines"]
            .iter()
            .all(|word| !text.contains(word)),
        "{text}"
    );
}

#[test]
fn the_overview_shows_who_builds_what_this_machine_waits_for() {
    let nodes = Cluster::joined_with_config(2, "[mesh]\nname = \"anna\"");
    let node = &nodes[0];
    let browser = Browser::start(nodes[0].place());
    browser.open(&format!("http://localhost:{}", node.address().port()));
    browser.submit("Token", &node.token());
    assert!(
        !browser
            .shows("Saved in the last seven days")
            .contains("Builds under way")
    );
    until("the build to be listed", || {
        await_claim(&nodes[1], node, "main");
        let text = browser.shows("Saved in the last seven days");
        text.contains("editor-9.2\tanna")
    });
    picture(&browser, "builds");
}

#[test]
fn the_overview_shows_the_mesh_and_its_traffic_to_the_admin() {
    let mut sharing = SharingCluster::new(&[
        &format!("{LONG_DEADLINE}name = 'anna'"),
        &format!("{LONG_DEADLINE}name = 'server'\ncopies = 'all'"),
    ]);
    let path = sharing.install(&[1], "tool", b"x");
    let nar = sharing.await_offer(0, 1, &path);
    let node = &sharing.nodes[0];
    let about = || Request::get("/_node/v1/about");
    let reader = node.issue_token("reader", &["--pull", "main"]);
    for request in [about(), about().token(&reader)] {
        let about: Value = serde_json::from_slice(&node.send(request).body).unwrap();
        assert!(about["machine"].is_null() && about["cluster"].is_null());
    }

    let browser = Browser::start(node.place());
    browser.open(&format!(
        "http://localhost:{}/#overview",
        node.address().port()
    ));
    browser.submit("Token", &node.token());
    browser.shows(&format!("anna\nin cluster {}", node.view().name));
    browser.shows("shares\nkeeps all\n2 of 2 connected");
    let has = |selector: &str| {
        browser.value(&format!("document.querySelector('{selector}') !== null")) == true
    };
    browser.value(NOTE_INCOMING_FLOW);
    assert_eq!(node.get(&nar).status, 200);
    until("a flow from the server", || {
        browser.value("window.hasFlowed") == true
    });
    until("the plot", || has(".plot .nix_stores"));
    picture(&browser, "mesh");
    sharing.nodes[1].stop();
    browser.shows("1 of 2 connected");
    assert!(has(".box.away .keeps_all") && !has(".box.away .shares_store"));
}

#[test]
fn many_members_are_grouped_by_route_and_their_names_stay_text() {
    let node = TestNode::start();
    let browser = Browser::start(node.place());
    browser.open(&format!(
        "http://localhost:{}/#overview",
        node.address().port()
    ));
    browser.value(ANSWER_WITH_FORTY_MEMBERS);
    browser.submit("Token", &node.token());
    let text = browser.shows("40 of 40 connected");
    for part in [
        "28 machines\nthrough <b>1</b>",
        "and 4 more",
        "10 machines\ndirect",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert_eq!(text.matches("The disk is full").count(), 1, "{text}");
    assert!(
        text.contains("<b>37</b>, <b>38</b>, <b>39</b>: The disk is full"),
        "{text}"
    );
    picture(&browser, "groups");
}

#[test]
fn paths_are_listed_page_by_page() {
    let node = TestNode::start();
    let mut seed = TestRng::new(1);
    for number in 0..120 {
        node.publish(
            "main",
            &Upload::random(&mut seed, &format!("package-{number}"), 10),
        );
    }
    let browser = Browser::start(node.place());
    browser.open(&format!(
        "http://localhost:{}/#paths",
        node.address().port()
    ));
    browser.submit("Token", &node.token());
    let mut names = BTreeSet::new();
    for page in 1.. {
        let text = browser.shows(&format!("on page {page}"));
        names.extend(
            text.split_whitespace()
                .filter(|word| word.starts_with("package-"))
                .map(str::to_owned),
        );
        if !text.contains("Next page") {
            break;
        }
        browser.press("Next page");
    }
    assert_eq!(names.len(), 120);
    browser.press("Previous page");
    browser.shows("Next page");
    picture(&browser, "pages");
}

#[test]
fn the_routes_of_the_page_show_a_private_cache_only_to_its_readers() {
    let node = TestNode::start();
    node.run_ok(&["cache", "create", "hidden", "--private"]);
    let path = NixClient::host().add_file("hidden-plan", b"x");
    node.run_ok(&["push", "hidden", &path]);
    let [outsider, reader] =
        ["main", "hidden"].map(|cache| node.issue_token(cache, &["--pull", cache]));
    for route in [
        "about",
        "pushes",
        "caches/hidden/search?q=plan",
        &format!("caches/hidden/paths/{}", hash_part(&path)),
        &format!("caches/hidden/namesakes/{:032}-hidden-plan", 0),
    ] {
        let request = || Request::get(&format!("/_node/v1/{route}"));
        let answers = [
            request(),
            request().token(&outsider),
            request().token(&reader),
        ];
        assert_eq!(
            answers.map(|request| node.send(request).text().contains("hidden")),
            [false, false, true],
            "{route}"
        );
    }
    assert_eq!(
        node.send(Request::post("/_node/v1/caches/hidden/sample", ""))
            .status,
        401
    );
    for route in [
        "traffic",
        "peers",
        "gc/next",
        "progress",
        "nix-store",
        "nix-store/paths",
    ] {
        assert_eq!(
            node.send(Request::get(&format!("/_node/v1/{route}")).token(&reader))
                .status,
            403
        );
    }
    let by_file: Value = node.api_get(&format!("caches/hidden/search?q={path}/bin/x"));
    assert_eq!(by_file["paths"].as_array().unwrap().len(), 1);
    assert_eq!(node.get("/main").text(), "not found\n");
}

/// The answer is read beforehand, so the page has handled it when `release()` returns to the driver.
const HOLD_ANSWERS_WITHOUT_TOKEN: &str = "((send) => window.fetch = async (url, options) => {
    const response = await send(url, options);
    if (options.headers.Authorization) return response;
    const text = await response.text();
    await new Promise((resolve) => window.release = resolve);
    return { ok: true, text: async () => text };
})(fetch) && null";

const ANSWER_WITH_FORTY_MEMBERS: &str = "((send) => window.fetch = async (url, options) => {
    if (!url.includes('peers')) return send(url, options);
    return Response.json(Array.from({ length: 40 }, (_, at) => ({
        node: `id${at}`, name: `<b>${at}</b>`, is_self: at === 0, state: 'connected',
        sent_bytes: 0, received_bytes: 0,
        ...(at > 36 && { verdict: {
            problems: [{ severity: 'warning', title: 'The disk is full' }],
            savings: { since: 0, builds: 0, untimed_builds: 0, build_seconds: 0, bytes: 0 },
        } }),
        ...(at < 12 ? { route: 'direct' } : { route: 'relayed', via: 'id1', via_name: '<b>1</b>' }),
    })));
})(fetch) && null";

/// A flow is shown for some seconds only.
const NOTE_INCOMING_FLOW: &str = "new MutationObserver(() => {
    window.hasFlowed ||= document.querySelector('.wires .incoming') !== null;
}).observe(document.body, { childList: true, subtree: true })";
