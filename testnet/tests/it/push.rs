//! `attic-node push`: traffic, fault tolerance and output.

mod derivations;
mod exclude;
mod faults;
mod limits;
mod logs;
mod output;
mod policy;
mod possession;
mod private;
mod registered;
mod sessions;
mod stores;

mod long {
    mod economy;
    mod full;
}

use testnet::nix::NixClient;
use testnet::seed::TestRng;
use testnet::sys::temp_dir;

/// Adds a directory of `files` files, each `file_len` random bytes, to the host store. `changed`
/// alters one file.
///
/// Deterministic, so that repeated runs do not grow the store.
fn directory(name: &str, files: u64, file_len: usize, changed: bool) -> String {
    let dir = temp_dir();
    let path = dir.path().join(name);
    std::fs::create_dir(&path).expect("make a directory");
    for number in 0..files {
        let other = changed && number == files / 2;
        let seed = number + if other { 1_000_000 } else { 0 };
        let contents = TestRng::new(seed).bytes(file_len);
        std::fs::write(path.join(format!("file-{number}")), contents).expect("write a file");
    }
    NixClient::host().add(&[path]).remove(0)
}
