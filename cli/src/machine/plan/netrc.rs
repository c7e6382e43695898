//! Plans the steps for netrc files. Order matters: Determinate Nix does not start if a file that it names is missing.

use crate::machine::netrc::{Login, NEW_FILE};
use crate::machine::netrc_file::{DETERMINATE_CONFIG, NetrcFile, with_source};
use crate::machine::observe::Observed;
use crate::machine::setup::{Setup, Tokens};
use crate::machine::step::Step;

/// The edits after which the file exists. They come before the settings that name it.
pub(super) fn write(observed: &Observed, present: &Setup, wanted: &Setup) -> Vec<Step> {
    let mut steps = Vec::new();
    for (old, new) in changed(present, wanted) {
        let Some(contents) = contents(observed, old, new) else {
            continue;
        };
        steps.push(edit(old, new, Some(contents)));
        for (login, host) in new.entries.keys() {
            if *login == Login::Machine
                && old.of_machine(host) != new.of_machine(host)
                && observed.netrc(&new.file).has_other_entry(host)
            {
                steps.push(Step::Warn(format!(
                    "{} has another entry for {host}, which Nix no longer uses until `unuse`",
                    new.file.path().display()
                )));
            }
        }
    }
    steps
}

/// The edits after which the file is gone. They come after the settings that named it.
pub(super) fn remove(observed: &Observed, present: &Setup, wanted: &Setup) -> Vec<Step> {
    changed(present, wanted)
        .filter(|(old, new)| contents(observed, old, new).is_none())
        .map(|(old, new)| edit(old, new, None))
        .collect()
}

pub(super) fn name_in_determinate(
    observed: &Observed,
    present: &Setup,
    wanted: &Setup,
) -> Vec<Step> {
    let mut pairs = present.netrcs.iter().zip(&wanted.netrcs);
    let Some((_, new)) =
        pairs.find(|(old, new)| new.file == NetrcFile::Determinate && old.is_named != new.is_named)
    else {
        return Vec::new();
    };
    match edited_config(observed, new.is_named) {
        Some(text) => vec![Step::write(DETERMINATE_CONFIG, text, 0o644)],
        None if new.is_named => vec![Step::LeaveToOwner(format!(
            "Nix does not read the token yet, as {DETERMINATE_CONFIG} is generated or has an unknown shape: add \"{}\" to its authentication.additionalNetrcSources, and restart the Nix daemon",
            new.file.path().display()
        ))],
        None => Vec::new(),
    }
}

/// Whether a listed source of Determinate Nix changes. Its daemon reads them only when it starts.
pub(super) fn changes_a_source(present: &Setup, wanted: &Setup) -> bool {
    changed(present, wanted).any(|(old, _)| old.file == NetrcFile::Determinate && old.is_named)
}

fn edited_config(observed: &Observed, is_named: bool) -> Option<String> {
    if observed.facts.is_determinate_config_generated {
        return None;
    }
    with_source(observed.bytes(DETERMINATE_CONFIG), is_named)
}

fn changed<'a>(
    present: &'a Setup,
    wanted: &'a Setup,
) -> impl Iterator<Item = (&'a Tokens, &'a Tokens)> {
    let pairs = present.netrcs.iter().zip(&wanted.netrcs);
    pairs.filter(|(old, new)| old.entries != new.entries)
}

fn contents(observed: &Observed, old: &Tokens, new: &Tokens) -> Option<Vec<u8>> {
    let contents = observed.netrc(&new.file).with(&new.entries).0;
    let stays_named = new.file == NetrcFile::Determinate
        && old.is_named
        && edited_config(observed, false).is_none();
    if contents.is_none() && stays_named {
        return Some(NEW_FILE.into());
    }
    contents
}

fn edit(old: &Tokens, new: &Tokens, contents: Option<Vec<u8>>) -> Step {
    let path = new.file.path();
    let mut parts = Vec::new();
    for (key @ (_, host), token) in &new.entries {
        if old.entries.get(key) != Some(token) {
            parts.push(format!("store the token for {host} in {}", path.display()));
        }
    }
    for key @ (_, host) in old.entries.keys() {
        if !new.entries.contains_key(key) {
            parts.push(format!(
                "remove the token for {host} from {}",
                path.display()
            ));
        }
    }
    Step::EditNetrc {
        path,
        contents,
        summary: parts.join(", and "),
    }
}
