//! Rewrites the commands in a hint so that the user can paste them: adds `sudo` and the options that select the node.
//!
//! [`ShellContext::command`] builds one command. A message that is written elsewhere, such as on the node, puts its
//! commands in backticks, and [`ShellContext::adapt_commands`] rewrites them:
//!
//! - `attic-node …` is for this machine, and for the node that the message is about.
//! - `sudo attic-node …` is for another machine, or for a service. It gets none of this shell's options.

use crate::api::inspect::Problem;

/// How a user runs the program, and reaches one node with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShellContext {
    pub location: NodeLocation,
    /// The options that select the node, each after a space.
    pub options: String,
    /// The words that run the program as root.
    pub root_program: String,
    /// Like `options`, but for root, whose home directory and environment differ.
    pub root_options: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeLocation {
    /// It is this machine's service, whose admin token only root can read.
    Service,
    /// The user runs it on this machine.
    RunByUser,
    /// At an address that the user has named.
    Endpoint,
    /// At the endpoint that `attic-node login` has saved under this name.
    Login(String),
}

impl ShellContext {
    /// Creates a context in which commands need no options.
    pub fn new(location: NodeLocation) -> Self {
        Self {
            location,
            options: String::new(),
            root_program: format!("sudo {PROGRAM}"),
            root_options: String::new(),
        }
    }

    pub fn command(&self, arguments: &str) -> String {
        let (program, options) = if self.needs_root(arguments) {
            (self.root_program.as_str(), &self.root_options)
        } else {
            (PROGRAM, &self.options)
        };
        // Everything after `--` belongs to another program.
        let (own, foreign) = arguments.split_at(arguments.find(" -- ").unwrap_or(arguments.len()));
        // `None` means that the command gets no options, because it names a node already or cannot name this one.
        let own = match &self.location {
            _ if has_node_option(own) || !accepts_node_options(own) => None,
            NodeLocation::Endpoint if is_one_of(own, NODE_COMMANDS) => None,
            NodeLocation::Login(name) => with_login(own, name),
            NodeLocation::Service | NodeLocation::RunByUser | NodeLocation::Endpoint => {
                Some(own.to_owned())
            }
        };
        match own {
            Some(own) if options.ends_with(PIPED_TOKEN) => {
                format!("printenv ATTIC_NODE_TOKEN | {program} {own}{options}{foreign}")
            }
            Some(own) => format!("{program} {own}{options}{foreign}"),
            None => format!("{program} {arguments}"),
        }
    }

    /// Returns `text` with each command in backticks rewritten for this shell.
    pub fn adapt_commands(&self, text: &str) -> String {
        let mut spans: Vec<String> = text.split('`').map(str::to_owned).collect();
        for span in spans.iter_mut().skip(1) {
            if let Some(arguments) = span.strip_prefix("attic-node ") {
                *span = self.command(arguments);
            } else if let Some(arguments) = span.strip_prefix("sudo attic-node ")
                && self.location == NodeLocation::RunByUser
            {
                // The best guess is that the other machine runs its node as this one does.
                *span = Self::new(NodeLocation::RunByUser).command(arguments);
            }
        }
        spans.join("`")
    }

    pub fn adapt_problems(&self, problems: &mut [Problem]) {
        for problem in problems {
            problem.detail = self.adapt_commands(&problem.detail);
            problem.remedy = self.adapt_commands(&problem.remedy);
        }
    }

    fn needs_root(&self, arguments: &str) -> bool {
        is_one_of(arguments, MACHINE_COMMANDS)
            || has_option(arguments, "--system")
            || (self.location == NodeLocation::Service && is_one_of(arguments, ADMIN_COMMANDS))
    }
}

/// `text` as one word of a POSIX shell.
pub fn quote(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:,@%=".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Returns every subcommand that this module names, so that the program's tests can check them against its parser.
#[cfg(feature = "testing")]
pub fn listed_subcommands() -> Vec<&'static str> {
    let lists: [&[&'static str]; 6] = [
        &NODE_COMMANDS,
        &COMMANDS_WITHOUT_NODE,
        &LOGIN_COMMANDS,
        &MACHINE_COMMANDS,
        &ADMIN_COMMANDS,
        &CACHE_COMMANDS,
    ];
    lists.concat()
}

/// Inserts the login's `name:` before the cache argument. Returns `None` if the command cannot name a login.
fn with_login(arguments: &str, name: &str) -> Option<String> {
    if LOGIN_COMMANDS.contains(&arguments) {
        return Some(format!("{arguments} {name}:"));
    }
    CACHE_COMMANDS.iter().find_map(|command| {
        let rest = arguments.strip_prefix(command)?.strip_prefix(' ')?;
        let cache = rest.split(' ').next()?;
        let is_cache = cache.starts_with(char::is_alphanumeric) && !cache.contains([':', '/']);
        is_cache.then(|| format!("{command} {name}:{rest}"))
    })
}

fn accepts_node_options(arguments: &str) -> bool {
    !is_one_of(arguments, MACHINE_COMMANDS) && !is_one_of(arguments, COMMANDS_WITHOUT_NODE)
}

/// Whether the arguments already select a node, as those of a command that was adapted before do.
fn has_node_option(arguments: &str) -> bool {
    [
        "--config",
        "--data-dir",
        "--endpoint",
        "--token-file",
        "--ca-file",
    ]
    .iter()
    .any(|option| has_option(arguments, option))
}

fn has_option(arguments: &str, option: &str) -> bool {
    arguments.split(' ').any(|word| word == option)
}

/// Whether `arguments` begins with one of the subcommands, as a complete word.
fn is_one_of<const N: usize>(arguments: &str, commands: [&str; N]) -> bool {
    commands
        .iter()
        .filter_map(|command| arguments.strip_prefix(command))
        .any(|rest| !rest.starts_with(char::is_alphanumeric))
}

/// The last of the options if the user's token must pass `sudo`, which logs the variables that it keeps.
pub const PIPED_TOKEN: &str = " --token-file -";
const PROGRAM: &str = "attic-node";
/// These subcommands run a node, so they take no endpoint.
const NODE_COMMANDS: [&str; 1] = ["up"];
/// These subcommands take no options that select a node.
const COMMANDS_WITHOUT_NODE: [&str; 2] = ["ci finish", "login"];
/// These subcommands take a login without a cache, as `name:`.
const LOGIN_COMMANDS: [&str; 2] = ["cache list", "doctor"];
/// These subcommands change the machine, whichever node the user talks to.
const MACHINE_COMMANDS: [&str; 4] = ["build-once off", "build-once on", "install", "uninstall"];
/// These subcommands need the admin token. `exec` is left out, because it would build as root; its error names the
/// token that it needs.
const ADMIN_COMMANDS: [&str; 35] = [
    "admin",
    "cache configure",
    "cache create",
    "cache destroy",
    "cache list",
    "cluster",
    "du",
    "gc",
    "import",
    "invite",
    "join",
    "key import",
    "key retire",
    "key rotate",
    "leave",
    "member",
    "peers",
    "pin",
    "push",
    "quarantine",
    "queue flush",
    "queue list",
    "revoke",
    "rm",
    "s3",
    "share off",
    "share on",
    "share pause",
    "share resume",
    "ticket",
    "token create",
    "token inspect",
    "token list",
    "token revoke",
    "verify",
];
/// The first argument of these subcommands is a cache.
const CACHE_COMMANDS: [&str; 25] = [
    "cache configure",
    "cache create",
    "cache destroy",
    "cache info",
    "ci start",
    "doctor",
    "du",
    "exec",
    "key import",
    "key retire",
    "key rotate",
    "key show",
    "ls",
    "pin add",
    "pin list",
    "pin rm",
    "pin rollback",
    "push",
    "quarantine",
    "queue flush",
    "queue run",
    "rm",
    "unuse",
    "use",
    "watch-store",
];

#[cfg(test)]
mod tests {
    use super::{NodeLocation, ShellContext};

    fn shell(location: NodeLocation, options: &str) -> ShellContext {
        ShellContext {
            location,
            options: options.to_owned(),
            root_program: "sudo /opt/an".to_owned(),
            root_options: options.to_owned(),
        }
    }

    /// Each row has a command as a message names it, and as it is shown.
    #[track_caller]
    fn check(shell: &ShellContext, rows: &[(&str, &str)]) {
        for (written, shown) in rows {
            let fitted = shell.adapt_commands(&format!("Run `{written}`."));
            assert_eq!(fitted, format!("Run `{shown}`."));
            if !written.starts_with("sudo") {
                assert_eq!(shell.adapt_commands(&fitted), fitted);
            }
        }
    }

    #[test]
    fn with_a_service_only_commands_that_need_root_get_sudo() {
        check(
            &ShellContext::new(NodeLocation::Service),
            &[
                ("attic-node share on", "sudo attic-node share on"),
                ("attic-node share status", "attic-node share status"),
                ("attic-node pinch", "attic-node pinch"),
                ("attic-node use a", "attic-node use a"),
                (
                    "attic-node use a --system",
                    "sudo attic-node use a --system",
                ),
                ("sudo attic-node invite", "sudo attic-node invite"),
            ],
        );
    }

    #[test]
    fn a_node_run_by_hand_is_named_only_in_commands_for_it() {
        check(
            &shell(NodeLocation::RunByUser, " --data-dir /d"),
            &[
                ("attic-node leave", "attic-node leave --data-dir /d"),
                ("attic-node up", "attic-node up --data-dir /d"),
                (
                    "attic-node exec a -- make",
                    "attic-node exec a --data-dir /d -- make",
                ),
                (
                    "attic-node use a --system",
                    "sudo /opt/an use a --system --data-dir /d",
                ),
                (
                    "attic-node unuse a --endpoint URL",
                    "attic-node unuse a --endpoint URL",
                ),
                ("attic-node install", "sudo /opt/an install"),
                ("attic-node login", "attic-node login"),
                ("sudo attic-node invite", "attic-node invite"),
                ("sudo attic-node install T", "sudo attic-node install T"),
            ],
        );
    }

    #[test]
    fn an_endpoint_is_repeated() {
        check(
            &shell(NodeLocation::Endpoint, " --endpoint U"),
            &[
                (
                    "attic-node cache list",
                    "attic-node cache list --endpoint U",
                ),
                ("attic-node up", "attic-node up"),
                ("sudo attic-node gc", "sudo attic-node gc"),
            ],
        );
    }

    #[test]
    fn a_login_is_named_before_the_cache() {
        check(
            &shell(NodeLocation::Login("work".to_owned()), ""),
            &[
                ("attic-node key rotate a", "attic-node key rotate work:a"),
                (
                    "attic-node use a --system",
                    "sudo /opt/an use work:a --system",
                ),
                ("attic-node cache list", "attic-node cache list work:"),
                ("attic-node push other:a ./x", "attic-node push other:a ./x"),
                ("attic-node doctor ./result", "attic-node doctor ./result"),
                ("attic-node push", "attic-node push"),
            ],
        );
    }

    #[test]
    fn other_text_stays_as_it_is() {
        for text in [
            "ExecStart=/usr/bin/attic-node gc",
            "`ATTIC_NODE_TOKEN=TOKEN attic-node push main`",
            "failed: attic-node push is not a path",
        ] {
            assert_eq!(
                shell(NodeLocation::RunByUser, " --data-dir /d").adapt_commands(text),
                text
            );
            assert_eq!(
                ShellContext::new(NodeLocation::Service).adapt_commands(text),
                text
            );
        }
    }
}
