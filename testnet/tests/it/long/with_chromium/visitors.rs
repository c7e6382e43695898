//! The page for those who have no token, or no longer.

use testnet::browser::ChromiumTab;
use testnet::node::TestNode;

#[test]
fn after_signing_out_the_history_shows_and_restores_nothing() {
    let node = TestNode::start();
    let port = node.address().port();
    let page = format!("http://localhost:{port}/");
    let other_site = format!("http://127.0.0.1:{port}/healthz");
    let browser = ChromiumTab::start(node.netns());
    browser.open(&page);
    browser.submit("Token", &node.token());
    browser.wait_for_text("Sign out");
    browser.open(&other_site);
    browser.open(&page);
    browser.press("Sign out");
    browser.wait_for_text("Print the admin token");
    browser.go_back();
    browser.go_back();
    let text = browser.wait_for_text("Print the admin token");
    assert!(!text.contains("Sign out"), "{text}");
    assert_eq!(browser.evaluate("sessionStorage.length"), 0);
    // Only a page that has come from the back/forward cache reloads itself.
    let navigation = "performance.getEntriesByType('navigation')[0].type";
    assert_eq!(browser.evaluate(navigation), "reload");
}

#[test]
fn a_colleague_learns_what_to_ask_for_and_gets_lines_with_the_tokens_step() {
    // No proxy is seen there, so the browser counts as a visitor.
    let node = TestNode::with_config("[http]\npublic-url = 'https://localhost:1'");
    let browser = ChromiumTab::start(node.netns());
    browser.open(&format!("http://localhost:{}/#use", node.address().port()));
    let text = browser.wait_for_text("“main” needs a token");
    assert!(
        text.contains("--pull main") && !text.contains("healthy"),
        "{text}"
    );
    browser.press("Sign in");
    let text = browser.wait_for_text("Get a token");
    assert!(!text.contains("admin-token"), "{text}");
    browser.submit("Token", &node.issue_token("colleague", &["--pull", "main"]));
    let text = browser.wait_for_text("extra-substituters = https://localhost:1/main");
    assert!(text.contains("machine localhost login"), "{text}");
}

#[test]
fn a_withdrawn_ticket_leaves_the_screen() {
    let node = TestNode::start_founder("");
    let browser = ChromiumTab::start(node.netns());
    browser.open(&format!(
        "http://localhost:{}/#machines",
        node.address().port()
    ));
    browser.submit("Token", &node.token());
    browser.press("Make a ticket");
    browser.wait_for_text("It works once");
    let tickets: Vec<attic_node_core::api::tickets::TicketView> = node.api_get("cluster/tickets");
    node.run_ok(&[
        "ticket",
        "revoke",
        &tickets[0].id.to_string(),
        "--no-confirm",
    ]);
    let text = browser.wait_for_text("used or withdrawn");
    assert!(!text.contains("It works once"), "{text}");
}
