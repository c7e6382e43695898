//! Reads and writes our general blocks in nix.conf: default settings, a CI job's caches, and a replaced link.
//!
//! # Adding a line to nix.conf
//!
//! Most settings of Nix apply to all its caches. `OLD_DEFAULTS` lists some that harm the others.
//!
//! If every machine gets the line, add it to `cli/packaging/nix.conf`, and to the lines that
//! `testnet/tests/it/long/nix_settings.rs` expects. If you change or remove a line, `DEFAULTS` must still recognise the
//! old one, which installed machines have.
//!
//! If the line depends on a choice, change these files below `cli/src/machine/`:
//!
//! 1. Add a field to `MachineSetup` in `setup.rs`, and set it in the subcommand.
//! 2. Define a [`SettingsBlockKind`] for the line here. [`NixConf`] can then undo the edit byte for byte.
//! 3. Read the field from the file in `MachineSnapshot::setup`, in `observe.rs`.
//! 4. Write the block in `edit`, in `plan/nix_conf.rs`. Clear the field in `MachineSetup::clear_nix`, for `uninstall`.
//! 5. Add a case to `tests/tables.rs`.
//!
//! Either way, the Nix modules need the line too. Add it to `nix.settings` and to `lines` in
//! `cli/packaging/nix/common.nix`, and test it in `test.nix` beside that. Give its reason under "What install changes"
//! in `docs/guides/install.md`.
//!
//! `testnet/scripts/long-tests.sh nix_settings modules_evaluate` runs both tests. The second needs nixpkgs, as
//! `testnet/README.md` explains.

use std::path::{Path, PathBuf};

use attic_node_core::config::nix_conf::syntax::lines;

use crate::machine::offline;
use crate::nix_conf::{KEYS_SETTING, NixConf, SettingsBlockKind, Substituter, URLS_SETTING};

/// Writes our default settings (a short time for which Nix remembers a miss), which stay as long as any cache does.
/// `is_offline` also empties `substituters`, since the node then queries cache.nixos.org for Nix.
pub(super) fn set_defaults(conf: &mut NixConf, is_offline: bool) {
    conf.set_settings(&OLD_DEFAULTS, None);
    let has_caches = !conf.caches().is_empty();
    let mut text = DEFAULT_LINES.to_owned();
    if is_offline && has_caches {
        text.insert_str(0, offline::NIX_LINES);
    }
    let is_needed = has_caches || !job_caches(conf).is_empty();
    conf.set_settings(&DEFAULTS, is_needed.then_some(&text));
}

pub(super) fn is_offline(conf: &NixConf) -> bool {
    conf.settings(&DEFAULTS)
        .iter()
        .any(|line| line == offline::NO_SUBSTITUTERS)
}

/// Reads the caches that are set up for the duration of a CI job. Each has a line with its URL, then one with its keys.
pub(super) fn job_caches(conf: &NixConf) -> Vec<Substituter> {
    let mut caches: Vec<Substituter> = Vec::new();
    for line in lines(conf.settings(&JOB).join("\n").as_bytes()) {
        match (line.setting(), caches.last_mut()) {
            (Some((URLS_SETTING, urls)), _) => caches.push(Substituter {
                url: urls.concat(),
                public_keys: Vec::new(),
            }),
            (Some((KEYS_SETTING, keys)), Some(cache)) => cache.public_keys = keys.to_vec(),
            _ => {}
        }
    }
    caches
}

pub(super) fn set_job_caches(conf: &mut NixConf, caches: &[Substituter]) {
    if caches.is_empty() {
        conf.set_settings(&JOB, None);
        return;
    }
    let mut text: String = caches.iter().map(Substituter::nix_conf_lines).collect();
    // Otherwise Nix before 2.32 fails all builds once the job's node has been killed.
    text += "fallback = true\n";
    conf.set_last_settings(&JOB, &text.replace('\n', &format!(" {JOB_TAG}\n")));
}

/// In container images nix.conf is a link, which we replace by a file. This is its target, for restoring the link.
pub(super) fn former_link(conf: &NixConf) -> Option<PathBuf> {
    let line = conf.settings(&LINK).pop()?;
    Some(line.strip_prefix(WAS_LINK)?.into())
}

pub(super) fn set_former_link(conf: &mut NixConf, target: Option<&Path>) {
    match target {
        Some(target) => conf.set_last_settings(&LINK, &format!("{WAS_LINK}{}\n", target.display())),
        None => conf.set_settings(&LINK, None),
    }
}

const DEFAULT_LINES: &str = include_str!("../../packaging/nix.conf");
const DEFAULTS: SettingsBlockKind = SettingsBlockKind {
    name: "--system (defaults)",
    is_ours: |line| {
        let mut known = DEFAULT_LINES.lines().chain(offline::NIX_LINES.lines());
        known.any(|ours| ours == line)
    },
};
/// Older versions wrote these lines, which harm the use of other caches. They are only recognised and removed.
const OLD_DEFAULTS: SettingsBlockKind = SettingsBlockKind {
    name: "--system",
    is_ours: |line| {
        [
            "# See a colleague's new path at once.",
            "narinfo-cache-negative-ttl = 0",
            "# A stopped node fails no build.",
            "fallback = true",
            "# Give up quickly on a cache that cannot be reached.",
            "download-attempts = 2",
            "connect-timeout = 5",
        ]
        .contains(&line)
    },
};
const JOB_TAG: &str = "# until `attic-node ci finish`";
const JOB: SettingsBlockKind = SettingsBlockKind {
    name: "(cache of a job)",
    is_ours: |line| line.ends_with(JOB_TAG),
};
const WAS_LINK: &str = "# This file was a link to ";
const LINK: SettingsBlockKind = SettingsBlockKind {
    name: "(link)",
    is_ours: |line| line.starts_with(WAS_LINK),
};
