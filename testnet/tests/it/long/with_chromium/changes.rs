//! The page while the node, its members and its bucket come and go, and what it says of the changes that it makes.

use testnet::browser::ChromiumTab;
use testnet::cluster::{ProcessCluster, SwitchedNetwork};
use testnet::garage::GarageServer;
use testnet::nginx::NginxServer;
use testnet::nix::random_path;
use testnet::node::TestNode;
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::sys::{base_name, hash_part, temp_dir};
use testnet::upload::SyntheticUpload;

fn sign_in(node: &TestNode) -> ChromiumTab {
    let browser = ChromiumTab::start(node.netns());
    browser.open(&format!("http://localhost:{}", node.address().port()));
    browser.submit("Token", &node.token());
    browser.wait_for_text("Sign out");
    browser
}

fn show_path(browser: &ChromiumTab, path: &str) {
    browser.evaluate(&format!("location.hash = 'paths/main/{}'", base_name(path)));
    browser.wait_for_text(path);
}

#[test]
fn a_view_that_is_opened_while_the_node_is_down_loads_once_it_is_back() {
    let mut nodes = ProcessCluster::new(1);
    let browser = sign_in(&nodes[0]);
    nodes[0].stop();
    browser.wait_for_text("This page keeps trying");
    browser.press("Paths");
    let text = browser.wait_for_text("Find a path");
    assert!(!text.contains("healthy"), "{text}");
    nodes[0].start_again();
    browser.wait_for_text("No path matches");
    browser.wait_for_text("This node is healthy");
}

#[test]
fn a_persons_name_stays_text_and_her_ticket_can_be_withdrawn() {
    const NAME: &str = "<img src=x> `Zoë` 李";
    let nodes = ProcessCluster::new(3);
    nodes.admit(1, &["--for", NAME]);
    let browser = sign_in(&nodes[0]);
    browser.press("Machines");
    browser.wait_for_text(&format!("belongs to {NAME}"));
    browser.wait_for_text("used by ");
    browser.submit("Person", "Bob");
    let text = browser.wait_for_text("sudo attic-node install -");
    let ticket = text
        .split_whitespace()
        .find(|word| word.starts_with("attic1"))
        .unwrap();
    browser.wait_for_text("for Bob");
    assert_eq!(
        browser.evaluate("document.querySelectorAll('main img').length"),
        0
    );
    browser.press("Withdraw");
    browser.press("Yes, withdraw");
    browser.wait_for_text("Withdrew the ticket");
    nodes.join(2, ticket).fails().prints("revoked");
}

#[test]
fn views_follow_the_caches_and_an_invitation_offers_no_local_one() {
    let nodes = ProcessCluster::joined(1);
    let browser = sign_in(&nodes[0]);
    nodes[0].run_ok(&["cache", "create", "team", "--private"]);
    browser.wait_for_text("team\tprivate");
    browser.press("Machines");
    browser.wait_for_text("Make a ticket");
    nodes[0].run_ok(&["cache", "create", "own", "--local"]);
    browser.wait_for_text("cache configure own --share");
    let options = "[...document.querySelectorAll('select')[1].options].map((it) => it.text).join()";
    assert_eq!(browser.evaluate(options), "no cache,main,team");
}

#[test]
fn changing_a_pin_first_names_the_revisions_and_the_url_that_go() {
    let nodes = ProcessCluster::new(1);
    let node = &nodes[0];
    let [old, current, other] = ["old", "current", "other"].map(|name| random_path(name, 10));
    node.push(&[&old, &current, &other]).succeeds();
    for path in [&old, &current] {
        node.run_ok(&["pin", "add", "main", "app", path, "--keep=2", "--publish"]);
    }
    let browser = sign_in(node);
    show_path(&browser, &other);
    browser.submit("Name of the pin", "app");
    let text = browser.wait_for_text("Move the pin app?");
    assert!(text.contains(base_name(&old)), "{text}");
    browser.press("Cancel");

    show_path(&browser, &old);
    browser.press("Unpin");
    let text = browser.wait_for_text(&format!("{} (current)", base_name(&current)));
    assert!(text.contains("/main/pins/app"), "{text}");
    assert_eq!(node.get("/main/pins/app").text().trim(), current);
    node.run_ok(&["pin", "add", "main", "app", &other, "--keep=3"]);
    browser.press("Yes");
    browser.wait_for_text(&format!("{} (current)", base_name(&other)));
    assert_eq!(node.get("/main/pins/app").text().trim(), other);
    browser.press("Yes");
    browser.wait_for_text("A pin protects");
    assert_eq!(node.get("/main/pins/app").status, 404);
}

#[test]
fn a_refused_change_of_rights_changes_nothing_and_keeps_the_input() {
    let nodes = ProcessCluster::joined(2);
    let id = nodes[1].id();
    nodes[0].run_ok(&["admin", "add", &id, "--no-confirm"]);
    let is_admin = || nodes.peer(0, &id).unwrap().admin;
    let browser = sign_in(&nodes[0]);
    browser.press("Machines");
    browser.press("Rights");
    browser.wait_for_text(&format!("({})", &id[..12]));
    browser.evaluate(
        "Object.assign(document.querySelector('dialog select'), { value: 'member' }).onchange()",
    );
    browser.submit("Writes", "no/cache");
    browser.wait_for_text("Pattern no/cache");
    let typed = browser.evaluate("document.querySelectorAll('dialog[open] input')[2].value");
    assert_eq!(typed, "no/cache");
    assert!(is_admin());
    browser.submit("Writes", "main");
    browser.wait_for_text("writes main");
    assert!(!is_admin());
}

#[test]
fn with_the_other_members_off_the_page_says_what_it_could_not_do() {
    let config = "[mesh]\ncopies = 'own'";
    let mut nodes = ProcessCluster::joined_with_config(3, config);
    let [here, away] = ["here", "away"].map(|name| random_path(name, 10));
    nodes[0].push(&[&here]).succeeds();
    nodes[1].push(&[&away]).succeeds();
    nodes.wait_listed(2);
    nodes[0].issue_token("ci", &["--pull", "main"]);
    let holder = nodes[1].id();
    let browser = sign_in(&nodes[0]);
    show_path(&browser, &away);
    nodes[1].stop();
    nodes[2].stop();
    browser.wait_for_text("(off). No machine that stores it can be reached");

    show_path(&browser, &here);
    browser.press("Delete");
    browser.press("Yes");
    browser.wait_for_text("No other member was reached: they serve these paths");
    browser.press("Tokens");
    browser.press("Revoke");
    browser.press("Yes");
    browser.wait_for_text("No other member was reached: the token still works");

    browser.press("Machines");
    browser.wait_for_text("Make a ticket");
    let short_id = &holder[..12];
    browser.evaluate(&format!(
        "document.querySelector('[aria-label^=Revoke][aria-label*=\"{short_id}\"]').click()"
    ));
    browser.press("Yes");
    let text = browser.wait_for_text("No other member was reached: they go on talking to it");
    assert!(text.contains("No copy is left"), "{text}");
}

#[test]
fn deleting_a_path_that_is_gone_is_no_success() {
    let nodes = ProcessCluster::new(1);
    let path = random_path("gone", 10);
    nodes[0].push(&[&path]).succeeds();
    let browser = sign_in(&nodes[0]);
    show_path(&browser, &path);
    browser.press("Delete");
    browser.wait_for_text("A new push restores it");
    nodes[0].run_ok(&["rm", "main", &path]);
    browser.press("Yes");
    browser.wait_for_text("The cache no longer has this path");
}

#[test]
fn a_search_finds_a_short_hash_and_the_way_back_leads_to_its_page() {
    let nodes = ProcessCluster::new(1);
    let node = &nodes[0];
    let mut seed = TestRng::new(1);
    for number in 0..120 {
        let upload = SyntheticUpload::random(&mut seed, &format!("package-{number}"), 10);
        node.publish("main", &upload);
    }
    let browser = sign_in(node);
    browser.press("Paths");
    browser.press("Next page");
    browser.wait_for_text("on page 2");
    browser.press("package-");
    browser.wait_for_text("Stored by");
    let path = browser.evaluate("document.querySelector('pre').textContent");
    browser.evaluate("history.back()");
    browser.wait_for_text("on page 2");
    browser.submit("Name, hash", &hash_part(path.as_str().unwrap())[..7]);
    browser.wait_for_text("1 path shown");
}

#[test]
fn the_command_to_push_names_the_data_directory_or_the_path_of_a_proxy() {
    let nodes = ProcessCluster::new(1);
    let node = &nodes[0];
    node.run_ok(&["cache", "create", "archive", "--public"]);
    let browser = sign_in(node);
    browser.press("Use");
    let data_dir = node.data_dir().display();
    browser.wait_for_text(&format!("push main ./result --data-dir {data_dir}"));

    let root = temp_dir();
    let port = node.address().port();
    let directives = format!("location /nix/ {{ proxy_pass http://127.0.0.1:{port}/; }}");
    let start = || NginxServer::start([127, 0, 0, 1].into(), root.path(), None, &directives);
    let proxy = node.netns().enter(start);
    browser.open(&format!("{}/nix/", proxy.url()));
    let text = browser.wait_for_text("Print the admin token");
    assert!(!text.contains(&data_dir.to_string()), "{text}");
    browser.submit("Token", &node.token());
    browser.wait_for_text("Sign out");
    browser.press("Use");
    browser.wait_for_text(&format!("--endpoint '{}/nix' push main", proxy.url()));
}

#[test]
fn a_path_is_shown_as_waiting_until_the_bucket_is_back_with_garage() {
    let mut network = SwitchedNetwork::new();
    let host = network.add_host();
    let mut garage = GarageServer::start_on(network.netns(host), network.address(host));
    let node = TestNode::on_host(network.netns(host), &garage.access().config(), &[]);
    node.run_ok(&["cluster", "init"]);
    node.push_durably("main", &random_path("before", 10));
    let browser = sign_in(&node);
    garage.kill();
    let path = random_path("during", 10);
    node.push(&[&path]).succeeds();
    browser.wait_for_text("Waiting for the bucket\n1 path");
    browser.wait_for_text("The bucket cannot be reached");
    show_path(&browser, &path);
    browser.wait_for_text("It is not in the bucket");

    garage.start_again();
    browser.wait_for_text("Stored by: this node, the bucket");
    until("the warning to go", || {
        let text = browser.wait_for_text("Stored by");
        !text.contains("The bucket cannot be reached")
    });
}
