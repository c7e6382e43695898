//! Builds `--help`: groups the subcommands under headings, which clap cannot do, and adds examples to each.

use std::fmt::Write;

use attic_node_core::api::advice;
use clap::{Command, CommandFactory};

use crate::args::Cli;

/// A subcommand that `--help` lists, with its examples and its page in the manual.
struct HelpEntry {
    subcommand: &'static str,
    /// The page's path, relative to `docs/`.
    page: &'static str,
    /// Example command lines, at least one for each nested subcommand.
    examples: &'static [&'static str],
}

/// Builds the clap definition of the command line, with the grouped help and the examples.
pub fn command() -> Command {
    let mut command = Cli::command();
    let template = template(&command);
    for entry in GROUPS.iter().flat_map(|(_, entries)| *entries) {
        let add_examples = |subcommand| entry.add_examples(subcommand);
        command = command.mut_subcommand(entry.subcommand, add_examples);
    }
    // clap wraps this text to the terminal's width, which it does not do for the template.
    let warning = format!("{} {}", advice::WHAT_LEAVES, advice::TRUST);
    command.before_help(warning).help_template(template)
}

/// Replaces the help of `command` by one that fits a single screen, for `-h`.
pub(crate) fn with_short_help(command: Command) -> Command {
    let style = command.get_styles().get_header();
    let mut text =
        format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{style}Common commands:{style:#}\n");
    for name in COMMON_SUBCOMMANDS {
        text += &summary_line(&command, name);
    }
    text += "\n`attic-node --help` lists all commands, and shows how to set up an office.\n";
    command.help_template(text)
}

fn summary_line(command: &Command, name: &str) -> String {
    let about = command.find_subcommand(name).and_then(Command::get_about);
    format!("  {name:<11}  {}\n", about.cloned().unwrap_or_default())
}

/// Builds the template of the top-level `--help`. clap fills in the placeholders in double braces.
fn template(command: &Command) -> String {
    let commands = advice::office_commands().replace('\n', "\n  ");
    let mut text = format!(
        "{{about}}\n\nSet up an office:\n  {commands}\n{{before-help}}{{usage-heading}} {{usage}}\n"
    );
    let style = command.get_styles().get_header();
    for (heading, entries) in GROUPS {
        let _ = writeln!(text, "\n{style}{heading}:{style:#}");
        for HelpEntry { subcommand, .. } in *entries {
            text += &summary_line(command, subcommand);
        }
    }
    format!("{text}\n{style}Global options:{style:#}\n{{options}}{{after-help}}")
}

impl HelpEntry {
    fn add_examples(&self, subcommand: Command) -> Command {
        let subcommand = subcommand.after_long_help(self.examples_help(self.subcommand));
        subcommand.mut_subcommands(|nested| {
            let words = format!("{} {}", self.subcommand, nested.get_name());
            nested.after_long_help(self.examples_help(&words))
        })
    }

    /// Formats the examples that contain `words`, followed by a pointer to the manual.
    fn examples_help(&self, words: &str) -> String {
        let mut text = "Examples:\n".to_owned();
        for example in self.examples {
            if example.contains(words) {
                let _ = writeln!(text, "  {example}");
            }
        }
        format!(
            "{text}\nManual: docs/{} in the source of attic-node",
            self.page
        )
    }
}

const COMMON_SUBCOMMANDS: [&str; 9] = [
    "demo",
    "install",
    "invite",
    "join",
    "status",
    "doctor",
    "push",
    "peers",
    "uninstall",
];

#[rustfmt::skip]
const GROUPS: &[(&str, &[HelpEntry])] = &[
    ("Try it", &[
        HelpEntry { subcommand: "demo", page: "README.md", examples: &[
            "attic-node demo",
        ] },
    ]),
    ("Set up and check this machine", &[
        HelpEntry { subcommand: "install", page: "guides/install.md", examples: &[
            "sudo attic-node install -",
            "sudo attic-node install - --push main",
            "sudo attic-node install --no-push",
        ] },
        HelpEntry { subcommand: "status", page: "operations/monitoring.md", examples: &[
            "attic-node status --watch",
        ] },
        HelpEntry { subcommand: "doctor", page: "troubleshooting.md", examples: &[
            "attic-node doctor",
            "attic-node doctor ./result",
        ] },
        HelpEntry { subcommand: "share", page: "guides/store-sharing.md", examples: &[
            "sudo attic-node share on --builds",
            "sudo attic-node share pause 2h",
            "sudo attic-node share resume",
            "attic-node share status",
            "sudo attic-node share off",
        ] },
        HelpEntry { subcommand: "build-once", page: "guides/build-once.md", examples: &[
            "sudo attic-node build-once on",
            "attic-node build-once status",
            "sudo attic-node build-once off",
        ] },
        HelpEntry { subcommand: "uninstall", page: "guides/install.md", examples: &[
            "sudo attic-node uninstall",
        ] },
    ]),
    ("Use a cache, also on somebody else's node", &[
        HelpEntry { subcommand: "login", page: "guides/access.md", examples: &[
            "attic-node login work https://cache.example.org TOKEN",
            "attic-node login",
            "attic-node login --remove work",
        ] },
        HelpEntry { subcommand: "use", page: "guides/install.md", examples: &[
            "attic-node use main",
            "attic-node use work:team",
            "sudo attic-node use team --system",
        ] },
        HelpEntry { subcommand: "unuse", page: "guides/install.md", examples: &[
            "attic-node unuse main",
        ] },
    ]),
    ("Put paths into a cache", &[
        HelpEntry { subcommand: "push", page: "guides/publishing.md", examples: &[
            "sudo attic-node push main ./result",
        ] },
        HelpEntry { subcommand: "exec", page: "guides/publishing.md", examples: &[
            "attic-node exec main -- nix build",
        ] },
        HelpEntry { subcommand: "ci", page: "guides/ci.md", examples: &[
            "printenv ATTIC_NODE_TICKET | sudo --preserve-env=CI_JOB_ID ATTIC_NODE_TICKET=- attic-node ci start main",
            "sudo --preserve-env=CI_JOB_ID attic-node ci finish",
        ] },
        HelpEntry { subcommand: "import", page: "guides/from-attic.md", examples: &[
            "sudo attic-node import attic --database server.db --storage /var/lib/atticd/storage",
            "sudo attic-node import nix-cache /srv/cache --to main",
        ] },
    ]),
    ("Manage caches", &[
        HelpEntry { subcommand: "cache", page: "guides/access.md", examples: &[
            "sudo attic-node cache create team",
            "sudo attic-node cache list",
            "sudo attic-node cache info team",
            "sudo attic-node cache configure team --retention-period 90d",
            "sudo attic-node cache destroy team",
        ] },
        HelpEntry { subcommand: "ls", page: "operations/disk.md", examples: &[
            "attic-node ls main --long",
        ] },
        HelpEntry { subcommand: "du", page: "operations/disk.md", examples: &[
            "sudo attic-node du",
        ] },
        HelpEntry { subcommand: "rm", page: "operations/disk.md", examples: &[
            "sudo attic-node rm main /nix/store/8ls3g4jd9yk1zvx0hcr5pmfw2qna7b6i-app --closure",
        ] },
        HelpEntry { subcommand: "pin", page: "operations/disk.md", examples: &[
            "sudo attic-node pin add main release /nix/store/8ls3g4jd9yk1zvx0hcr5pmfw2qna7b6i-app --keep 3",
            "sudo attic-node pin rollback main release",
            "sudo attic-node pin list main",
            "sudo attic-node pin rm main release",
        ] },
        HelpEntry { subcommand: "gc", page: "operations/disk.md", examples: &[
            "sudo attic-node gc --dry-run",
            "sudo attic-node gc status",
        ] },
        HelpEntry { subcommand: "key", page: "operations/recovery.md", examples: &[
            "attic-node key show main",
            "sudo attic-node key rotate main",
            "sudo attic-node key import main secret.key",
            "sudo attic-node key retire main KEY",
        ] },
        HelpEntry { subcommand: "token", page: "guides/access.md", examples: &[
            "sudo attic-node token create --sub laptop --validity 1y --pull team",
            "sudo attic-node token list",
            "sudo attic-node token inspect TOKEN",
            "attic-node token exchange TOKEN",
            "sudo attic-node token revoke --sub laptop",
        ] },
    ]),
    ("Manage the cluster", &[
        HelpEntry { subcommand: "invite", page: "operations/members.md", examples: &[
            "sudo attic-node invite --write main --for alice",
            "sudo attic-node invite --write main --uses 10",
            "sudo attic-node invite --write main --no-key",
        ] },
        HelpEntry { subcommand: "ticket", page: "operations/members.md", examples: &[
            "sudo attic-node ticket list",
            "sudo attic-node ticket revoke ID",
        ] },
        HelpEntry { subcommand: "peers", page: "operations/members.md", examples: &[
            "sudo attic-node peers",
        ] },
        HelpEntry { subcommand: "member", page: "operations/members.md", examples: &[
            "sudo attic-node member set laptop --write main",
        ] },
        HelpEntry { subcommand: "admin", page: "operations/members.md", examples: &[
            "sudo attic-node admin add laptop",
            "sudo attic-node admin remove laptop",
        ] },
        HelpEntry { subcommand: "revoke", page: "operations/members.md", examples: &[
            "sudo attic-node revoke laptop",
            "sudo attic-node revoke --for alice",
            "sudo attic-node revoke laptop --stolen",
        ] },
        HelpEntry { subcommand: "leave", page: "operations/members.md", examples: &[
            "sudo attic-node leave",
        ] },
        HelpEntry { subcommand: "cluster", page: "operations/recovery.md", examples: &[
            "sudo attic-node cluster init --name office",
            "sudo attic-node cluster info",
            "sudo attic-node cluster backup office.backup",
            "sudo attic-node cluster restore office.backup",
            "sudo attic-node cluster refound",
            "sudo attic-node cluster rebuild --from-s3 --cluster-key cluster.key",
        ] },
        HelpEntry { subcommand: "s3", page: "guides/s3.md", examples: &[
            "sudo attic-node s3 check",
            "sudo attic-node s3 gc --dry-run",
            "sudo attic-node s3 adopt",
        ] },
    ]),
    ("Repair", &[
        HelpEntry { subcommand: "verify", page: "operations/recovery.md", examples: &[
            "sudo attic-node verify --repair",
        ] },
        HelpEntry { subcommand: "quarantine", page: "operations/recovery.md", examples: &[
            "sudo attic-node quarantine main --by ci",
            "sudo attic-node quarantine main --by-member laptop --since 3d --dry-run",
        ] },
    ]),
    ("Without the service", &[
        HelpEntry { subcommand: "up", page: "guides/install.md", examples: &[
            "attic-node up",
        ] },
        HelpEntry { subcommand: "join", page: "guides/install.md", examples: &[
            "attic-node join TICKET",
            "attic-node join TICKET --data-dir second --listen 127.0.0.1:7755",
        ] },
        HelpEntry { subcommand: "queue", page: "guides/publishing.md", examples: &[
            "attic-node queue hook attic-node-hook",
            "attic-node queue run main",
            "attic-node queue list",
            "attic-node queue flush main",
        ] },
        HelpEntry { subcommand: "watch-store", page: "guides/publishing.md", examples: &[
            "attic-node watch-store main",
        ] },
    ]),
    ("Other", &[
        HelpEntry { subcommand: "config", page: "guides/configuration.md", examples: &[
            "attic-node config check",
            "attic-node config show",
        ] },
        HelpEntry { subcommand: "completions", page: "guides/install.md", examples: &[
            "attic-node completions bash",
        ] },
    ]),
];

#[cfg(test)]
mod tests {
    use std::path::Path;

    use attic_node_core::api::command_hints::{NodeLocation, ShellContext};

    use super::*;
    use crate::args::login::LoginChoice;

    fn entries() -> impl Iterator<Item = &'static HelpEntry> {
        GROUPS.iter().flat_map(|(_, entries)| *entries)
    }

    #[test]
    fn examples_for_the_service_have_sudo_where_they_need_it() {
        let groups = GROUPS
            .iter()
            .filter(|(heading, _)| *heading != "Without the service");
        for entry in groups.flat_map(|(_, entries)| *entries) {
            for example in entry.examples {
                if let Some(arguments) = example.strip_prefix("attic-node ") {
                    assert_eq!(
                        ShellContext::new(NodeLocation::Service).command(arguments),
                        *example
                    );
                }
            }
        }
    }

    #[test]
    fn each_example_still_parses_when_it_is_fitted_and_names_its_login() {
        let by_hand = ShellContext {
            options: " --data-dir /d".to_owned(),
            ..ShellContext::new(NodeLocation::RunByUser)
        };
        let of_login = ShellContext::new(NodeLocation::Login("work".to_owned()));
        let parse = |line: &str| {
            let words = line.split(' ').skip_while(|word| *word != "attic-node");
            command().try_get_matches_from(words).expect(line)
        };
        for example in entries().flat_map(|entry| entry.examples) {
            let (_, arguments) = example.split_once("attic-node ").unwrap();
            parse(&by_hand.command(arguments));
            let matches = parse(&of_login.command(arguments));
            let mut options = &matches;
            while let Some((_, below)) = options.subcommand() {
                options = below;
            }
            if options
                .try_get_raw("cache")
                .is_ok_and(|cache| cache.is_some())
            {
                let login = LoginChoice::of(&matches).unwrap();
                assert!(matches!(login, LoginChoice::Named(_)), "{example}");
            }
        }
    }

    /// A terminal would break a longer line within a word. A command stays one line, to be copied.
    #[test]
    fn the_help_fits_eighty_columns() {
        let help = command().term_width(80).render_long_help().to_string();
        for line in help.lines().filter(|line| !line.starts_with("  sudo ")) {
            assert!(line.chars().count() <= 80, "{line}");
        }
    }

    #[test]
    fn the_short_help_fits_a_small_terminal() {
        let help = with_short_help(command()).render_help().to_string();
        let rows: usize = help
            .lines()
            .map(|line| line.len().div_ceil(80).max(1))
            .sum();
        assert!(rows <= 24, "{help}");
        for name in COMMON_SUBCOMMANDS {
            assert!(command().find_subcommand(name).is_some(), "{name}");
        }
    }

    #[test]
    fn each_subcommand_is_in_one_group_or_hidden() {
        for subcommand in Cli::command().get_subcommands() {
            let listed = entries()
                .filter(|entry| entry.subcommand == subcommand.get_name())
                .count();
            assert_eq!(
                listed,
                usize::from(!subcommand.is_hide_set()),
                "{subcommand}"
            );
        }
    }

    #[test]
    fn each_subcommand_has_an_example_that_parses_and_a_page() {
        let command = command();
        for entry in entries() {
            let page = Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("../docs")
                .join(entry.page);
            assert!(page.exists(), "{}", entry.page);
            for example in entry.examples {
                let words = example.split(' ').skip_while(|word| *word != "attic-node");
                let parsed = command.clone().try_get_matches_from(words);
                assert_eq!(parsed.unwrap().subcommand_name(), Some(entry.subcommand));
            }
            let subcommand = command.find_subcommand(entry.subcommand).unwrap();
            for nested in subcommand
                .get_subcommands()
                .filter(|nested| !nested.is_hide_set())
            {
                let help = nested.get_after_long_help().unwrap().to_string();
                assert!(help.contains("attic-node"), "{subcommand} {nested}");
            }
        }
    }
}
