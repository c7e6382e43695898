//! Tests of `with-temp-dir.sh`, which cleans up after a run of the tests.

use testnet::nix::NixClient;
use testnet::program;
use testnet::sys::temp_dir;

#[test]
fn a_run_leaves_no_files_and_no_roots_of_its_own() {
    let temp = temp_dir();
    let nix = NixClient::empty();
    let path = nix.add_file("file", b"x");
    let state = nix.physical_path("/nix/var/nix");
    let others = nix.physical_path("/result").display().to_string();
    nix.run_ok("nix-store", &["--realise", &path, "--add-root", &others]);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/with-temp-dir.sh");
    let run = format!("nix-store --realise {path} --add-root $TMPDIR/result && exit 3");
    let mut command = nix.command(script, &["sh", "-c", &run]);
    command
        .env("TMPDIR", temp.path())
        .env("NIX_STATE_DIR", &state);
    program::run(&mut command).exits_with(3);
    assert_eq!(temp.path().read_dir().unwrap().count(), 0);
    assert_eq!(state.join("gcroots/auto").read_dir().unwrap().count(), 1);
}
