//! The hardened service shares the store of a multi-user Nix.

use attic_node_core::api::sharing::SharingStatus;
use testnet::corpus::CorpusClosure;
use testnet::machine::DebianContainer;
use testnet::nix::{NixClient, NixKeyPair};
use testnet::program::until;

use super::{MachineLab, await_path, build, package, printed, wait_for_output};

fn status(machine: &DebianContainer) -> SharingStatus {
    serde_json::from_str(&printed(machine.root("attic-node share status --json"))).unwrap()
}

#[test]
fn three_machines_install_a_closure_from_each_other_without_a_push() {
    let mut lab = MachineLab::new();
    let key = NixKeyPair::generate("public-1");
    let closure = CorpusClosure::load("S");
    let root = &closure.root;
    let public = &key.public;
    let upstream = format!(
        "file://{}/upstream?compression=none&secret-key={}",
        lab.files.path().display(),
        key.secret_file()
    );
    NixClient::host().copy_to(&upstream, &[root]).succeeds();
    let machines = [(); 3].map(|()| lab.machine());
    let [first, second, third] = &machines;
    let mut ticket = String::new();
    for machine in &machines {
        let config = format!(
            "[nix-store]\npublic-keys = [{public:?}]\nshare-local-builds = true\n{}",
            crate::sharing::LONG_DEADLINE
        );
        machine.root_ok(&format!("echo '{config}' >> /etc/attic-node/config.toml; echo 'trusted-public-keys = {public}' >> /etc/nix/nix.conf"));
        machine.root_ok(&format!("attic-node install --share-store {ticket}"));
        ticket = printed(first.root("attic-node invite"));
    }
    first.root_ok(&format!(
        "nix-store -r {root} --option substituters file:///mnt/upstream"
    ));
    let sizes = printed(first.user(&format!("nix-store -q --size $(nix-store -qR {root})")));
    let size: u64 = sizes.lines().map(|line| line.parse::<u64>().unwrap()).sum();
    let stored = || printed(first.root("du -sb /var/lib/attic-node/store/packs"));
    let before = stored();

    await_path(second, root);
    second.user(&format!("nix-store -r {root}")).succeeds();
    let served = status(first).served_bytes;
    assert!(
        served >= size && status(second).taken_bytes >= size,
        "{served} of {size}"
    );

    until("the second store to be offered", || {
        status(second).offer.paths == status(first).offer.paths && status(third).sources == 2
    });
    third.user(&format!("nix-store -r {root}")).succeeds();
    let shares = [
        status(first).served_bytes - served,
        status(second).served_bytes,
    ];
    eprintln!("of {size} bytes the second took {served}, and the third {shares:?}");
    assert!(shares.iter().all(|share| *share > size / 20) && shares[0] + shares[1] >= size);
    assert_eq!(stored(), before);

    // Only the first may sign for the cache.
    let [unsigned, signed] = [build(second, "unsigned"), build(first, "signed")];
    await_path(third, &signed);
    third.user(&format!("nix-store -r {signed}")).succeeds();
    assert!(!printed(second.root("attic-node share on --dry-run")).contains(&unsigned));
}

#[test]
fn a_source_that_a_shared_build_needs_raises_no_alarm() {
    let mut lab = MachineLab::new();
    let machine = lab.machine();
    machine.root_ok("attic-node install --share-builds; attic-node cluster init");
    let app = package("app", "echo ${./source} > $out");
    machine.root_ok(&format!(
        "echo > source; nix-build --no-substitute -E '{app}'"
    ));
    until("the source to be named", || {
        let status = machine.root_ok("attic-node share status");
        status.stderr.contains("from their own checkout")
    });
    wait_for_output(
        machine.root_ok("attic-node doctor ./result"),
        "It needs sources",
    );
}
