//! The trial in the guide to buckets, as it is written.

use std::sync::Arc;

use testnet::netns::{NetnsHandle, NetworkNamespace};
use testnet::sys::temp_dir;
use testnet::{program, tools};

use crate::docs::example;

#[test]
fn the_guides_trial_fetches_an_evicted_path_through_a_node_without_a_key_with_garage() {
    let dir = temp_dir();
    let programs = [program::attic_node(), tools::garage()];
    let [own, garage] = programs
        .each_ref()
        .map(|file| file.parent().unwrap().display());
    let machine = NetnsHandle::inside(&Arc::new(NetworkNamespace::new("bucket")));
    let mut shell = machine.command("bash");
    shell
        .env_clear()
        .env("PATH", format!("{own}:{garage}:/usr/bin:/bin"));
    shell.env("HOME", dir.path()).env("TMPDIR", dir.path());
    let without_keeper = r#"kill %2; wait %2; attic-node --data-dir b doctor "${path[2]}" || true"#;
    let trial = example("guides/s3.md", "Try it with Garage")
        .replace("\nEND", &format!("\n{without_keeper}\nEND"));
    program::run(shell.args(["-c", &trial]))
        .succeeds()
        .prints("the bucket)")
        .prints("from 'http://127.0.0.1:7752/main'")
        .prints("are identical")
        .prints("no member that can read it is on");
}
