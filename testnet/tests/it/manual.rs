//! The links, commands and settings in the manual are real.

use std::fs;
use std::path::{Path, PathBuf};

use attic_node_core::api::advice;
use clap::Command;
use testnet::program;
use testnet::sys::temp_dir;

use crate::docs::{MarkdownPage, recipe, repository};

mod reference;

fn pages() -> Vec<MarkdownPage> {
    let mut files = vec![
        repository("README.md"),
        repository("CHANGELOG.md"),
        repository("CONTRIBUTING.md"),
        repository("testnet/README.md"),
    ];
    add_pages(&repository("docs"), &mut files);
    files.iter().map(|file| MarkdownPage::read(file)).collect()
}

fn add_pages(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            add_pages(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "md") {
            files.push(path);
        }
    }
}

/// As GitHub makes them.
fn anchors(page: &MarkdownPage) -> Vec<String> {
    let headings = page.prose.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let mut anchor = heading.trim_start_matches('#').trim().to_lowercase();
        anchor.retain(|letter| letter.is_alphanumeric() || " -_".contains(letter));
        anchor.replace(' ', "-")
    };
    headings.map(anchor).collect()
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let mut broken = Vec::new();
    let mut checked = 0;
    for page in pages() {
        for rest in page.prose.split("](").skip(1) {
            let (link, _) = rest.split_once(')').unwrap();
            if link.contains("://") {
                continue;
            }
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => page.file.clone(),
                file => page.file.with_file_name(file),
            };
            let has_anchor = || {
                anchors(&MarkdownPage::read(&target))
                    .iter()
                    .any(|known| known == anchor)
            };
            if !target.exists() || !(anchor.is_empty() || has_anchor()) {
                broken.push(format!("{}: {link}", page.file.display()));
            }
            checked += 1;
        }
    }
    assert!(checked > 100);
    assert_eq!(broken, [""; 0]);
}

/// Adds all files and folders below `dir`, except those of git and of builds.
fn add_source_files(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name();
        if name == ".git" || name == "target" || name == "node_modules" {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            add_source_files(&entry.path(), files);
        }
        files.push(entry.path());
    }
}

/// The files and folders of the repository that `text` names, also in drawings. A name may lack its first folders.
fn named_files(text: &str) -> Vec<String> {
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !"_-./:".contains(letter);
    let mut names = Vec::new();
    for word in text.replace("--", " ").split(is_separator) {
        let name = word.trim_end_matches(['.', ':', '-']);
        // The others are links, URLs, and files of the user's machine.
        if name.starts_with("./") || name.starts_with("../") || name.contains("//") {
            continue;
        }
        let is_in_source = SOURCE_FOLDERS.iter().any(|folder| name.starts_with(folder));
        if is_in_source || name.ends_with(".rs") || name.ends_with(".sh") {
            names.push(name.replace("p2p:", "p2p/src/"));
        }
    }
    names
}

/// `store/` is also a folder of the data directory.
const SOURCE_FOLDERS: [&str; 10] = [
    ".ci/",
    ".config/",
    "cli/",
    "docs/",
    "node/",
    "p2p/",
    "store/fuzz",
    "store/src",
    "store/tests",
    "testnet/",
];

#[test]
fn every_named_file_of_the_repository_exists() {
    assert_eq!(
        named_files("A --p2p:link.rs--> B. See `cli/packaging`, dist.sh and ./build.sh."),
        ["p2p/src/link.rs", "cli/packaging", "dist.sh"]
    );
    let mut files = Vec::new();
    add_source_files(&repository(""), &mut files);
    let mut missing = Vec::new();
    let mut checked = 0;
    for page in pages() {
        for name in named_files(&fs::read_to_string(&page.file).unwrap()) {
            if !files.iter().any(|file| file.ends_with(&name)) {
                missing.push(format!("{}: {name}", page.file.display()));
            }
            checked += 1;
        }
    }
    assert!(checked > 100);
    assert_eq!(missing, [""; 0]);
}

/// The first word of a command that is neither a subcommand nor an option of it. Other words are arguments.
fn unknown_word<'a>(mut command: &Command, line: &'a str) -> Option<&'a str> {
    let is_end = |word: &&str| ["--", "|", "&&", "||", "&", "#", ">", "2>", "<"].contains(word);
    let mut words = line.split_whitespace().take_while(|word| !is_end(word));
    while let Some(word) = words.next() {
        let is_last = word.ends_with([';', ')']);
        let word = word.trim_end_matches([';', ')', '"']);
        if let Some(option) = word.strip_prefix("--") {
            let name = option.split('=').next().unwrap();
            let mut arguments = command.get_arguments();
            let Some(argument) = arguments.find(|argument| argument.get_long() == Some(name))
            else {
                return Some(word);
            };
            if argument.is_global_set() && name == option {
                words.next();
            }
        } else if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
        } else if command.has_subcommands() && word.starts_with(|first: char| first.is_lowercase())
        {
            return Some(word);
        }
        if is_last {
            break;
        }
    }
    None
}

#[test]
fn every_command_has_real_subcommands_and_options() {
    let mut command = attic_node_cli::command();
    command.build();
    assert_eq!(unknown_word(&command, "cache lits"), Some("lits"));
    assert_eq!(unknown_word(&command, "push main --dry"), Some("--dry"));
    let mut wrong = Vec::new();
    let mut checked = 0;
    for page in pages() {
        let mut lines: Vec<&str> = page.prose.split('`').skip(1).step_by(2).collect();
        for language in ["sh", "console", "yaml"] {
            lines.extend(page.blocks(language).flat_map(str::lines));
        }
        for line in lines {
            let words = line
                .trim_start_matches([' ', '$', '-'])
                .trim_start_matches("sudo ");
            if let Some(arguments) = words.strip_prefix("attic-node ") {
                if let Some(word) = unknown_word(&command, arguments) {
                    wrong.push(format!("{}: {word} in {line}", page.file.display()));
                }
                checked += 1;
            }
        }
    }
    assert!(checked > 100);
    assert_eq!(wrong, [""; 0]);
}

#[test]
fn every_toml_block_is_a_valid_configuration() {
    let dir = temp_dir();
    let file = dir.path().join("config.toml");
    let mut checked = 0;
    for page in pages() {
        for block in page.blocks("toml") {
            fs::write(&file, block).unwrap();
            let mut check = std::process::Command::new(program::attic_node());
            check.env_clear().env("HOME", dir.path());
            let outcome = program::run(check.args(["config", "check", "--config"]).arg(&file));
            assert!(
                outcome.status.success(),
                "{}: {block}{outcome}",
                page.file.display()
            );
            checked += 1;
        }
    }
    assert!(checked > 10);
}

#[test]
fn the_recipe_for_an_office_is_the_same_everywhere() {
    let unwrapped = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let read = |file| unwrapped(&fs::read_to_string(repository(file)).unwrap());
    let recipe = recipe();
    assert_eq!(recipe.trim(), advice::office_commands());
    let trust = &format!("{} {}", advice::WHAT_LEAVES, advice::TRUST);
    let help = unwrapped(&attic_node_cli::command().render_help().to_string());
    for text in [help, read("docs/tutorial.md")] {
        assert!(
            text.contains(&unwrapped(&recipe)) && text.contains(trust),
            "{text}"
        );
    }
    assert!(read("README.md").contains(&unwrapped(&recipe)));

    // The module takes the place of `install`. Its page links to the tutorial's warning.
    let nixos = read("docs/guides/nixos.md");
    assert!(nixos.contains("tutorial.md#2-set-the-machines-up"));
    for command in recipe.lines().filter(|line| line.starts_with("sudo")) {
        assert!(
            command.contains("install") || nixos.contains(command),
            "{command}"
        );
    }
}
