//! Measures three laptops that need the same new build at once, with the README's recipe and without nodes.

use super::hooks::{dir_with_program, install_recipe, use_no_public_cache};
use super::{ResultRow, medians, progress, timed};
use crate::cluster::SwitchedNetwork;
use crate::machine::DebianContainer;
use crate::program::{until, use_long_timeout};
use crate::sys::in_parallel;

pub(super) fn team(repeat: u32) -> Vec<ResultRow> {
    use_long_timeout();
    let mut network = SwitchedNetwork::new();
    let files = dir_with_program();
    let mut boot = |()| DebianContainer::boot(&mut network, files.path());
    let server = boot(());
    let laptops = [(); 3].map(&mut boot);
    let bare = [(); 3].map(&mut boot);
    for machine in laptops.iter().chain(&bare) {
        use_no_public_cache(machine);
    }
    install_recipe(&server, &laptops.each_ref());
    for laptop in &laptops {
        until("the members to connect", || {
            laptop
                .root("attic-node status")
                .stdout
                .contains("(4 connected")
        });
    }

    let what = "three laptops need six libraries and a program";
    progress(what);
    let mut rounds = Vec::new();
    for serial in 0..repeat {
        let (bare_seconds, bare_builds) = build_on_all(&bare, serial);
        let (seconds, builds) = build_on_all(&laptops, serial);
        rounds.push([seconds, builds, bare_seconds, bare_builds]);
    }
    let [seconds, builds, bare_seconds, bare_builds] = medians(&rounds);
    vec![
        ResultRow::new(format!("{what}: time"), seconds, "s")
            .against("without nodes", bare_seconds),
        ResultRow::new(format!("{what}: builds"), builds, "").against("without nodes", bare_builds),
    ]
}

/// The seconds until the last machine has the program, and the builds of all together. A build
/// sleeps, since real laptops would not share their processors.
fn build_on_all(machines: &[DebianContainer], serial: u32) -> (f64, f64) {
    let program = format!(
        r#"let build = name: inputs: derivation {{ name = "${{name}}-{serial}"; inherit inputs;
          system = builtins.currentSystem; builder = "/bin/sh";
          args = [ "-c" "/bin/sleep 5; echo $inputs > $out; /usr/bin/head -c 4M /dev/urandom >> $out" ]; }};
        in build "program" (builtins.genList (n: build "library${{toString n}}" [ ]) 6)"#
    );
    let script = format!("nix-build --max-jobs 1 --no-out-link -E '{program}'");
    let mut builds = Vec::new();
    let seconds = timed(|| {
        builds = in_parallel(0..machines.len(), |machine| {
            let log = machines[machine].user(&script).succeeds().stderr;
            log.matches("building '/nix/store/").count()
        });
    });
    (seconds, builds.iter().sum::<usize>() as f64)
}
