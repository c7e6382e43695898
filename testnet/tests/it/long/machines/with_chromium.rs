//! The web page of an installed service.

use testnet::browser::ChromiumTab;

use super::{MachineLab, build, printed};

/// Waits for the command that has these words, and returns it for root: the machines lack `sudo`.
#[track_caller]
fn shown_command(browser: &ChromiumTab, words: &str) -> String {
    let text = browser.wait_for_text(words);
    let line = text.lines().find(|line| line.contains(words)).unwrap();
    line.strip_prefix("sudo ").expect(line).to_owned()
}

#[test]
fn the_commands_on_the_page_of_a_service_work_as_pasted() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install; attic-node cache create archive --public");
    let browser = ChromiumTab::start(machine.netns());
    browser.open("http://127.0.0.1:7745");
    let token = printed(machine.root(&shown_command(&browser, "admin-token")));
    browser.submit("Token", &token);
    browser.wait_for_text("Sign out");

    browser.press("Use");
    machine.root_ok(&shown_command(&browser, "use archive --system"));
    let path = build(&machine, "editor");
    let push = shown_command(&browser, "push main");
    machine.root_ok(&format!("ln -s {path} result; {push}"));
    browser.press("Paths");
    browser.wait_for_text("editor");

    // On NixOS, `use --system` would fail.
    machine.root_ok("touch /etc/NIXOS");
    browser.open("http://127.0.0.1:7745/main");
    let text = browser.wait_for_text("services.attic-node.followCaches");
    assert!(!text.contains("--system"), "{text}");
}
