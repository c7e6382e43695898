//! The tutorial works as it is written.

use super::{Lab, await_path, printed};
use crate::docs::{Page, repository};

#[test]
fn the_second_machine_fetches_what_the_first_has_built() {
    let mut lab = Lab::new();
    let machines = [lab.bare_machine(), lab.bare_machine()];
    for machine in &machines {
        machine.root_ok("cp /mnt/attic-node /usr/local/bin/");
    }
    let page = Page::read(&repository("docs/tutorial.md"));
    let mut ticket = String::new();
    let mut output = String::new();
    for block in page.blocks("sh") {
        let machine = match block.lines().next() {
            Some("# first machine") => &machines[0],
            Some("# second machine") => &machines[1],
            other => panic!("{other:?} names no machine"),
        };
        // These machines have no sudo.
        let script = format!("sudo() {{ \"$@\"; }}\n{}", block.replace("TICKET", &ticket));
        output = printed(machine.root(&script));
        if block.contains("invite") {
            ticket.clone_from(&output);
        }
        if block.contains("push") {
            await_path(&machines[1], output.lines().next().unwrap());
        }
    }
    assert!(output.ends_with("Hello from the cache"), "{output}");
}
