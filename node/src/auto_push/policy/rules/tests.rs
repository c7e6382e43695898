//! Tests the rules for automatic pushes with tables of situations.
//!
//! A situation lists paths, separated by `;`. Each has a name and then words for its attributes: `>x` refers to x, and
//! `+x` was built with x. A path is missing from the cache unless it is `cached` or `upstream`. One that is
//! `served` is missing, but public.

use super::PushTrigger::{Job, Manual, Queue, StoreWatcher};
use super::*;

#[test]
fn private_paths_hold_back_their_referrers_and_the_builds_from_them() {
    check(&[
        (Queue, "app queued >lib; lib", "app sent, lib sent"),
        (
            Job,
            "app queued >lib >zlib; lib held; zlib",
            "app Private(lib), lib Private(lib), zlib sent",
        ),
        (
            Queue,
            "app queued >lib; lib unknown",
            "app Unknown(lib), lib Unknown(lib)",
        ),
        (
            Queue,
            "image queued >app; app +lib; lib held",
            "image Private(+lib), app Private(+lib)",
        ),
        (
            Queue,
            "app queued +tool; tool cached >lib; lib held",
            "app Private(+lib)",
        ),
        (Job, "app queued +lib; lib held", "app Private(+lib)"),
        (Queue, "app queued +lib; lib silent", "app Unknown(+lib)"),
        (Queue, "app queued +lib; lib unknown", "app sent"),
        (
            Queue,
            "app queued +lib; lib unknown held-for",
            "app Unknown(+lib)",
        ),
    ]);
}

#[test]
fn a_private_cache_that_has_a_path_ends_its_hold_except_in_a_job() {
    check(&[
        (
            Queue,
            "app queued held +lib >zlib; lib held; zlib",
            "app Private",
        ),
        (Job, "app queued held", "app Private(app)"),
        (Queue, "app queued was-private", "app Private(app)"),
        (
            Queue,
            "app queued >lib; lib queued held",
            "app Private(lib), lib Private(lib)",
        ),
    ]);
}

#[test]
fn the_files_of_the_distribution_are_not_private() {
    check(&[
        (
            Queue,
            "app queued +stdenv; stdenv upstream >patch; patch source held of-upstream",
            "app sent",
        ),
        (
            Job,
            "env queued >stdenv; stdenv upstream >patch; patch source unknown of-upstream",
            "env sent, patch sent",
        ),
        (
            Queue,
            "app queued +builder; builder script held",
            "app sent",
        ),
        (
            Queue,
            "app queued +builder; builder script reserved",
            "app sent",
        ),
        (
            Job,
            "app queued +builder; builder queued script was-private",
            "app sent, builder Private",
        ),
        (
            Queue,
            "app queued +deploy; deploy script held fetched",
            "app sent",
        ),
        (
            Queue,
            "app queued +builder; builder script held +key; key source held",
            "app Private(+builder)",
        ),
        (
            Job,
            "app queued >deploy; deploy queued script held",
            "app Private(deploy), deploy Private(deploy)",
        ),
        (
            Queue,
            "image queued +src; src tree held",
            "image Private(+src)",
        ),
    ]);
}

#[test]
fn a_quarantine_stops_all_but_the_true_paths_of_an_upstream() {
    check(&[
        (
            Job,
            "app queued >lib; lib quarantined",
            "app Quarantined(lib), lib Quarantined(lib)",
        ),
        (
            Job,
            "app queued +lib; lib quarantined held",
            "app Quarantined(+lib)",
        ),
        (
            Job,
            "app queued +builder; builder script quarantined",
            "app Quarantined(+builder)",
        ),
        (
            Job,
            "env queued >hook +hook; hook source text quarantined of-upstream",
            "env sent, hook Upstream",
        ),
        (Job, "app queued +lib; lib upstream other-bytes", "app sent"),
        (
            Job,
            "app queued +lib; lib other-bytes",
            "app Quarantined(+lib)",
        ),
        (
            Job,
            "app queued +lib; lib upstream quarantined",
            "app Quarantined(+lib)",
        ),
    ]);
}

#[test]
fn the_shell_of_a_job_does_not_publish_its_tree() {
    check(&[
        (
            Job,
            "env queued shell >src >settings >linter; src tree; settings source; linter",
            "env Tree(src), linter sent",
        ),
        (
            Job,
            "env queued shell >src >tool; src tree held; tool held",
            "env Tree(src)",
        ),
        (
            Job,
            "profile queued >env; env shell >src; dev queued shell +src; src tree",
            "profile Tree(src), env Tree(src), dev Tree(src)",
        ),
        (
            Job,
            "env queued shell cached >src; src tree",
            "env Tree(src)",
        ),
        (
            Job,
            "env queued shell >tool; tool queued >src; src tree",
            "env sent, tool sent, src sent",
        ),
        (Job, "src queued tree", "src sent"),
        (
            Job,
            "env queued shell >src; app queued >src; src tree",
            "env Tree(src), app sent, src sent",
        ),
        (
            Job,
            "env queued shell >hook >data; hook source; data tree of-upstream",
            "env sent, hook sent, data sent",
        ),
    ]);
}

#[test]
fn a_laptop_sends_only_the_packages_of_a_shell() {
    check(&[
        (
            Queue,
            "env queued shell >dotenv >linter; dotenv source; linter",
            "env Shell, linter sent",
        ),
        (
            Queue,
            "env queued shell >rc; rc queued generated >src >linter; src tree; linter",
            "env Shell, rc OfShell, linter sent",
        ),
        (
            Queue,
            "rc queued generated of-shell >dotenv; dotenv source",
            "rc OfShell",
        ),
        (
            Queue,
            "env queued shell >rc; app queued >rc; rc generated",
            "env Shell, app sent, rc sent",
        ),
        (
            Queue,
            "image queued >env; env shell",
            "image Shell, env Shell",
        ),
        (Queue, "env queued shell >tool; tool held", "env Shell"),
        (StoreWatcher, "dotenv queued source; src queued tree", ""),
        (StoreWatcher, "patch queued source fetched", "patch sent"),
        (
            StoreWatcher,
            "app queued >src; src queued tree",
            "app sent, src sent",
        ),
        (
            Job,
            "env queued shell >rc; rc generated of-shell",
            "env sent, rc sent",
        ),
    ]);
}

#[test]
fn with_packages_only_any_other_path_goes_only_with_a_sent_package() {
    let push = PushOptions {
        packages_only: true,
        ..push_by(Queue)
    };
    let home = "home queued generated >rc >key >editor; rc queued generated; key source; editor";
    for (situation, expected) in [
        (home, "home NoPackage, rc NoPackage, editor sent"),
        (
            "app queued >rc; rc queued generated >data; data tree",
            "app sent, rc sent, data sent",
        ),
        ("app queued excluded >rc; rc generated", "app Excluded"),
        (
            "app queued +lib >rc; rc generated; lib held",
            "app Private(+lib)",
        ),
        (
            "home queued generated cached >key; key source",
            "home NoPackage",
        ),
        ("home queued generated reserved >app; app", "home Reserved"),
        ("tarball queued download", "tarball Download"),
        (
            "app queued +code >data; code queued download; data download",
            "app sent, code Download, data sent",
        ),
        (
            "image queued no-src >system; system local >editor; editor",
            "image NoPackage, editor sent",
        ),
        ("app queued remote", "app NoPackage"),
        ("src queued tree", "src NoPackage"),
        (
            "stub queued no-src >script; script script held",
            "stub NoPackage",
        ),
    ] {
        assert_eq!(outcome(push, situation), expected, "{situation}");
    }
    check(&[(Queue, home, "home sent, rc sent, key sent, editor sent")]);
}

#[test]
fn without_packages_only_any_build_is_pushed_unless_only_a_shell_names_it() {
    check(&[
        (Queue, "image queued no-src", "image sent"),
        (
            Queue,
            "image queued no-src >lib; lib held",
            "image Private(lib), lib Private(lib)",
        ),
        (
            Queue,
            "env queued shell >wrapper; wrapper queued no-src",
            "env Shell, wrapper OfShell",
        ),
        (
            Queue,
            "env queued shell >rc >linter; rc queued remote text; linter queued remote",
            "env Shell, rc OfShell, linter sent",
        ),
    ]);
}

#[test]
fn nothing_leaves_by_itself_that_comes_from_a_working_tree() {
    check(&[
        (
            Queue,
            "app queued >src >lib; src checkout; lib",
            "app KeptBy(src), lib sent",
        ),
        (
            StoreWatcher,
            "bundle queued +site; site +patched; patched local +src; src checkout",
            "bundle KeptBy(src)",
        ),
        (
            Queue,
            "app queued +src +lib; src checkout; lib held",
            "app KeptBy(src)",
        ),
        (
            Queue,
            "app queued +vendor; vendor download +src; src checkout",
            "app sent",
        ),
        (Queue, "app queued +src; src checkout cached", "app sent"),
    ]);
}

#[test]
fn a_job_or_push_sends_a_working_tree_only_if_it_is_named() {
    let held_back = "app WorkingTree(src), src WorkingTree(src)";
    check(&[
        (Job, "app queued >src; src checkout", held_back),
        (
            Job,
            "app queued >src +src; src queued repository",
            held_back,
        ),
        (
            Manual,
            "app queued served named >src; src checkout",
            held_back,
        ),
        (
            Job,
            "app queued >src +src; src queued named repository",
            "app sent, src sent",
        ),
        (Job, "app queued +src; src checkout", "app sent"),
        (
            Job,
            "site queued >app +app; app +src; src repository",
            "site KeptBy(src), app KeptBy(src)",
        ),
        (
            Job,
            "env queued shell >src; src repository",
            "env Tree(src)",
        ),
    ]);
}

#[test]
fn an_unshared_build_stays_with_all_that_comes_from_it() {
    for command in [Queue, StoreWatcher, Job] {
        check(&[
            (
                command,
                "key queued unshared >lib; lib",
                "key KeptBy(key), lib sent",
            ),
            (
                command,
                "app queued >key; key unshared",
                "app KeptBy(key), key KeptBy(key)",
            ),
            (
                command,
                "app queued +vendor; vendor download +key; key unshared",
                "app KeptBy(key)",
            ),
            (
                command,
                "app queued >key >src; key unshared; src repository",
                "app KeptBy(key), key KeptBy(key)",
            ),
        ]);
    }
    check(&[(
        Manual,
        "app queued served named >key; key unshared",
        "app Unshared(key), key Unshared(key)",
    )]);
}

#[test]
fn a_watcher_of_packages_sends_a_fetched_path_only_if_it_is_public() {
    let push = PushOptions {
        packages_only: true,
        ..push_by(StoreWatcher)
    };
    for (situation, expected) in [
        ("tool queued remote fetched served", "tool sent"),
        ("tool queued remote fetched held", "tool Private"),
        ("tool queued remote fetched silent", "tool Unknown(tool)"),
        ("tool queued remote fetched", "tool NoPackage"),
    ] {
        assert_eq!(outcome(push, situation), expected, "{situation}");
    }
}

#[test]
fn a_manual_push_holds_back_only_what_is_private_or_quarantined() {
    check(&[
        (
            Manual,
            "env queued shell served >rc >src; rc generated; src tree; tool",
            "env sent, rc sent, src sent, tool sent",
        ),
        (
            Manual,
            "image queued served >app >zlib; app +lib; zlib; lib held cached",
            "image Private(+lib), app Private(+lib), zlib sent",
        ),
        (
            Manual,
            "app queued served >lib; lib quarantined",
            "app Quarantined(lib), lib Quarantined(lib)",
        ),
    ]);
}

#[test]
fn using_a_private_tool_is_no_failure() {
    check(&[
        (
            Queue,
            "home queued generated >tool >editor; tool held; editor",
            "home UsesPrivate(tool), editor sent",
        ),
        (
            Queue,
            "manuals queued generated local +tool; tool held",
            "manuals UsesPrivate(tool)",
        ),
        (
            Queue,
            "app queued >rc; rc queued generated >tool; tool held",
            "app Private(tool), rc Private(tool), tool Private(tool)",
        ),
        (
            Queue,
            "home queued generated >tool >bad; tool held; bad quarantined",
            "home Quarantined(bad), tool Private(tool), bad Quarantined(bad)",
        ),
        (
            Job,
            "home queued generated >tool; tool held",
            "home Private(tool), tool Private(tool)",
        ),
    ]);
}

#[test]
fn tooling_is_made_only_from_tooling_and_public_paths() {
    for (part, expected) in [
        ("source text held", "app sent"),
        ("upstream", "app sent"),
        ("tree cached", "app sent"),
        ("tree", "app Private(+hook)"),
        ("download", "app Private(+hook)"),
        ("cached held", "app Private(+hook)"),
        ("script >lib; lib", "app Private(+hook)"),
    ] {
        let situation = format!("app queued +hook; hook script held +part; part {part}");
        check(&[(Queue, &situation, expected)]);
    }
}

#[test]
fn excluded_and_reserved_builds_are_no_failure() {
    check(&[
        (
            Queue,
            "image queued excluded >lib >zlib; lib held; zlib",
            "image Excluded, zlib sent",
        ),
        (Queue, "app queued reserved >lib; lib", "app Reserved"),
        (
            Queue,
            "app queued >lib; lib queued reserved",
            "app Private(lib), lib Private(lib)",
        ),
        (Queue, "app queued +lib; lib reserved", "app Private(+lib)"),
        (Queue, "app queued +lib; lib reserved cached", "app sent"),
        (
            Job,
            "app queued >lib; lib queued reserved",
            "app sent, lib sent",
        ),
    ]);
}

#[test]
fn a_quarantined_input_is_found_among_any_number_of_private_ones() {
    let mut situation = "app queued +tool".to_owned();
    let mut tool = "tool".to_owned();
    for number in 0..3 * BAD_INPUTS_MAX {
        situation += &format!("; lib{number} held");
        tool += &format!(" +lib{number}");
    }
    situation += &format!("; {tool} +bad; bad quarantined");
    assert_eq!(outcome(push_by(Job), &situation), "app Quarantined(+bad)");
}

#[track_caller]
fn check(rows: &[(PushTrigger, &str, &str)]) {
    for (command, situation, expected) in rows {
        assert_eq!(
            outcome(push_by(*command), situation),
            *expected,
            "{situation}"
        );
    }
}

fn push_by(command: PushTrigger) -> PushOptions {
    PushOptions {
        command,
        is_public: true,
        packages_only: false,
    }
}

/// Describes the actions, except for paths that the cache has or that nothing needs.
fn outcome(push: PushOptions, situation: &str) -> String {
    let lines: Vec<Vec<&str>> = situation
        .split(';')
        .map(|line| line.split_whitespace().collect())
        .collect();
    let names: Vec<&str> = lines.iter().map(|words| words[0]).collect();
    let paths: Vec<PathAttributes> = lines
        .iter()
        .map(|words| parse_attributes(words, &names))
        .collect();
    let mut actions = Vec::new();
    for (index, decision) in decide(&paths, push).into_iter().enumerate() {
        let action = match decision.action {
            PushAction::Send if !paths[index].is_missing => continue,
            PushAction::LeaveOut(OmissionReason::Unneeded) => continue,
            PushAction::Send => "sent".to_owned(),
            PushAction::LeaveOut(OmissionReason::KeptBy(origin)) => {
                format!("KeptBy({})", names[origin])
            }
            PushAction::LeaveOut(OmissionReason::Tree(tree)) => format!("Tree({})", names[tree]),
            PushAction::LeaveOut(OmissionReason::UsesPrivate(tool)) => {
                format!("UsesPrivate({})", names[tool])
            }
            PushAction::LeaveOut(omission) => format!("{omission:?}"),
            PushAction::HoldBack {
                cause,
                needed,
                is_input,
            } => {
                let mark = if is_input { "+" } else { "" };
                format!("{cause:?}({mark}{})", names[needed])
            }
        };
        actions.push(format!("{} {action}", names[index]));
    }
    actions.join(", ")
}

fn parse_attributes(words: &[&str], names: &[&str]) -> PathAttributes {
    let index_of = |name: &str| names.iter().position(|known| *known == name).unwrap();
    let mut attributes = PathAttributes::default();
    for word in &words[1..] {
        match *word {
            "queued" => attributes.is_queued = true,
            "cached" => attributes.is_published = true,
            "upstream" => attributes.is_signed_by_upstream = true,
            "of-upstream" => attributes.is_source_of_upstream = true,
            "excluded" => attributes.is_excluded = true,
            "reserved" => attributes.is_reserved = true,
            "held-for" => attributes.has_blocked_build = true,
            "source" => attributes.kind = PathKind::Source,
            "tree" => attributes.kind = PathKind::Tree,
            "download" => attributes.kind = PathKind::Download,
            "no-src" => attributes.kind = PathKind::OtherBuild(NoPackageReason::NoSrc),
            "local" => attributes.kind = PathKind::OtherBuild(NoPackageReason::PrefersLocal),
            "remote" => attributes.kind = PathKind::OtherBuild(NoPackageReason::MissingDerivation),
            "generated" | "script" => {
                attributes.kind = PathKind::OtherBuild(NoPackageReason::NoSrc);
                attributes.is_small_text = true;
                attributes.may_be_tooling = *word == "script";
            }
            "text" => {
                attributes.is_small_text = true;
                attributes.may_be_tooling = true;
            }
            "of-shell" => attributes.is_used_by_shell = true,
            "fetched" => {
                attributes.is_signed = true;
                attributes.is_fetched = true;
            }
            "checkout" => {
                attributes.kind = PathKind::Tree;
                attributes.personal_file = Some(PersonalFile::Variables(".env".to_owned()));
            }
            "repository" => {
                attributes.kind = PathKind::Tree;
                attributes.personal_file = Some(PersonalFile::Repository(".git".to_owned()));
            }
            "unshared" => attributes.is_unshared = true,
            "named" => attributes.is_named = true,
            "served" => attributes.is_published = true,
            "silent" => attributes.privacy = PathPrivacy::Unconfirmed,
            "shell" => attributes.kind = PathKind::Shell,
            "unknown" => attributes.privacy = PathPrivacy::Unknown,
            "held" => attributes.privacy = PathPrivacy::Private { is_stored: true },
            "was-private" => attributes.privacy = PathPrivacy::Private { is_stored: false },
            "quarantined" => attributes.quarantined = QuarantineMatch::TheseBytes,
            "other-bytes" => attributes.quarantined = QuarantineMatch::OtherBytes,
            _ if word.starts_with('>') => attributes.references.push(index_of(&word[1..])),
            _ => attributes
                .inputs
                .push(index_of(word.strip_prefix('+').unwrap())),
        }
    }
    attributes.is_published |= attributes.is_signed_by_upstream;
    attributes.is_missing = !attributes.is_published || words.contains(&"served");
    attributes
}
