//! Finds the settings that `attic-node install` wrote to nix.conf and that are gone, for example after a Nix upgrade.
//!
//! `install` keeps a record of its lines in [`RECORD`]. Its first `post-build-hook` is ours, which adds each build to
//! the push queue. A second one names the operator's own hook, which called ours when root last checked it.

use std::fs;
use std::path::Path;

use super::{SettingAssignment, assignments_in};

/// The difference between the record and Nix's settings.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LostSettings {
    /// The names of the settings whose lines are gone.
    pub(crate) settings: Vec<String>,
    /// Our post-build-hook, and the one that Nix runs instead.
    pub(crate) replaced_hook: Option<(String, String)>,
}

impl LostSettings {
    /// Compares `record` with `conf`. Finds nothing without a record, or if this user may not read `conf`. Blocks.
    pub(crate) fn find(record: &Path, conf: &Path, queue: &Path) -> Self {
        let mut lost = Self::default();
        let recorded = assignments_in(record).unwrap_or_default();
        let Some(present) = assignments_in(conf) else {
            return lost;
        };
        for line in &recorded {
            let is_there = present.iter().any(|other| is_equivalent(other, line));
            if !is_there && line.name != HOOK && !lost.settings.contains(&line.name) {
                lost.settings.push(line.name.clone());
            }
        }
        let known = hooks(&recorded);
        if let Some(ours) = known.first() {
            match hooks(&present).pop().filter(|hook| !hook.is_empty()) {
                None => lost.settings.push(HOOK.to_owned()),
                Some(hook) if hook == *ours || hook.ends_with(JOB_HOOK) => {}
                // Another hook is fine if it calls ours. If this user cannot read it, root's recorded check counts.
                Some(hook)
                    if hook_fills_queue(&hook, ours, queue).unwrap_or(known.contains(&hook)) => {}
                Some(hook) => lost.replaced_hook = Some((ours.clone(), hook)),
            }
        }
        lost
    }
}

/// Whether automatic pushing is off on purpose: no post-build-hook fills `queue`, and `install` has recorded none.
/// Returns `false` in case of doubt. Blocks on the disk.
pub(crate) fn is_push_off(record: &Path, conf: &Path, queue: &Path) -> bool {
    let recorded = assignments_in(record).unwrap_or_default();
    if !hooks(&recorded).is_empty() || fs::read(conf).is_err() {
        return false;
    }
    let present = assignments_in(conf).unwrap_or_default();
    match hooks(&present).pop().filter(|hook| !hook.is_empty()) {
        Some(hook) => hook_fills_queue(&hook, "attic-node hook", queue) == Some(false),
        None => true,
    }
}

/// Whether the script `hook` calls `ours`, or fills `queue` in another way. `None` if this user cannot read it.
pub fn hook_fills_queue(hook: &str, ours: &str, queue: &Path) -> Option<bool> {
    let commands = |file: &str| {
        let text = String::from_utf8_lossy_owned(fs::read(file).ok()?);
        let lines = text
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'));
        Some(lines.collect::<Vec<_>>().join("\n"))
    };
    let queue = queue.to_string_lossy();
    let fills_queue = |text: &str| text.contains(" hook ") && text.contains(&*queue);
    let text = commands(hook)?;
    // The scripts that it calls count too. Only those with "hook" in their path are read, as ours have by default.
    let mut scripts = text
        .split(|char: char| char.is_whitespace() || "\"';&|".contains(char))
        .filter(|word| word.starts_with('/') && word.contains("hook"));
    Some(
        text.contains(ours)
            || fills_queue(&text)
            || scripts.any(|script| commands(script).is_some_and(|text| fills_queue(&text))),
    )
}

/// Whether a present line satisfies a recorded one. The operator may change an ordinary value. But an `extra-` list or
/// the `build-hook` must still have each word that we wrote, apart from the parameters of a URL.
fn is_equivalent(present: &SettingAssignment, recorded: &SettingAssignment) -> bool {
    let has = |word: &String| {
        let word = word.split('?').next();
        let mut words = present.value.iter();
        words.any(|other| other.split('?').next() == word)
    };
    let needs_all_words = recorded.is_extra || recorded.name == "build-hook";
    present.name == recorded.name && (!needs_all_words || recorded.value.iter().all(has))
}

fn hooks(lines: &[SettingAssignment]) -> Vec<String> {
    let hooks = lines.iter().filter(|line| line.name == HOOK);
    hooks.map(|line| line.value.join(" ")).collect()
}

/// The record is outside the data directory, because root relies on it and the node's user can write there.
pub const RECORD: &str = "/var/lib/attic-node-follow/nix-lines";
/// The name of the hook that `attic-node ci start` installs, which replaces ours while a CI job runs.
pub const JOB_HOOK: &str = "attic-node-ci-hook";
const HOOK: &str = "post-build-hook";

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: &str = "narinfo-cache-negative-ttl = 60\n\
        extra-substituters = http://node/main\n\
        extra-trusted-public-keys = main:AAAA\n\
        post-build-hook = /etc/nix/push-hook\n";

    fn lost(dir: &Path, record: &str, conf: &str) -> LostSettings {
        fs::write(dir.join("record"), record).unwrap();
        fs::write(dir.join("conf"), conf).unwrap();
        LostSettings::find(
            &dir.join("record"),
            &dir.join("conf"),
            "/data/queue".as_ref(),
        )
    }

    #[test]
    fn each_line_that_is_gone_is_named() {
        let dir = tempfile::tempdir().unwrap();
        for line in LINES.lines() {
            let name = line.split(' ').next().unwrap().trim_start_matches("extra-");
            let conf = LINES.replace(line, &format!("# {line}"));
            assert_eq!(lost(dir.path(), LINES, &conf).settings, [name]);
        }
        assert_eq!(lost(dir.path(), "", ""), LostSettings::default());
    }

    #[test]
    fn lines_that_the_operator_has_moved_or_tuned_are_not_gone() {
        let dir = tempfile::tempdir().unwrap();
        let tuned = LINES
            .replace("= 60", "= 0")
            .replace("/main", "/main?priority=1");
        fs::write(dir.path().join("included"), tuned.replace("extra-", "")).unwrap();
        for conf in [&tuned, "!include included\n"] {
            assert_eq!(lost(dir.path(), LINES, conf), LostSettings::default());
        }
    }

    #[test]
    fn pushing_is_off_only_if_no_hook_fills_the_queue_or_should() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name)
        };
        let hook = |name, script| format!("post-build-hook = {}\n", write(name, script).display());
        let by_hand = hook("by-hand", "program hook --queue /data/queue\n");
        let other = hook("other", "upload $OUT_PATHS\n");
        for (record, conf, is_off) in [
            ("", "", true),
            ("", other.as_str(), true),
            ("", by_hand.as_str(), false),
            ("", "post-build-hook = /nonexistent\n", false),
            (LINES, "", false),
        ] {
            let found = is_push_off(
                &write("record", record),
                &write("conf", conf),
                "/data/queue".as_ref(),
            );
            assert_eq!(found, is_off, "{record:?}, {conf:?}");
        }
    }

    #[test]
    fn another_hook_is_a_fault_unless_it_calls_ours() {
        let dir = tempfile::tempdir().unwrap();
        let hook = dir.path().join("other").display().to_string();
        let by_hand = dir.path().join("queue-hook").display().to_string();
        fs::write(&by_hand, "attic-node hook --queue /data/queue\n").unwrap();
        let conf = format!("{LINES}post-build-hook = {hook}\n");
        let is_replaced = |record: &str| lost(dir.path(), record, &conf).replaced_hook.is_some();
        assert!(is_replaced(LINES), "it cannot be read");
        assert!(!is_replaced(&conf), "root has read it");
        for (script, is_fault) in [
            ("upload $OUT_PATHS\n", true),
            ("# /etc/nix/push-hook\n", true),
            ("upload $OUT_PATHS; /etc/nix/push-hook\n", false),
            (&format!("exec '{by_hand}'\n"), false),
        ] {
            fs::write(&hook, script).unwrap();
            assert_eq!(is_replaced(&conf), is_fault, "{script}");
        }
    }
}
