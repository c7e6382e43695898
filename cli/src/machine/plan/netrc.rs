//! Plans the steps that change the netrc files in which Nix finds tokens.
//!
//! A file is *named* if Nix is set to read it. Determinate Nix merges the netrc sources that its configuration lists,
//! and fails if one is missing, so a file must exist for as long as it is named.

use crate::machine::netrc::{NEW_FILE, NetrcLogin};
use crate::machine::netrc_file::{DETERMINATE_CONFIG, NetrcFile, with_source};
use crate::machine::observe::MachineSnapshot;
use crate::machine::setup::{MachineSetup, NetrcTokens};
use crate::machine::step::SetupStep;

/// The steps that create or update files, to run before they are named. Warns if our entry hides somebody else's.
pub(super) fn write(
    observed: &MachineSnapshot,
    current: &MachineSetup,
    desired: &MachineSetup,
) -> Vec<SetupStep> {
    let mut steps = Vec::new();
    for (old, new) in changed_files(current, desired) {
        let Some(contents) = contents(observed, old, new) else {
            continue;
        };
        steps.push(edit_step(old, new, Some(contents)));
        for (login, host) in new.entries.keys() {
            if *login == NetrcLogin::Machine
                && old.machine_token(host) != new.machine_token(host)
                && observed.netrc(&new.file).has_other_entry(host)
            {
                steps.push(SetupStep::Warn(format!(
                    "{} has another entry for {host}, which Nix no longer uses until `unuse`; the new token may only pull, so give a `nix copy --to` that host, as in a hook, `--option netrc-file FILE` with that entry",
                    new.file.path().display()
                )));
            }
        }
    }
    steps
}

/// The steps that delete files, to run once Nix's settings no longer name them.
pub(super) fn remove(
    observed: &MachineSnapshot,
    current: &MachineSetup,
    desired: &MachineSetup,
) -> Vec<SetupStep> {
    changed_files(current, desired)
        .filter(|(old, new)| contents(observed, old, new).is_none())
        .map(|(old, new)| edit_step(old, new, None))
        .collect()
}

/// Adds our file to Determinate Nix's list, or removes it. If that list cannot be edited, the operator must add it.
pub(super) fn name_in_determinate(
    observed: &MachineSnapshot,
    current: &MachineSetup,
    desired: &MachineSetup,
) -> Vec<SetupStep> {
    let mut pairs = current.netrcs.iter().zip(&desired.netrcs);
    let Some((_, new)) =
        pairs.find(|(old, new)| new.file == NetrcFile::Determinate && old.is_named != new.is_named)
    else {
        return Vec::new();
    };
    match edited_config(observed, new.is_named) {
        Some(text) => vec![SetupStep::write(DETERMINATE_CONFIG, text, 0o644)],
        None if new.is_named => vec![SetupStep::LeaveToOperator(format!(
            "Nix does not read the token yet, as {DETERMINATE_CONFIG} is generated or has an unknown shape: add \"{}\" to its authentication.additionalNetrcSources, and restart the Nix daemon",
            new.file.path().display()
        ))],
        None => Vec::new(),
    }
}

/// Whether a listed source of Determinate Nix changes. Its daemon reads them only when it starts.
pub(super) fn has_source_change(current: &MachineSetup, desired: &MachineSetup) -> bool {
    changed_files(current, desired)
        .any(|(old, _)| old.file == NetrcFile::Determinate && old.is_named)
}

fn edited_config(observed: &MachineSnapshot, is_named: bool) -> Option<String> {
    if observed.system.is_determinate_config_generated {
        return None;
    }
    with_source(observed.bytes(DETERMINATE_CONFIG), is_named)
}

fn changed_files<'a>(
    current: &'a MachineSetup,
    desired: &'a MachineSetup,
) -> impl Iterator<Item = (&'a NetrcTokens, &'a NetrcTokens)> {
    let pairs = current.netrcs.iter().zip(&desired.netrcs);
    pairs.filter(|(old, new)| old.entries != new.entries)
}

/// The file's new contents, or `None` to remove it. A source that cannot be unlisted stays, with only a header line.
fn contents(observed: &MachineSnapshot, old: &NetrcTokens, new: &NetrcTokens) -> Option<Vec<u8>> {
    let contents = observed.netrc(&new.file).with_entries(&new.entries).0;
    let stays_named = new.file == NetrcFile::Determinate
        && old.is_named
        && edited_config(observed, false).is_none();
    if contents.is_none() && stays_named {
        return Some(NEW_FILE.into());
    }
    contents
}

fn edit_step(old: &NetrcTokens, new: &NetrcTokens, contents: Option<Vec<u8>>) -> SetupStep {
    let path = new.file.path();
    let shown = path.display();
    let mut parts = Vec::new();
    for (key @ (_, host), token) in &new.entries {
        if old.entries.get(key) != Some(token) {
            parts.push(format!("store the token for {host} in {shown}"));
        }
    }
    for key @ (_, host) in old.entries.keys() {
        if !new.entries.contains_key(key) {
            parts.push(format!("remove the token for {host} from {shown}"));
        }
    }
    SetupStep::EditNetrc {
        path,
        contents,
        summary: parts.join(", and "),
    }
}
